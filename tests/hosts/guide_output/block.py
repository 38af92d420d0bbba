"""Reads, writes and compares the blocks of output in the guides."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

from tests.manual import DOCS

GUIDES = DOCS / "guides"
COLUMNS = 100
OMISSION = "…"
VOLATILE = re.compile(
    r"""
      (?i:sha256):[\w+/]+                      # a fingerprint or digest
    | \b[0-9A-Z]{26}\b                         # the id of a spec or job
    | [·▁-█]+                                  # a bar of results
    | (?<![\w-])\d[\d.:/#-]*%?(\s*(ms|s|m|min|h|d|[KMG](i?B)?)\b)?  # a number with its unit, but not the 1 of web-1
    | –                                        # a number that isn't known yet
    """,
    re.VERBOSE,
)


@dataclass(frozen=True)
class Block:
    """A fenced block in a guide. `keep`, `until` and `varies` are regular expressions."""

    page: str
    title: str
    """The block's first line: `$ COMMAND`, or the title of a notification."""
    keep: str = ""
    """Selects the lines to show. By default, all lines are shown."""
    cut_at: str | None = None
    """The heading of the first column to omit, in a table that is too wide for the page."""
    until: str | None = None
    """The command is repeated until its output matches. With None it runs only once, as it must if it changes something."""
    varies: str | None = None
    """Text that differs between runs, in addition to VOLATILE."""

    @property
    def path(self) -> Path:
        return GUIDES / f"{self.page}.md"

    def excerpt(self, output: str) -> str:
        """Returns the lines to show, with a mark for each omission. Long lines are wrapped between words."""
        if self.cut_at:
            output = _cut_table(output, self.cut_at)
        lines: list[str] = []
        for line in output.rstrip().splitlines():
            if re.search(self.keep, line):
                lines += textwrap.wrap(line, COLUMNS, subsequent_indent="    ", break_on_hyphens=False) or [
                    ""
                ]
            elif lines[-1:] != [OMISSION]:
                lines.append(OMISSION)
        return "\n".join(lines) + "\n"

    def stable_text(self, excerpt: str) -> str:
        """Returns the part of an excerpt that is the same in every run. Spacing isn't, since it depends on the numbers."""
        if self.varies:
            excerpt = re.sub(self.varies, "#", excerpt)
        words = excerpt.replace(OMISSION, "").split()
        return VOLATILE.sub("#", " ".join(words))

    def read(self) -> str:
        return self._find()[1]

    def write(self, excerpt: str) -> None:
        found = self._find()
        page = found.string
        self.path.write_text(page[: found.start(1)] + excerpt + page[found.end(1) :], encoding="utf-8")

    def _find(self) -> re.Match[str]:
        page = self.path.read_text(encoding="utf-8")
        found = re.search(rf"```\w+\n{re.escape(self.title)}\n(.*?)```", page, re.DOTALL)
        assert found, f"{self.path.name} has no fenced block that starts with: {self.title}"
        return found


def _cut_table(table: str, heading: str) -> str:
    """Removes the column with this heading, and those to its right."""
    head, *rows = table.splitlines()
    assert heading in head, table
    width = head.index(heading)
    return "\n".join([f"{head[:width].rstrip()}  {OMISSION}", *(row[:width] for row in rows)])
