"""The output and results of one command on several hosts, with bounded memory. Pure."""

import codecs
from collections import deque
from collections.abc import Sequence
from typing import Literal, NamedTuple

from agent.views.fleet.node_row import NodeRow
from discovery.text import clean
from tui.model.ops.output_mux import clean_lines

type Stream = Literal["out", "err"]
type RunState = Literal["waiting", "running", "succeeded", "failed", "stopped"]

STREAMS: tuple[Stream, ...] = ("out", "err")
HOST_LINES_MAX = 2000
TOTAL_LINES_MAX = 50_000
LINE_CHARS_MAX = 1000
"""Longer lines are split."""


class OutputLine(NamedTuple):
    text: str
    stream: Stream


def _displayed_text(raw: str) -> str:
    """Removes control sequences. A progress bar that redraws its line keeps only its last state."""
    last_state = raw.rstrip("\r").rpartition("\r")[2]
    return clean_lines(last_state).expandtabs()


class HostRun:
    """The state and the most recent output of the command on one host."""

    def __init__(self, node: NodeRow, max_lines: int = HOST_LINES_MAX) -> None:
        self.node = node
        self.state: RunState = "waiting"
        self.result = ""
        """Such as `exit 0` or `unreachable`. Empty until the command has finished."""
        self.reason = ""
        self._started_at: float | None = None
        self._finished_at: float | None = None
        self._max_lines = max_lines
        self._lines: deque[OutputLine] = deque(maxlen=max_lines)
        self._line_count = 0
        self._unterminated = dict.fromkeys(STREAMS, "")
        self._decoders = {
            stream: codecs.getincrementaldecoder("utf-8")("backslashreplace") for stream in STREAMS
        }

    @property
    def is_finished(self) -> bool:
        return self._finished_at is not None

    @property
    def dropped_lines(self) -> int:
        return self._line_count - len(self._lines)

    def duration_ms(self, now: float) -> float | None:
        if self._started_at is None:
            return None
        until = now if self._finished_at is None else self._finished_at
        return (until - self._started_at) * 1000

    def lines(self) -> list[OutputLine]:
        """Returns the retained output, including lines that are still being written."""
        lines = list(self._lines)
        for stream, raw in self._unterminated.items():
            if raw:
                lines.append(OutputLine(_displayed_text(raw), stream))
        return lines

    def start(self, now: float) -> None:
        self.state = "running"
        self._started_at = now

    def feed(self, stream: Stream, data: bytes, final: bool = False) -> None:
        """Adds output. A chunk may end anywhere, even inside a character."""
        text = self._unterminated[stream] + self._decoders[stream].decode(data, final)
        pieces = []
        for line in text.split("\n"):
            while len(line) > LINE_CHARS_MAX:
                pieces.append(line[:LINE_CHARS_MAX])
                line = line[LINE_CHARS_MAX:]
            pieces.append(line)
        self._unterminated[stream] = pieces.pop()
        self._line_count += len(pieces)
        self._lines.extend(OutputLine(_displayed_text(raw), stream) for raw in pieces[-self._max_lines :])

    def finish(self, state: RunState, result: str, reason: str, now: float) -> None:
        for stream in STREAMS:
            self.feed(stream, b"", final=True)
        self.state = state
        self.result = clean(result)
        self.reason = clean(reason)
        self._finished_at = now


class CommandRun:
    """One shell command and its hosts."""

    def __init__(self, command: str, nodes: Sequence[NodeRow]) -> None:
        self.command = command
        max_lines = min(HOST_LINES_MAX, max(1, TOTAL_LINES_MAX // len(nodes)))
        ordered = sorted(nodes, key=lambda node: (node.mesh, node.name))
        self.hosts = [HostRun(node, max_lines) for node in ordered]
        self._spans_meshes = len({node.mesh for node in nodes}) > 1

    @property
    def is_finished(self) -> bool:
        return all(host.is_finished for host in self.hosts)

    def label(self, host: HostRun) -> str:
        """Returns the host's name, followed by `@MESH` if the command runs in several meshes."""
        return f"{host.node.name} @{host.node.mesh}" if self._spans_meshes else host.node.name
