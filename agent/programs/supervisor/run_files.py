"""Run files: one small file for each daemon that runs, so that the next agent adopts its process.

The file is written twice: before the fork with a random run id, and after it with the identity of the process. An
agent that is killed in between leaves a file without a process. The next agent finds the process by the run id in its
environment. The lock makes that reliable: a forked child holds it until it has executed its program, and the next
agent waits for it.

Nothing here is flushed to the disk. A power failure may damage a file, but it also ends the process. Where a
file is damaged or missing and the process runs, `lost_runs` finds it."""

import contextlib
import fcntl
import hashlib
import os
import secrets
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from agent.programs.supervisor import safe_files
from agent.programs.supervisor.log_timestamps import FileId
from agent.protocol.daemon_health import DaemonHealth
from agent.spec.spec_file import RESTARTING_KEYS, DaemonSpec
from agent.system.files.full_disk import open_lock
from agent.system.files.small_files import write_file
from agent.system.processes.process_id import ProcessId, boot_id
from discovery.errors import LocalError

LOCK_TIMEOUT_S = 5.0
PLACEMENT_KEYS = ("on", "count", "all", "after", "restart_on_update", "copy_log", "snapshot", "resources")
"""Spec keys that control where and when a daemon runs, and don't affect its process."""
_DEFAULTS = DaemonSpec(name="")


class RunFile(msgspec.Struct, kw_only=True):
    """The saved state of a daemon's process. The file exists from before the fork until the process exits."""

    version: int = 1
    daemon: str
    id: str
    """Random run id; the process has it in QD_DAEMON_RUN."""
    token: str
    """Random suffix of the daemon's socket names."""
    boot: str
    spec: DaemonSpec
    started_ms: int
    """Start time of the process, in Unix milliseconds."""
    leader: ProcessId | None = None
    """The process that was started, which leads its session and group."""
    main: ProcessId | None = None
    """The process that the daemon named with MAINPID=, if it differs from `leader`."""
    ready: bool = False
    stop_requested: bool = msgspec.field(default=False, name="asked")
    health: DaemonHealth = DaemonHealth.HEALTHY
    reason: str = ""
    """The reason that the daemon gave for its health."""
    watchdog_s: float | None = None
    """Watchdog period that the daemon has set by WATCHDOG_USEC=, instead of that in the spec. 0 is no watchdog."""
    log_file: FileId | None = None
    """Device and inode of the output file, which identify it even after a rename."""
    secret_names: dict[str, str] = {}
    """The spec's `secrets`. The previous release reads and writes them only here."""

    def writer(self, path: Path) -> Callable[[], None]:
        """Returns a function that atomically writes the current state to `path`, or raises OSError."""
        fields = msgspec.to_builtins(self) | {"secret_names": self.spec.secrets}
        return partial(write_file, path, msgspec.json.encode(fields), durable=False)


def new_run(spec: DaemonSpec) -> RunFile:
    """Returns the initial saved state for a daemon process that is about to start."""
    return RunFile(
        daemon=spec.name,
        id=secrets.token_hex(16),
        token=secrets.token_hex(5),
        boot=boot_id(),
        spec=spec,
        started_ms=time.time_ns() // 1_000_000,
    )


def read_run(path: Path) -> RunFile | None:
    """Reads the saved state of a daemon's process. Returns None if the file is missing or damaged."""
    try:
        with os.fdopen(safe_files.open_file(path, os.O_RDONLY), "rb") as file:
            run = msgspec.json.decode(file.read(), type=RunFile)
    except OSError, msgspec.MsgspecError:
        return None
    run.spec = msgspec.structs.replace(run.spec, secrets=run.secret_names)
    return run if run.version == 1 and run.daemon == path.parent.name else None


def fingerprint_of(spec: DaemonSpec) -> str:
    """Returns a hash of a daemon's spec, as `PROCESS` or `PROCESS.SUPERVISION`, to detect if a change needs a restart.

    PROCESS covers the keys that need a restart. SUPERVISION covers the keys that can be applied to a running process,
    such as the health check. Placement keys are excluded. So are keys at their default, so that a later version with
    more keys computes the same hash.
    """
    if spec.adopts is not None:  # no other key of an adopted unit needs a restart
        return _digest("\0".join(spec.adopts).encode())
    fields = {
        key: value
        for key, value in msgspec.to_builtins(spec).items()
        if key not in PLACEMENT_KEYS and getattr(spec, key) != getattr(_DEFAULTS, key)
    }
    process = {key: fields.pop(key) for key in tuple(fields) if key == "name" or key in RESTARTING_KEYS}
    parts = (process, fields) if fields else (process,)
    return ".".join(_digest(msgspec.json.encode(part, order="deterministic")) for part in parts)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


class SupervisorLock:
    """A file lock which ensures that only one agent supervises the daemons in a folder.

    A forked child shares the lock until it has executed its program.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd: int | None = None

    def acquire(self, timeout_s: float | None = None) -> None:
        """Waits for the lock, and raises LocalError after the timeout. The default of 5 s allows another agent to exit."""
        if self._fd is not None:
            return
        fd = open_lock(self._path)
        deadline = time.monotonic() + (LOCK_TIMEOUT_S if timeout_s is None else timeout_s)
        while True:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except OSError:
                if time.monotonic() >= deadline:
                    os.close(fd)
                    folder = self._path.parent
                    raise LocalError(
                        f"daemons in {folder}: another agent supervises them; stop it first"
                    ) from None
                time.sleep(0.01)
        self._fd = fd

    def release(self) -> None:
        if self._fd is not None:
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._fd = None
