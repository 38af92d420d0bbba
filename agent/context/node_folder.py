"""The state folder of a node, which one process at a time can lock.

The folder holds the data that survives a restart: the node's key, its journal, and the events that an update passes to
the next process.
"""

import base64
import contextlib
import errno
import fcntl
import logging
import os
from pathlib import Path
from typing import IO, Any, cast

import msgspec

from agent.chain.journal.journal import FACTS_KEPT_ON_REKEY, Journal, read_facts
from agent.chain.journal.postmortem import STATE_CHANGED_KIND, STOPPING_KIND
from agent.migrations import migrate
from agent.protocol.settings.config import Settings
from agent.secrets.secret_store import SecretStore, may_hold_secrets
from agent.system.files.disk_reserve import PIECE_BYTES, DiskReserve
from agent.system.files.disk_threads import is_stalled, run_on_disk, write_in_order
from agent.system.files.file_flags import disable_access_times
from agent.system.files.full_disk import is_full, open_lock, write_error
from agent.system.home import Home, RunEntry, make_identity, read_identity, write_private
from agent.system.runtime.event import Event
from agent.system.runtime.event_log import KEYS
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from discovery.identity import Identity, default_name, id_text, openssh_pub
lazy from agent.system.home.hanging import hanging_text, is_hanging

logger = logging.getLogger(__name__)

CHANGES_MAX = 200
"""Maximum number of state changes that a new process restores from the journal."""
FULL = "is full"
HEADROOM_BYTES = 4 * PIECE_BYTES
"""Free space below which the next write may fail."""
REFUSED_COPY = "refused-copy"
"""Name of the marker file of a node that the mesh rejected as a clone. `qd rekey` and `qd deploy` remove it."""
MAX_CONSOLES = 100
"""Limit on the number of unnamed console nodes that one home runs in a mesh at the same time."""


class NodeFolder:
    """Locks a node's state folder, and opens the key, secrets and journal in it.

    The constructor raises LocalError if the node is already running or the folder is unusable.
    """

    def __init__(self, settings: Settings, home: Home) -> None:
        """Locks the state folder, loads or creates the node's key, and opens its secrets and journal."""
        self._lock: IO[str]
        self._mesh = settings.mesh
        self._last_disk_fault = ""
        self.ran_before = self._lock_folder(settings, home)
        """True if a node has used this folder before. An empty or missing file then means that data was lost."""
        disable_access_times(self.path)  # the event loop reads these files
        self._events_file = self.path / "events.json"

        identity_file = self.path / "identity_ed25519"
        is_key_restored = _restore_node_key(identity_file)
        self.fresh = not identity_file.exists()
        """True if this process generated the node's key."""
        if self.fresh:
            self.identity = make_identity(identity_file, f"node of {settings.mesh}")
        else:
            advice = f"restore it from a backup, or create a new key with `qd rekey {self.path.name}`"
            self.identity = read_identity(identity_file, "node key", advice)
        self.name = settings.name or default_name(settings.mesh, settings.kind, self.identity.id)
        for entry in home.running():
            if entry.mesh == settings.mesh and entry.name == self.name and entry.pid != os.getpid():
                raise _already_running(home, settings.mesh, self.name, entry)

        holder = may_hold_secrets(settings.kind, settings.max_role)
        self.secrets = SecretStore(self.path / "secrets", self.identity, holder=holder)
        # Load the secrets now, to mask them in daemon logs, which are read before the mesh's configuration.
        # An error is ignored here, because loading is retried later, and reported if it fails again.
        with log_and_ignore(logger, "loading secrets", OSError):
            self.secrets.load()

        journal_file = self.path / "journal.db"
        self._reserve = DiskReserve(self.path)
        self._reserve.prepare()
        wrote_before = self.ran_before and not self.fresh
        has_databases = wrote_before and journal_file.exists() and (self.path / "chains.db").exists()
        # Starting read-only needs existing databases. An empty string means that they are opened for writing.
        disk_error = self._disk_fault(PIECE_BYTES // 2) if has_databases else ""
        self.read_only = bool(disk_error)
        """True if the disk was full or read-only at startup.

        The node then writes nothing and refuses all ops, but still joins its mesh to report the problem.
        """
        if not self.read_only:
            migrate(self.path)
            _back_up_node_key(identity_file, self.identity)

        # If the key is new but a journal exists, the old key was lost. Rescue the settings from that journal.
        old_settings = read_facts(journal_file) if self.fresh else {}
        self.journal = Journal(journal_file, self.identity, wrote_before=wrote_before, read_only=disk_error)
        self.journal.disk_reserve = self._reserve

        self.journal.problems += self.secrets.deleted.problems
        if is_key_restored:
            self.journal.problems.append(
                f"node key {identity_file}: damaged or missing; restored from its copy"
            )
        if old_settings:
            logger.debug("the node key was lost: restoring the operators' settings from the old journal")
            for fact in FACTS_KEPT_ON_REKEY:
                self.journal.set(fact, old_settings.get(fact))
            self.journal.problems.append(
                f"node key {identity_file}: missing; {self.name} has a new key, so the mesh sees a "
                f"new node; its settings were kept"
            )

    def _lock_folder(self, settings: Settings, home: Home) -> bool:
        """Locks the state folder and sets `path`. Returns True if a node has used the folder before.

        An unnamed console takes the first folder that no other console has locked.
        """
        base = settings.name or settings.kind
        folder_names = [base]
        if settings.kind == "console" and settings.name is None:
            folder_names += [f"{base}-{k}" for k in range(2, MAX_CONSOLES)]
        for folder_name in folder_names:
            path = home.node_dir(settings.mesh, folder_name)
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
                logger.debug("can't lock state folder %s", folder_name)
                lock.close()
                continue
            self.path = path
            self._lock = lock
            return ran_before
        raise _already_running(home, settings.mesh, folder_names[0])

    def _disk_fault(self, needed_bytes: int) -> str:
        """Describes the disk fault that prevents writing to the folder. Returns "" if there is none."""
        error = write_error(self.path)
        if error in (errno.EROFS, errno.EIO):
            state = "is read-only" if error == errno.EROFS else "has I/O errors"
        elif error in (errno.ENOSPC, errno.EDQUOT) or not self._reserve.has_room(needed_bytes):
            state = FULL
        else:
            return ""
        return f"the state disk {state}"

    def problem(self) -> str:
        """Returns a message if a disk problem in the state folder makes the node degraded, and otherwise "".

        A disk that fills up while the node runs is reported through `disk_budget` instead, because the disk reserve
        still lets the node accept ops.
        """
        if is_stalled():
            return f"the state disk doesn't respond, so commands are refused; check the disk that holds {self.path}"
        fault = self.journal.read_only
        if not fault and self.journal.failing and not self._last_disk_fault.endswith(FULL):
            fault = self._last_disk_fault
        if not fault:
            return ""
        return f"{fault}, so commands are refused; repair the disk that holds {self.path}"

    async def is_writable_again(self) -> bool:
        """Returns True if the folder was opened read-only, but would be writable after a restart."""
        return self.read_only and not await run_on_disk(self._disk_fault, HEADROOM_BYTES)

    async def is_low_on_space(self) -> bool:
        """Returns True if the next write may fail because the disk is full."""
        return not self._reserve.has_room(HEADROOM_BYTES) or await run_on_disk(is_full, self.path)

    async def maintain_disk(self) -> None:
        """Looks for a disk fault if journal writes fail, and reserves emergency disk space again if enough is free."""
        self._last_disk_fault = await run_on_disk(self._disk_fault, 0) if self.journal.failing else ""
        if not self._reserve.is_complete():
            await write_in_order(self._reserve.reserve)

    def save_events(self, events: list[Event]) -> None:
        """Saves the events for the process that replaces this one in an update. Write errors are ignored."""
        with log_and_ignore(logger, "saving events", OSError):
            write_private(self._events_file, msgspec.json.encode(events, enc_hook=str))

    def load_events(self) -> list[Event]:
        """Returns the events of this node's earlier processes, oldest first.

        After an update, they come from the file of `save_events`, which is then deleted. Otherwise they are the state
        changes in the journal.
        """
        events: list[dict[str, Any]] = []
        with log_and_ignore(logger, "loading saved events", OSError, msgspec.MsgspecError):
            if self.journal.handover() is not None:
                events = msgspec.json.decode(self._events_file.read_bytes(), type=list[dict[str, Any]])
            self._events_file.unlink()
        # Decoding as `Event` would drop the undeclared keys.
        return cast(list[Event], events or self._state_changes())

    def _state_changes(self) -> list[dict[str, Any]]:
        """Returns the node's last state changes as events, from the journal."""
        node_fields = {"node": self.name, "id": id_text(self.identity.id), "mesh": self._mesh}
        return [
            {
                **dict.fromkeys(KEYS),
                **(record.body or {}),
                **node_fields,
                "at_ms": record.emitted_at_ms,
                "kind": record.kind,
            }
            for record in self.journal.newest_of((STATE_CHANGED_KIND, STOPPING_KIND), CHANGES_MAX)
        ]


def _already_running(home: Home, mesh: str, node: str, entry: RunEntry | None = None) -> LocalError:
    """Builds the error for an attempt to start a node that is already running.

    `entry` describes the running process. If it is None, the process is looked up by the key in the node's state
    folder, so `node` must be that folder's name.
    """
    if entry is None:
        with log_and_ignore(logger, "finding the running node", OSError):
            pub = openssh_pub((home.node_dir(mesh, node) / "identity_ed25519.pub").read_text())
            entry = next((e for e in home.running() if pub and base64.b64decode(e.pub) == pub), None)
    if entry is None:
        return LocalError(f"node {node} of mesh {mesh}: already running; start this one with another --name")

    if is_hanging(entry):
        return LocalError(hanging_text(entry))
    return LocalError(
        f"node {entry.name}: already running as process {entry.pid}; start this one with another --name"
    )


# --- the copy of the node key. A node that loses its key can't decrypt its secrets, and is no longer a member.


def _back_up_node_key(key_file: Path, identity: Identity) -> None:
    """Writes a backup of the node's private key, and its public key file, unless they are up to date."""
    copy = _read_key(_copy_of(key_file))
    with log_and_ignore(logger, "copying the node key", OSError):
        if copy is None or copy.pub != identity.pub:
            write_private(_copy_of(key_file), identity.to_openssh())
        if _public_key(key_file) != identity.pub:
            write_private(key_file.with_suffix(".pub"), f"{identity.pub_openssh('node')}\n".encode())


def _restore_node_key(key_file: Path) -> bool:
    """Restores a damaged or missing key from its copy. Returns True if it did.

    The copy must match the public key file, so that a key which was replaced on purpose never returns.
    """
    copy = _read_key(_copy_of(key_file))
    if _read_key(key_file) is not None or copy is None or copy.pub != _public_key(key_file):
        return False
    with log_and_ignore(logger, "restoring the node key", OSError):
        write_private(key_file, _copy_of(key_file).read_bytes())
        return True
    return False


def _copy_of(key_file: Path) -> Path:
    return key_file.with_suffix(".copy")


def _read_key(path: Path) -> Identity | None:
    with contextlib.suppress(OSError, LocalError):
        return Identity.from_openssh(path.read_bytes())
    return None


def _public_key(key_file: Path) -> bytes | None:
    with contextlib.suppress(OSError, ValueError):
        return openssh_pub(key_file.with_suffix(".pub").read_text())
    return None
