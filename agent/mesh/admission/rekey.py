"""Replaces the keys that a cloned machine shares with its original.

Two hosts with the same node key write conflicting records to the same chains. With a new key, the clone becomes a
different node with the same name, and loses the settings that operators made for the original. A shared operator key
and client key would let root on either machine command the other.
"""

import contextlib
import fcntl
import logging
from pathlib import Path
from typing import NamedTuple

from agent.chain.journal.journal import FACTS_KEPT_ON_REKEY, Journal, read_facts
from agent.context.node_folder import REFUSED_COPY
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import key_comment
from agent.mesh.admission.key_replacement import replace_client_key, replace_operator_key
from agent.secrets.envelope import readdress
from agent.system.home import Home, read_identity, write_private
from agent.system.home.own_keys import key_fingerprint
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused, RemoteError
from discovery.identity import Identity, id_text

logger = logging.getLogger(__name__)


class Rekeyed(NamedTuple):
    """A node's id before and after its key was replaced. `before` is None if the old key was lost."""

    before: str | None
    after: str


def replace_node_key(home: Home, mesh: str, node: str, new_identity: Identity | None = None) -> Rekeyed:
    """Gives the node in `state/<mesh>/<node>` a new key and a new journal, and keeps backups of the old ones.

    Raises Refused `runs` if the node is running, and LocalError if its files can't be written.
    """
    folder = home.node_dir(mesh, node)
    key_file = folder / "identity_ed25519"
    try:
        lock = (folder / "lock").open("a")
    except OSError as error:
        raise LocalError(f"node {node}: {error.strerror} ({folder}); see `qd nodes`") from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise Refused(
                "runs", f"{node}: still running; stop its service, or `qd kill {node}`, and try again"
            ) from error

        old_identity = None
        new_identity = new_identity or Identity.generate()
        with log_and_ignore(logger, "reading the old node key", LocalError):
            old_identity = read_identity(key_file, "node key")
        old_id = id_text(old_identity.id) if old_identity else None

        facts = read_facts(folder / "journal.db")
        backup_suffix = f"former-{wall_ms()}"
        next_journal = folder / "journal.next"
        next_journal.unlink(missing_ok=True)
        with Journal(next_journal, new_identity) as journal:
            for fact in FACTS_KEPT_ON_REKEY:
                journal.set(fact, facts.get(fact))
            journal.append_blocking("node.rekeyed", {"before": old_id})
        try:
            if key_file.exists():
                write_private(folder / f"identity_ed25519.{backup_suffix}", key_file.read_bytes())
            # A crash, or a copy of a running disk, leaves a WAL. SQLite would apply it to the new journal.
            for suffix in ("", "-wal", "-shm"):
                with contextlib.suppress(FileNotFoundError):
                    (folder / f"journal.db{suffix}").rename(folder / f"journal.db.{backup_suffix}{suffix}")
            next_journal.rename(folder / "journal.db")
            write_private(key_file, new_identity.to_openssh())
            if old_identity is not None:
                _readdress_secrets(folder / "secrets", old_identity, new_identity)
            (folder / REFUSED_COPY).unlink(missing_ok=True)
            (folder / "identity_ed25519.pub").write_text(new_identity.pub_openssh(f"node of {mesh}") + "\n")
        except OSError as error:
            raise LocalError(
                f"{folder}: {error.strerror}; it needs a writable disk with free space"
            ) from error
    return Rekeyed(old_id, id_text(new_identity.id))


def _readdress_secrets(folder: Path, old: Identity, new: Identity) -> None:
    """Encrypts the node's secrets for its new key, because no other host may have them."""
    for path in folder.glob("[!.]*"):
        with log_and_ignore(logger, "encrypting a secret for the new key", RemoteError):
            write_private(path, readdress(path.read_bytes(), old, new.pub))


class SharedKeys(NamedTuple):
    """The result of replacing a cloned machine's client key and operator key."""

    backups: list[Path]
    kept: str | None
    """Fingerprint of the operator key if it wasn't replaced, because a mesh lists it; otherwise None."""
    listed_by: list[str]
    """The meshes that list the operator key, which prevented its replacement."""


def replace_shared_keys(home: Home) -> SharedKeys:
    """Replaces the keys that a cloned machine shares with its original. Raises LocalError on failure.

    These are the client key and the operator key. The latter is kept if it is among a mesh's operators.
    """
    operator_key = key_fingerprint(home.operator_key_file)
    listed_by = [mesh for mesh in home.meshes() if operator_key in AccessFile(home, mesh).read().state.roster]
    try:
        backups = [replace_client_key(home)]
        # A listed key may be the mesh's only admin. Without a key file there is nothing to replace.
        if not listed_by and home.operator_key_file.exists():
            backups.append(replace_operator_key(home, Identity.generate(), key_comment()))
    except OSError as error:
        raise LocalError(
            f"{home.config}: {error.strerror}; it needs a writable disk with free space"
        ) from error
    return SharedKeys(list(filter(None, backups)), operator_key if listed_by else None, listed_by)
