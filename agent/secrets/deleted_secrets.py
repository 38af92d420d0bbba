"""Keeps deleted secrets masked after a restart, because logs still contain them and a daemon may still print them."""

import os
from functools import partial
from pathlib import Path

import msgspec

from agent.system.files.disk_threads import write_later
from agent.system.files.small_files import write_file
from agent.text.masking import Trace, remember_traces, traces_of

TRACES_MAX = 512
"""Limits the cost of masking a log line. An ordinary password has one to three traces."""
SALT_BYTES = 16


class DeletedSecrets:
    """Stores hashes of recently replaced or removed secrets in the file `path`, so that logs can still be masked."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._traces: list[Trace] = []
        self.problems: list[str] = []
        try:
            traces = msgspec.msgpack.decode(path.read_bytes(), type=list[Trace])
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.DecodeError) as error:
            self.problems.append(f"{path}: damaged; old logs may show secrets that were replaced or removed")
            if not isinstance(error, OSError):  # an unreadable file may still be intact
                self._save()
            return
        self._traces = [trace for trace in traces if trace.prefix and len(trace.salt) == SALT_BYTES]
        remember_traces(self._traces)

    def add(self, value: bytes) -> None:
        """Saves the hashes of a secret that is about to be deleted, so that later processes can mask it too."""
        # With the same salt, a value that is set again and again has the same traces, and displaces no others.
        salt = self._traces[-1].salt if self._traces else os.urandom(SALT_BYTES)
        new = traces_of(value, salt)
        others = [trace for trace in self._traces if trace not in new]
        self._traces = [*others, *new][-TRACES_MAX:]
        self._save()

    def _save(self) -> None:
        content = msgspec.msgpack.encode(self._traces)
        write_later(self._path, partial(write_file, self._path, content, durable=True))
