"""Records when each byte range of a daemon's log was read, which gives the lines their timestamps.

They are saved in a file beside the log, so that lines keep their time when the agent is updated or killed.
"""

import contextlib
from bisect import bisect_left
from collections import deque
from pathlib import Path

import msgspec

MARKS_MAX = 2048


type FileId = tuple[int, int]
"""Device and inode of a file."""
type Mark = tuple[int, int | None]
"""A pair (end offset, Unix time in ms): the bytes since the previous mark were read at that time.

The time is None for bytes that were written while no agent ran.
"""


class SavedTimestamps(msgspec.Struct, frozen=True):
    """The first line of the file that stores a log's timestamps. `file` identifies the log.

    Each later line adds one (end offset, time) pair to `marks`.
    """

    file: FileId
    begin: int
    marks: list[Mark]


class LogTimestamps:
    """Maps byte ranges of one log file to the times at which the agent read them."""

    def __init__(self) -> None:
        self._begin = 0
        """Offset of the first byte with a known time."""
        self._marks: deque[Mark] = deque()
        self._unsaved: deque[Mark] = deque(maxlen=MARKS_MAX)

    def __bool__(self) -> bool:
        return bool(self._marks)

    def add(self, begin: int, end: int, at_ms: int) -> None:
        """Sets the time of the bytes from `begin` to `end`."""
        if not self._marks:
            self._begin = begin
        else:
            last_end, last_ms = self._marks[-1]
            if last_end != begin:
                self._append((begin, None))  # The skipped bytes have no time.
            elif last_ms == at_ms:
                self._marks.pop()  # The new mark extends the previous range.
        self._append((end, at_ms))

    def _append(self, mark: Mark) -> None:
        self._marks.append(mark)
        self._unsaved.append(mark)
        if len(self._marks) > MARKS_MAX:
            self._marks = deque(_downsample(list(self._marks)))

    def cut(self, length: int) -> None:
        """Adjusts the timestamps' byte offsets after `length` bytes were removed from the start of the log file."""
        self._begin = max(0, self._begin - length)
        self._marks = deque((end - length, at_ms) for end, at_ms in self._marks if end > length)

    def head(self, end: int, size: int) -> LogTimestamps:
        """Returns the timestamps for a rotated file that contains the `size` bytes before the offset `end`."""
        rotated = LogTimestamps()
        shift = end - size
        rotated._begin = max(0, self._begin - shift)
        rotated._marks = deque((min(mark, end) - shift, at_ms) for mark, at_ms in self._marks if mark > shift)
        while len(rotated._marks) > 1 and rotated._marks[-2][0] >= size:
            rotated._marks.pop()
        return rotated

    def time_of(self, line_end: int) -> int | None:
        """Returns the time of the line that ends at this offset, or None if it is unknown."""
        if line_end <= self._begin:
            return None
        index = bisect_left(self._marks, line_end, key=lambda mark: mark[0])
        return self._marks[index][1] if index < len(self._marks) else None

    def columns(self) -> tuple[list[int], list[int | None]]:
        """Returns (end offsets, times) as parallel lists, for fast lookup of many lines."""
        marks = [(self._begin, None), *self._marks] if self._marks else []
        return [end for end, _ in marks], [at_ms for _, at_ms in marks]

    def dump(self, file: FileId) -> bytes:
        """Returns the content of a new timestamps file."""
        self._unsaved.clear()
        return msgspec.json.encode(SavedTimestamps(file, self._begin, list(self._marks))) + b"\n"

    def dump_new(self) -> bytes:
        """Returns the unsaved timestamps as JSON lines to append to the timestamps file, and treats them as saved."""
        lines = b"".join(msgspec.json.encode(mark) + b"\n" for mark in self._unsaved)
        self._unsaved.clear()
        return lines

    def load(self, data: bytes, file: FileId, size: int) -> None:
        """Loads a timestamps file, if it belongs to this log, which has `size` bytes now.

        Reads up to the first damaged line: a kill or a full disk may have cut the file."""
        first, *later = data.splitlines() or [b""]
        try:
            saved = msgspec.json.decode(first, type=SavedTimestamps)
        except msgspec.MsgspecError:
            return

        marks = saved.marks
        with contextlib.suppress(msgspec.MsgspecError):
            for line in later:
                marks.append(msgspec.json.decode(line, type=Mark))
        marks.sort(key=lambda mark: mark[0])
        if saved.file == file and marks and marks[-1][0] <= size:  # a smaller file was emptied since
            while len(marks) > MARKS_MAX:
                marks = _downsample(marks)
            self._begin = saved.begin
            self._marks = deque(marks)


def timestamps_path(log: Path) -> Path:
    """Returns the path of a log file's timestamps: `log.times` for `log`, `log.times.1` for `log.1`."""
    name, dot, number = log.name.rpartition(".")
    return log.with_name(f"{name}.times.{number}" if dot and number.isdecimal() else f"{log.name}.times")


def _downsample(marks: list[Mark]) -> list[Mark]:
    """Returns fewer (end offset, time) pairs by merging byte ranges that were read at nearly the same time.

    A merged range gets the later time.
    """
    times = [at_ms for _, at_ms in marks if at_ms is not None]
    step_ms = 2 * (max(times) - min(times)) / len(marks) if times else 0
    kept = marks[-1:]
    for mark in reversed(marks[:-1]):
        at_ms = mark[1]
        next_ms = kept[-1][1]
        if at_ms is None or next_ms is None or next_ms - at_ms >= step_ms:
            kept.append(mark)
    if len(kept) < len(marks):
        return kept[::-1]
    # Nothing could be merged, so drop the oldest quarter.
    return marks[len(marks) // 4 :]
