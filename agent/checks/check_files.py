"""Saves check histories and heartbeat runs to disk, and reads them after a restart."""

import logging
import shutil
import zlib
from collections.abc import Callable, Container, Iterator
from pathlib import Path

import msgspec
from msgspec.structs import replace

from agent.checks.check_node import Stored
from agent.checks.history import History
from agent.system.files.disk_threads import write_in_order, write_later
from agent.system.files.small_files import write_file

logger = logging.getLogger(__name__)

ARCHIVE = "days"
WHOLE = "history"
RECENT = "recent"


class CheckFiles:
    """The files in which a node saves check data. Writes are kept small, because hosts may run from SD cards.

    The file `history` has all checks, and is written rarely. The file `recent` has the heartbeat runs, and the checks
    whose state has changed since then. After a crash, the other aggregators supply the rest.

    The file `days` has each `History.archive`. That data is large and changes about once a day.
    """

    def __init__(self, folder: Path) -> None:
        self.problems: list[str] = []
        """A message for each file that `read` found damaged or missing."""
        self._folder = folder
        self._serial = 0
        self._written: dict[str, int] = {WHOLE: 0, RECENT: 0}
        """Sequence number of the snapshot that was last written to each file."""
        self._written_archives: dict[str, bytes] = {}
        self._names: set[str] = set()
        self._is_removed = False

    def names(self) -> list[str]:
        """Returns the names of the files that were read or written."""
        return [] if self._is_removed else sorted(self._names)

    def read(self, expected: Container[str] = ()) -> Iterator[Stored]:
        """Yields the saved check data: the full snapshot, and then the recent changes. Skips unreadable files.

        `expected` names the files that the previous agent process used, so that a missing one can be reported.
        """
        archives = self._decode(ARCHIVE, dict[str, bytes], expected) or {}
        whole = self._decode(WHOLE, Stored, expected)
        if whole is None and archives:
            # One damaged file must not take the archives with it.
            whole = Stored({name: History(stamp=0, known_ms=0) for name in archives})
        for stored in filter(None, (whole, self._decode(RECENT, Stored, expected))):
            for name, history in stored.histories.items():
                history.archive = archives.get(name, b"")
            yield stored

    def _decode[Content](
        self, name: str, content_type: type[Content], expected: Container[str]
    ) -> Content | None:
        try:
            content = zlib.decompress((self._folder / name).read_bytes())
            self._names.add(name)
            return msgspec.msgpack.decode(content, type=content_type)
        except (OSError, zlib.error, ValueError, msgspec.MsgspecError) as error:
            logger.debug("can't read the check file %s: %r", name, error)
            if name in expected or not isinstance(error, FileNotFoundError):
                self.problems.append(
                    f"{self._folder / name}: damaged or missing; only other hosts can restore its uptime and heartbeats"
                )
            return None

    def write_soon(
        self, name: str, stored: Stored, on_error: Callable[[OSError], object] | None = None
    ) -> None:
        """Writes a file in the background. Disk errors are reported elsewhere; checks continue from memory."""
        write_later((self, name), self._writer(name, stored), on_error)

    async def write(self, name: str, stored: Stored) -> bool:
        """Writes a file, and returns False on a disk error."""
        try:
            await write_in_order(self._writer(name, stored))
        except OSError as error:
            logger.debug("can't write the check file %s: %s", name, type(error).__name__)
            return False
        return True

    def _writer(self, name: str, stored: Stored) -> Callable[[], None]:
        """Encodes `stored` now, and returns a function that writes it to the file `name` later.

        The function does nothing if newer data has been written to that file in the meantime.
        """
        self._serial += 1
        serial = self._serial
        archives = {check: each.archive for check, each in stored.histories.items() if each.archive}
        histories = {check: replace(each, archive=b"") for check, each in stored.histories.items()}
        content = msgspec.msgpack.encode(replace(stored, histories=histories))

        def write() -> None:
            if self._is_removed or serial <= self._written[name]:
                return
            self._write_compressed(name, content)
            self._written[name] = serial
            if name == WHOLE:
                self._write_archives(archives)

        return write

    def _write_archives(self, archives: dict[str, bytes]) -> None:
        if archives != self._written_archives:
            self._write_compressed(ARCHIVE, msgspec.msgpack.encode(archives))
        self._written_archives = archives

    def _write_compressed(self, name: str, content: bytes) -> None:
        self._folder.mkdir(exist_ok=True, mode=0o700)
        write_file(self._folder / name, zlib.compress(content, 1), durable=True)
        self._names.add(name)

    def remove(self) -> None:
        """Deletes the saved check data in the background, and disables further writes."""
        self._is_removed = True
        write_later(self, lambda: shutil.rmtree(self._folder, ignore_errors=True))
