"""Saves check histories and heartbeat runs to disk, and reads them after a restart."""

from __future__ import annotations

import contextlib
import shutil
import zlib
from collections.abc import Callable, Iterator
from math import inf
from pathlib import Path

import msgspec

from agent.checks.check_node import Stored
from agent.process.system.disk_threads import write_in_order, write_later
from agent.process.system.small_files import write_file

WHOLE = "history"
RECENT = "recent"


class CheckFiles:
    """The two files in which a node saves check data. Writes are kept small, because hosts may run from SD cards.

    `history` has everything, and is written rarely. `recent` has the heartbeat runs, and the checks whose state has
    changed since. After a crash, the other aggregators supply the rest."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._serial = 0
        self._written: dict[str, float] = {WHOLE: 0, RECENT: 0}
        """Sequence number of the snapshot that was last written to each file."""

    def read(self) -> Iterator[Stored]:
        """Yields the content of each file that can be read, the older one first."""
        for name in (WHOLE, RECENT):
            with contextlib.suppress(OSError, zlib.error, ValueError, msgspec.MsgspecError):
                yield msgspec.msgpack.decode(zlib.decompress((self._folder / name).read_bytes()), type=Stored)

    def write_soon(
        self, name: str, stored: Stored, on_error: Callable[[OSError], object] | None = None
    ) -> None:
        """Writes a file in the background. Disk errors are reported elsewhere; checks continue from memory."""
        write_later((self, name), self._writer(name, stored), on_error)

    async def write(self, name: str, stored: Stored) -> bool:
        """Writes a file, and returns False on a disk error."""
        try:
            await write_in_order(self._writer(name, stored))
        except OSError:
            return False
        return True

    def _writer(self, name: str, stored: Stored) -> Callable[[], None]:
        """Snapshots `stored`, and returns a function that writes the snapshot unless a newer one was written."""
        self._serial += 1
        serial = self._serial
        content = msgspec.msgpack.encode(stored)

        def write() -> None:
            if serial > self._written[name]:
                self._folder.mkdir(exist_ok=True, mode=0o700)
                write_file(self._folder / name, zlib.compress(content, 1), durable=True)
                self._written[name] = serial

        return write

    def remove(self) -> None:
        """Deletes the files in the background, and writes no more."""

        def delete() -> None:
            self._written = dict.fromkeys(self._written, inf)
            shutil.rmtree(self._folder, ignore_errors=True)

        write_later(self, delete)
