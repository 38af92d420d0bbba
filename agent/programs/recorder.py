"""Recorder of a node's folded events: `qd agent --record FILE` writes a file that `qd replay` can fold again.

Line 1 names the node and the config fields that differ from the defaults; each further line is one event, in the order in
which the engine folds them. Each process begins a new file; the earlier ones are kept as FILE.1, FILE.2 and so on,
because an updated node starts with the same options. A disk error ends the recording and nothing else. Events are written
as soon as they are folded, whole lines in one write, so the file of a killed process ends with a whole line.
"""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import BinaryIO

import msgspec

from agent.process.system.disk_threads import write_later
from agent.programs.reconciler.inputs import Event, Id, encode_line
from agent.programs.reconciler.tuning import EngineConfig
from discovery.errors import LocalError

LINES_MAX = 1000
"""Maximum of lines kept in memory; a flood of events between two ticks is written earlier."""
BATCHES_MAX = 600


class Recorder:
    """Appends events to a new file. `failed` is the reason if writing failed; `lost` counts the events that are missing
    since then."""

    def __init__(self, path: Path, this_node: Id, config: EngineConfig) -> None:
        self.path = path
        self.failed: str | None = None
        self.lost = 0
        self._lines: list[bytes] = []
        self._batches: deque[list[bytes]] = deque()
        """Lines that wait for the writer thread."""
        try:
            from agent.programs.reconciler.replay import RunHeader

            _keep_earlier(path)
            self._file: BinaryIO = path.open("wb", buffering=0)
            self._file.write(msgspec.json.encode(RunHeader(this_node, config.overrides())) + b"\n")
        except OSError as error:
            raise LocalError(f"record {path}: {error.strerror}; specify a writable file") from error

    def write(self, event: Event) -> None:
        """Adds an event, which the next `flush` writes."""
        if self.failed is not None:
            self.lost += 1
            return
        try:
            self._lines.append(encode_line(event))
        except (msgspec.EncodeError, TypeError, ValueError, OverflowError) as error:
            self._give_up(error)
        if len(self._lines) >= LINES_MAX:
            self.flush()

    def flush(self) -> None:
        """Has the added events written to the file, whole lines in one write."""
        if not self._lines or self.failed is not None:
            return
        if len(self._batches) >= BATCHES_MAX:
            self._give_up(TimeoutError("the disk doesn't keep up"))
            return
        self._batches.append(self._lines)
        self._lines = []
        write_later(self, self._write_batches)

    def close(self) -> None:
        """Has the remaining events written, and the file closed."""
        self.flush()
        write_later(self._file, self._file.close, self._give_up)

    def _write_batches(self) -> None:
        while self._batches:
            lines = self._batches.popleft()
            rest = memoryview(b"".join(lines))
            try:
                while rest:
                    rest = rest[self._file.write(rest) :]
            except (OSError, ValueError) as error:
                self.lost += len(lines) - 1
                self._give_up(error)
                return

    def _give_up(self, why: Exception) -> None:
        self.lost += 1
        self.failed = self.failed or f"recording to {self.path} ended: {why}"


def _keep_earlier(path: Path) -> None:
    if path.is_file() and path.stat().st_size:
        number = 1
        while (kept := path.with_name(f"{path.name}.{number}")).exists():
            number += 1
        path.rename(kept)
