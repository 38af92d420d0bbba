"""The two files in which a node keeps what it knows of checks. Hosts run from SD cards, so little is written.

`history` has everything, and is written rarely. `recent` has the runs of heartbeats, and the checks whose state has changed
since then. After a crash, the other keepers know the rest.
"""

from __future__ import annotations

import contextlib
import shutil
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec

from agent.checks.check_node import Stored
from agent.process.system.small_files import write_file

WHOLE, RECENT = "history", "recent"


class CheckFiles:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def read(self) -> Iterator[Stored]:
        """Yields the content of each file that can be read, the older one first."""
        for name in (WHOLE, RECENT):
            with contextlib.suppress(OSError, zlib.error, ValueError, msgspec.MsgspecError):
                yield msgspec.msgpack.decode(zlib.decompress((self._folder / name).read_bytes()), type=Stored)

    def write(self, name: str, stored: Stored) -> bool:
        """Returns False if the disk refuses. That is reported elsewhere, and the checks go on from memory."""
        try:
            self._folder.mkdir(exist_ok=True, mode=0o700)
            write_file(self._folder / name, zlib.compress(msgspec.msgpack.encode(stored), 1), durable=True)
        except OSError:
            return False
        return True

    def remove(self) -> None:
        shutil.rmtree(self._folder, ignore_errors=True)
