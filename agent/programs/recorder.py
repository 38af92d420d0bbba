"""Recorder of a node's folded events: `qd agent --record FILE` writes a file that `qd replay` can fold again.

Line 1 names the node and the config fields that differ from the defaults; each further line is one event, in the order in
which the engine folds them. Each process begins a new file; the earlier ones are kept as FILE.1, FILE.2 and so on,
because an updated node starts with the same options. A disk error ends the recording and nothing else. Events are written
as soon as they are folded, whole lines in one write, so the file of a killed process ends with a whole line.
"""

import logging
from collections import deque
from pathlib import Path
from typing import BinaryIO

import msgspec

from agent.programs.reconciler.inputs import Event, Id, encode_line
from agent.programs.reconciler.tuning import EngineConfig
from agent.system.files.disk_threads import write_later
from discovery.errors import LocalError
lazy from agent.programs.reconciler.replay import RunHeader

logger = logging.getLogger(__name__)

LINES_MAX = 1000
"""Maximum of lines kept in memory; a flood of events between two ticks is written earlier."""
BATCHES_MAX = 600
"""Maximum number of batches that may wait for the disk before the recording is abandoned."""


class Recorder:
    """Records the node loop's events in a new file.

    After a write error, `failed` has the error message, and `lost` counts the events that weren't recorded.
    """

    def __init__(self, path: Path, this_node: Id, config: EngineConfig) -> None:
        self.path = path
        self.failed: str | None = None
        self.lost = 0
        self._lines: list[bytes] = []
        self._batches: deque[list[bytes]] = deque()
        """Lines that wait for the writer thread."""
        try:
            _rotate(path)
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
            self._abort(error)
        if len(self._lines) >= LINES_MAX:
            self.flush()

    def flush(self) -> None:
        """Passes the buffered events to the writer thread, as one batch of complete lines."""
        if not self._lines or self.failed is not None:
            return
        if len(self._batches) >= BATCHES_MAX:
            self._abort(TimeoutError("the disk doesn't keep up"))
            return
        self._batches.append(self._lines)
        self._lines = []
        write_later(self, self._write_batches)

    def close(self) -> None:
        """Schedules writing the remaining events and closing the file."""
        self.flush()
        write_later(self._file, self._file.close, self._abort)

    def _write_batches(self) -> None:
        while self._batches:
            lines = self._batches.popleft()
            rest = memoryview(b"".join(lines))
            try:
                while rest:
                    rest = rest[self._file.write(rest) :]
            except (OSError, ValueError) as error:
                self.lost += len(lines) - 1
                self._abort(error)
                return

    def _abort(self, error: Exception) -> None:
        logger.debug("recording stopped: %s", type(error).__name__)
        self.lost += 1
        self.failed = self.failed or f"recording to {self.path} ended: {error}"


def _rotate(path: Path) -> None:
    """Renames an existing recording to the first unused name of FILE.1, FILE.2 and so on."""
    if path.is_file() and path.stat().st_size:
        number = 1
        while (rotated := path.with_name(f"{path.name}.{number}")).exists():
            number += 1
        path.rename(rotated)
