"""Folder of a node, locked by one process at a time. It has what makes a node the same after a restart: its key, its
journal, and the data that an update hands over to the next process."""

from __future__ import annotations

import base64
import contextlib
import errno
import fcntl
import os
from typing import IO, Any, cast

import msgspec

from agent.chain.journal.journal import FACTS_KEPT_ON_REKEY, Journal, read_facts
from agent.chain.journal.postmortem import STATE_CHANGED_KIND, STOPPING_KIND
from agent.core.settings.config import Settings
from agent.process.event import Event
from agent.process.event_log import KEYS
from agent.process.home import Home, RunEntry, make_identity, read_identity, write_private
from agent.process.system.disk_reserve import PIECE_BYTES, DiskReserve
from agent.process.system.disk_threads import is_stalled, run_on_disk, write_in_order
from agent.process.system.file_flags import disable_access_times
from agent.process.system.full_disk import is_full, open_lock, write_error
from agent.secrets.secret_store import SecretStore, may_hold_secrets
from discovery.errors import LocalError
from discovery.identity import default_name, id_text, openssh_pub

CHANGES_MAX = 200
"""Maximum of state changes that a new process takes over from the journal."""
FULL = "is full"
REFUSED_COPY = "refused-copy"
"""File in the folder of a node that was refused as a copy. `qd rekey` and `qd deploy` remove it."""
MAX_CONSOLES = 100
"""Maximum of consoles without a name that one home may run in a mesh at once."""


class NodeFolder:
    """Opens and locks the folder when constructed; raises LocalError if the node runs already or the folder is unusable."""

    def __init__(self, settings: Settings, home: Home) -> None:
        self._lock: IO[str]
        self._mesh = settings.mesh
        self._found_fault = ""
        self.ran_before = self._lock_folder(settings, home)
        """True if a node ran here before: then an empty or missing file was lost, not never written."""
        disable_access_times(self.path)  # the event loop reads these files
        self._events_file = self.path / "events.json"
        identity_file = self.path / "identity_ed25519"
        fresh = self.fresh = not identity_file.exists()
        cure = f"restore it from a backup, or create a new key with `qd rekey {self.path.name}`"
        self.identity = (
            make_identity(identity_file, f"node of {settings.mesh}")
            if fresh
            else read_identity(identity_file, "node key", cure)
        )
        self.name = settings.name or default_name(settings.mesh, settings.kind, self.identity.id)
        for entry in home.running():
            if entry.mesh == settings.mesh and entry.name == self.name and entry.pid != os.getpid():
                raise _already_running(home, settings.mesh, self.name, entry)
        holder = may_hold_secrets(settings.kind, settings.max_role)
        self.secrets = SecretStore(self.path / "secrets", self.identity, holder=holder)
        # The logs of running daemons are read before the admin chain, and have to be masked.
        with contextlib.suppress(OSError):  # `follow` tries again, and its error is reported
            self.secrets.load()
        journal = self.path / "journal.db"
        former = read_facts(journal) if fresh else {}
        self._reserve = DiskReserve(self.path)
        self._reserve.prepare()
        known = self.ran_before and not fresh and journal.exists() and (self.path / "chains.db").exists()
        fault = self._disk_fault(PIECE_BYTES // 2) if known else ""
        self.read_only = bool(fault)
        """True if the disk was full or read-only at the start. The node then writes nothing and refuses all ops, but it
        joins its mesh and can say so there."""
        self.journal = Journal(
            journal, self.identity, wrote_before=self.ran_before and not fresh, read_only=fault
        )
        self.journal.disk_reserve = self._reserve
        if former:  # only the key is lost; the settings of operators are restored
            for fact in FACTS_KEPT_ON_REKEY:
                self.journal.set(fact, former.get(fact))
            self.journal.problems.append(
                f"node key {identity_file}: missing; {self.name} has a new key, so the mesh sees a "
                f"new node; its settings were kept"
            )

    def _lock_folder(self, settings: Settings, home: Home) -> bool:
        """Locks the folder for this process; a console without a name takes the first free one. Returns True if a node ran
        here before."""
        base = settings.name or settings.kind
        seats = [base]
        if settings.kind == "console" and settings.name is None:
            seats += [f"{base}-{k}" for k in range(2, MAX_CONSOLES)]
        for seat in seats:
            path = home.node_dir(settings.mesh, seat)
            try:
                path.mkdir(parents=True, exist_ok=True, mode=0o700)
                ran_before = (path / "lock").exists()
                lock = os.fdopen(open_lock(path / "lock"))
            except OSError as error:
                raise LocalError(
                    f"state {path}: {error.strerror}; it must be a writable directory"
                ) from error
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                lock.close()
                continue
            self.path, self._lock = path, lock
            return ran_before
        raise _already_running(home, settings.mesh, seats[0])

    def _disk_fault(self, needed_bytes: int) -> str:
        """Returns why the folder can't be written, if that is the fault of its disk; else an empty text."""
        error = write_error(self.path)
        if error in (errno.EROFS, errno.EIO):
            state = "is read-only" if error == errno.EROFS else "has I/O errors"
        elif error in (errno.ENOSPC, errno.EDQUOT) or not self._reserve.has_room(needed_bytes):
            state = FULL
        else:
            return ""
        return f"the state disk {state}"

    def problem(self) -> str:
        """Returns why the node is degraded by its folder, or an empty text. A disk that fills up under a running node is
        left to `disk_budget`: the reserve still takes ops there."""
        if is_stalled():
            return f"the state disk doesn't respond, so commands are refused; check the disk that holds {self.path}"
        fault = self.journal.read_only
        if not fault and self.journal.failing and not self._found_fault.endswith(FULL):
            fault = self._found_fault
        return fault and f"{fault}, so commands are refused; repair the disk that holds {self.path}"

    async def is_writable_again(self) -> bool:
        """Returns True if the folder was opened read-only, and a new start could write."""
        return self.read_only and not await run_on_disk(self._disk_fault, 4 * PIECE_BYTES)

    async def is_short_of_room(self) -> bool:
        """Returns True if the next write may fail because the disk is full."""
        return not self._reserve.has_room(4 * PIECE_BYTES) or await run_on_disk(is_full, self.path)

    async def look_after_disk(self) -> None:
        """Finds out why the journal can't be written, for `problem`. Refills the reserve, if there is plenty of room."""
        self._found_fault = await run_on_disk(self._disk_fault, 0) if self.journal.failing else ""
        if not self._reserve.is_complete():
            await write_in_order(self._reserve.reserve)

    def save_events(self, events: list[Event]) -> None:
        """Saves the event log over an update, as far as the disk has room."""
        with contextlib.suppress(OSError):
            write_private(self._events_file, msgspec.json.encode(events, enc_hook=str))

    def load_events(self) -> list[Event]:
        """Returns the events of this node's earlier processes, oldest first: those that the last one saved, once, if
        this start is an update; otherwise the state changes in the journal."""
        events: list[dict[str, Any]] = []
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            if self.journal.handover() is not None:
                events = msgspec.json.decode(self._events_file.read_bytes(), type=list[dict[str, Any]])
            self._events_file.unlink()
        # Decoding as `Event` would drop the undeclared keys.
        return cast(list[Event], events or self._state_changes())

    def _state_changes(self) -> list[dict[str, Any]]:
        """Returns the node's last state changes as events, from the journal."""
        about = {"node": self.name, "id": id_text(self.identity.id), "mesh": self._mesh}
        return [
            {
                **dict.fromkeys(KEYS),
                **(record.body or {}),
                **about,
                "at_ms": record.emitted_at_ms,
                "kind": record.kind,
            }
            for record in self.journal.newest_of((STATE_CHANGED_KIND, STOPPING_KIND), CHANGES_MAX)
        ]


def _already_running(home: Home, mesh: str, node: str, entry: RunEntry | None = None) -> LocalError:
    """Returns the error for a node that another process runs. Without `entry`, `node` is the name of its folder."""
    if entry is None:
        with contextlib.suppress(OSError):
            pub = openssh_pub((home.node_dir(mesh, node) / "identity_ed25519.pub").read_text())
            entry = next((e for e in home.running() if pub and base64.b64decode(e.pub) == pub), None)
    if entry is None:
        return LocalError(f"node {node} of mesh {mesh}: already running; start this one with another --name")
    from agent.process.home.hanging import hanging_text, is_hanging  # late: few starts find the node running

    if is_hanging(entry):
        return LocalError(hanging_text(entry))
    return LocalError(
        f"node {entry.name}: already running as process {entry.pid}; start this one with another --name"
    )
