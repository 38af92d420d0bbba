"""Formats the preview of a new spec: the daemons that stop, the planned actions, and the diff of the text."""

from collections.abc import Sequence
from dataclasses import dataclass
from difflib import unified_diff

from agent.text.safe_text import wrap
from agent.views.drawing.spans import Line
from discovery.text import clean
from discovery.wording import counted
lazy from agent.spec.diff import SpecDiff

CONTEXT_LINES = 2
"""Number of unchanged lines around a changed one."""
SIGN_ROLES = {"+": "ok", "-": "dead", "~": "degraded", "@": "text", "!": "hot", "=": "soft"}
"""Colour role of a line, by its first character."""


@dataclass(frozen=True)
class StoppedDaemons:
    """The number of running daemons that a new spec stops or restarts, summed over all nodes."""

    stops: int
    restarts: int

    @classmethod
    def from_diff(cls, diff: SpecDiff | None) -> StoppedDaemons:
        nodes = diff.nodes if diff is not None else ()
        return cls(sum(len(node.stops) for node in nodes), sum(len(node.restarts) for node in nodes))

    @property
    def count(self) -> int:
        return self.stops + self.restarts

    @property
    def text(self) -> str:
        """A phrase such as `2 daemons stop and 1 daemon restarts`; empty if no daemon is affected."""
        phrases = []
        for count, verb in ((self.stops, "stop"), (self.restarts, "restart")):
            if count:
                ending = "s" if count == 1 else ""
                phrases.append(f"{counted(count, 'daemon')} {verb}{ending}")
        return " and ".join(phrases)


def text_lines(text: str) -> list[str]:
    """Splits a spec into lines for display, with tabs expanded and without control characters."""
    return [clean(line.replace("\t", "    ")) for line in text.rstrip("\n").split("\n")]


def changed_lines(old: str, new: str) -> list[Line]:
    """Returns the changed lines of a spec, with a few lines around them."""
    diff = unified_diff(text_lines(old) if old else [], text_lines(new), n=CONTEXT_LINES, lineterm="")
    lines: list[Line] = []
    for line in list(diff)[2:]:  # The first two lines are file headers.
        if line.startswith("@@"):
            if lines:
                lines.append([("  …", "soft")])
        else:
            lines.append([(f"{line[:1]} {line[1:]}", SIGN_ROLES.get(line[:1], "text"))])
    return lines


def forecast_lines(sentences: Sequence[str], cells: int) -> list[Line]:
    """Colours and wraps the sentences that describe a new spec's effects (`SpecDiff.lines`), warnings first."""
    lines: list[Line] = []
    for line in sorted(map(clean, sentences), key=lambda line: not line.startswith("!")):
        indent = len(line) - len(line.lstrip()) + 2
        first, *rest = wrap(line, cells - indent)
        role = SIGN_ROLES.get(line[:1], "text")
        lines.append([(" " * (indent - 2) + first, role)])
        lines += [[(" " * indent + part, role)] for part in rest]
    return lines
