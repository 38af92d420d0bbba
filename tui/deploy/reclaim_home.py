"""Makes the home of a stopped read-only agent safe for an agent that runs as root.

The agent's user could write anything there. The node's identity, the mesh's keys and the history are kept. Whatever
grants access or names a program comes from root's own copy, or is verified again.

`qd deploy` runs `python -m tui.deploy.reclaim_home HOME COPY MESH NODE` on the host, with a `TrustedAccess` in JSON
on stdin. The output is a JSON list of notices. An interrupted run can be repeated.
"""

import contextlib
import errno
import json
import logging
import os
import shutil
import sqlite3
import stat
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import msgspec

from agent.chain.admin.access_fold import is_removal
from agent.chain.admin.access_record import AccessRecord, read_entry
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.genesis import initial_state
from agent.chain.journal import journal_tables
from agent.chain.journal.journal import START_MS
from agent.chain.replication import feed_tables
from agent.host.changes.tracker import HOST_STATE_FILE
from agent.mesh.admission.access_file import AccessFile, parse_access
from agent.mesh.admission.access_handover import handed_over, with_first_operators
from agent.mesh.admission.genesis_file import GENESIS_FACT
from agent.mesh.admission.key_replacement import CLIENT_KEY_COMMENT
from agent.mesh.admission.node_access import COPY_FACT
from agent.mesh.admission.rekey import replace_shared_keys
from agent.migrations.journal_facts import NO_INVENTORY_FACT
from agent.node.access_import import UNNAMED_FACT
from agent.operations.data_loss import HOLDINGS_FACT
from agent.operations.restore import SPEC
from agent.patches import package_state
from agent.protocol.ops.operator_lines import parse_operators
from agent.storage import user_chains
from agent.system.files.folder_owner import is_agent_user
from agent.system.home import Home, make_identity, write_private
from agent.text.textfiles import decode_text
from discovery.errors import LocalError, QuarterdeckError
from discovery.wording import some_names
from tui.deploy.installer.mode_switch import unchanged_state

logger = logging.getLogger(__name__)

UNTRUSTED = "untrusted"
"""Folder in the home that keeps the rejected configuration and unknown files, for the admin to review."""
KEPT_STATE = frozenset(
    {
        *("identity_ed25519", "identity_ed25519.pub", "lock"),
        *("journal.db", "journal.db-wal", "chains.db", "chains.db-wal"),
        *("artifacts", "checks", "events.json", "hardware.json", "last_copies"),
        *("secrets", "deleted_secrets", "tags.json"),
    }
)
"""The entries of a node's folder that are kept. Others, such as `unconfirmed` and `jobs`, can hold commands."""
DISPOSABLE_STATE = ("run", "spawned.json", "looked.at", "console.log", ".packages")
"""The entries that `qd` itself creates in the state folder. They are deleted without a notice."""
HOST_READINGS = (
    HOST_STATE_FILE,
    f"{HOST_STATE_FILE}.recent",
    package_state.STATE_FILE,
    package_state.REFRESH_FILE,
)
"""The agent's caches beside its node's folder. They are deleted without a notice, and the root agent rebuilds them."""
MESH_FILES = ("mesh.key", "identity_ed25519", "identity_ed25519.pub", "seeds")
"""The files of a mesh that are kept. They give nothing that the agent's user didn't have."""
KEY_LISTS = ("authorized_operators", "authorized_meshes")
CLIENT_CACHES = ("hosts.json", "known_agents", "access.json")
"""Files that `qd` or the agent writes by itself, so that a change isn't worth a notice."""
INHERITANCE_FACTS = (START_MS, NO_INVENTORY_FACT, UNNAMED_FACT, COPY_FACT)
"""The values that can make an agent inherit members. It inherits its inventory only if it has started before."""
UNSIGNED_FACTS = (SPEC, GENESIS_FACT, HOLDINGS_FACT, "invitations", *INHERITANCE_FACTS)
"""Values in the journal that an agent of this or the previous release acts on without checking a signature."""
KEPT_CHAIN_KEYS = ("schema", "mesh", f"note {user_chains.STATE_KEY}")
"""The other keys in chains.db hold checkpoints of the admin chain, and say which signatures need no second check."""


class TrustedAccess(msgspec.Struct, frozen=True):
    """The mesh's admins and access records according to the operator's machine."""

    genesis: str = ""
    admins: list[str] = []
    """Fingerprints of the keys that are or were admins."""
    records: list[AccessRecord] = []


def reclaim_home(root: Path, copy: Path, mesh: str, node: str, trusted: TrustedAccess) -> list[str]:
    """Makes a read-only agent's data folder `root` safe for a root agent, and returns notices. `copy` has root's backup."""
    home = Home.open(root)
    saved = Home.open(copy)
    _take_folder(root.resolve())
    access = _verified_access(home, saved, mesh, trusted)

    node_folder = home.node_dir(mesh, node)
    parents = {root, home.state, node_folder.parent}
    kept = {home.config, root / UNTRUSTED, *(folder / "lost+found" for folder in parents)}
    disposable = {home.run, *(home.state / name for name in DISPOSABLE_STATE)}
    disposable.update(node_folder.parent / name for name in HOST_READINGS)
    entries = {path for folder in parents if folder.is_dir() for path in folder.iterdir()}
    notices = _set_aside(entries - parents - kept - disposable - {node_folder}, root)
    kept |= {node_folder / name for name in KEPT_STATE}
    kept.update(node_folder.glob("daemons/*/log*"))
    _keep_only(root, kept | unchanged_state(home.state, copy))
    _filter_table(
        node_folder / "journal.db", journal_tables.TABLES, "facts", lambda key: key not in UNSIGNED_FACTS
    )
    _filter_table(node_folder / "chains.db", feed_tables.TABLES, "meta", lambda key: key in KEPT_CHAIN_KEYS)

    write_private(saved.mesh_genesis_file(mesh), access.genesis.encode())
    AccessFile(saved, mesh).replace(access)
    rejected = _restore_config(home, saved, mesh, root / UNTRUSTED)
    notices += _replace_own_keys(home)
    if rejected:
        notices.append(
            f"ignored the changes to {some_names(rejected)}, because the read-only agent could have made them; "
            f"review them in {root / UNTRUSTED}"
        )
    return notices


def _take_folder(folder: Path) -> None:
    """Makes a folder and its content private to this process's user. Deletes links and special files.

    Each folder changes owner before it is listed, so its former owner can't swap an entry after the check.
    """
    os.chown(folder, os.geteuid(), os.getegid())
    folder.chmod(0o700)
    for path in list(folder.iterdir()):
        info = path.lstat()
        if stat.S_ISDIR(info.st_mode):
            _take_folder(path)
        elif stat.S_ISREG(info.st_mode) and info.st_nlink == 1:
            path.chmod(0o600)
            os.chown(path, os.geteuid(), os.getegid())
        elif stat.S_ISREG(info.st_mode) and is_agent_user(info.st_uid):
            _replace_with_copy(path)
        else:
            logger.debug("deleting a link or a special file")
            path.unlink()


def _replace_with_copy(path: Path) -> None:
    """Replaces a file with a copy of itself, to break hard links such as those of a backup made with `cp -al`."""
    descriptor, name = tempfile.mkstemp(dir=path.parent)
    with os.fdopen(descriptor, "wb") as copy:
        shutil.copyfile(path, name)
        os.fsync(copy)
    Path(name).replace(path)


def _set_aside(paths: set[Path], root: Path) -> list[str]:
    """Moves `paths`, which may hold the admin's data, to the folder UNTRUSTED for review. Returns a notice if any moved."""
    if not paths:
        return []
    (root / UNTRUSTED).mkdir(mode=0o700, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="files-", dir=root / UNTRUSTED))
    names = sorted(str(path.relative_to(root)) for path in paths)
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        _move(root / name, folder / name)
    return [f"moved {some_names(names)} to {folder}, because the read-only agent could have changed them"]


def _move(source: Path, target: Path) -> None:
    """Moves a path, even to another file system. Raises OSError for a mount point."""
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV or source.is_mount():
            raise
        shutil.move(source, target)


def _keep_only(folder: Path, kept: set[Path]) -> None:
    """Deletes everything below `folder`, except for the paths in `kept` and their parent folders."""
    for path in set(folder.iterdir()) - kept:
        kept_inside = {each for each in kept if each.is_relative_to(path)}
        if kept_inside and path.is_dir():
            _keep_only(path, kept_inside)
        else:
            _delete(path)


def _delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _filter_table(file: Path, schema: str, table: str, keeps: Callable[[str], bool]) -> None:
    """Recreates a key-value table with only the keys that `keeps` accepts. Drops triggers, which could add rows back."""
    if not file.exists():
        return
    with contextlib.closing(sqlite3.connect(file)) as db, db:
        db.execute("BEGIN")
        triggers = db.execute("SELECT name FROM sqlite_master WHERE lower(type) NOT IN ('table', 'index')")
        for (name,) in triggers.fetchall():
            quoted = str(name).replace('"', '""')
            db.execute(f'DROP TRIGGER "{quoted}"')
        rows = db.execute(f"SELECT key, value FROM {table} WHERE typeof(key) = 'text'").fetchall()
        db.execute(f"DROP TABLE {table}")
        for statement in schema.split(";"):
            db.execute(statement)
        db.executemany(f"INSERT INTO {table} VALUES (?, ?)", [row for row in rows if keeps(row[0])])


def _verified_access(home: Home, saved: Home, mesh: str, trusted: TrustedAccess) -> AccessSet:
    """Rebuilds the access records from their signatures, ignoring the unsigned members that the read-only agent listed.

    The agent's records are merged last, so that it can't add one signed by a revoked key. Raises LocalError if the result
    would lack one of the operator's revocations or removals.
    """
    genesis = _trusted_genesis(home, saved, mesh, trusted)
    empty = AccessSet(mesh, genesis)
    saved_set = parse_access(_content(saved.mesh_access_file(mesh)), mesh, genesis) or empty
    agents_set = parse_access(_content(home.mesh_access_file(mesh)), mesh, genesis) or empty
    roots_set = empty.merged(entry.record for entry in saved_set.entries).access
    access = handed_over(
        roots_set.with_inherited(saved_set.inherited), empty.merged(trusted.records).access, ()
    )
    is_complete = all(record.id in access.ids or not _is_removal(record, mesh) for record in trusted.records)
    if not initial_state(genesis).roster or not is_complete:
        raise LocalError(
            f"the first operators of {mesh} can't be verified; copy meshes/{mesh}/genesis_operators from a root host "
            "to your configuration folder, and deploy again"
        )
    return access.merged(entry.record for entry in agents_set.entries).access


def _is_removal(record: AccessRecord, mesh: str) -> bool:
    return is_removal(read_entry(record, mesh, checked=True))


def _trusted_genesis(home: Home, saved: Home, mesh: str, trusted: TrustedAccess) -> str:
    """Returns the mesh's initial operators according to root's backup and the operator, plus admins added on the host.

    Recovering from a lost admin key adds a line to the host's file, and later revocations depend on that line.
    """
    current = _content(home.mesh_genesis_file(mesh)).decode(errors="replace")
    if current and current == trusted.genesis:
        return current
    added = [line.raw for line in parse_operators(current)[0] if line.key.fingerprint in trusted.admins]
    saved_text = decode_text(_content(saved.mesh_genesis_file(mesh)))
    return with_first_operators(saved_text, [*trusted.genesis.splitlines(), *added])


def _restore_config(home: Home, saved: Home, mesh: str, untrusted: Path) -> list[str]:
    """Restores the configuration from root's backup. Keeps the differing files in `untrusted`, and returns their names."""
    kept = {home.backbone_key_file, *(home.mesh_dir(mesh) / name for name in MESH_FILES)}
    for name in KEY_LISTS:
        _drop_removed_lines(saved.config / name, home.config / name)
    names = {*_file_names(home.config), *_file_names(saved.config)}
    rejected = []
    # Reversed, so that a folder's files are handled before a file takes the folder's place.
    for name in sorted(names, reverse=True):
        path = home.config / name
        if path in kept:
            continue
        is_changed = path.is_file() and _content(path) != _content(saved.config / name)
        if is_changed and path.name not in CLIENT_CACHES:
            write_private(untrusted / name, _content(path))
            rejected.append(name)
        _restore_file(saved.config / name, path)
    return sorted(rejected)


def _file_names(folder: Path) -> list[str]:
    files = (path for path in folder.rglob("*") if path.is_symlink() or path.is_file())
    return [str(path.relative_to(folder)) for path in files]


def _restore_file(saved: Path, path: Path) -> None:
    if saved.is_symlink():  # The admin made this link, before the host became read-only.
        _delete(path)
        path.symlink_to(saved.readlink())
    elif saved.is_file():
        write_private(path, saved.read_bytes())
    else:
        _delete(path)


def _drop_removed_lines(saved: Path, current: Path) -> None:
    """Removes the lines that are no longer in `current` from a saved list of keys, so that no key regains access."""
    if saved.is_symlink() or not saved.is_file():
        return
    remaining = set(_content(current).splitlines())
    lines = saved.read_bytes().splitlines(keepends=True)
    write_private(saved, b"".join(line for line in lines if line.rstrip(b"\r\n") in remaining))


def _content(path: Path) -> bytes:
    return path.read_bytes() if path.is_file() else b""


def _replace_own_keys(home: Home) -> list[str]:
    """Replaces the host's own keys, which the agent's user could read. Returns a notice if a key has to stay."""
    replaced = replace_shared_keys(home)
    for backup in replaced.backups:
        backup.unlink()
    make_identity(home.client_key_file, CLIENT_KEY_COMMENT)
    if replaced.kept is None:
        return []
    return [
        "the read-only agent could read this host's operator key, which has a role in the mesh; to end that, run "
        f"`qd operators revoke {replaced.kept}`"
    ]


def main(root: str, copy: str, mesh: str, node: str) -> None:
    try:
        trusted = msgspec.json.decode(sys.stdin.buffer.read() or b"{}", type=TrustedAccess)
        notices = reclaim_home(Path(root), Path(copy), mesh, node, trusted)
    except QuarterdeckError as error:
        sys.exit(str(error))
    except (OSError, sqlite3.Error) as error:
        sys.exit(f"{root}: {error}; repair that, or run `qd undeploy` and deploy the host again")
    sys.stdout.write(json.dumps(notices))


if __name__ == "__main__":
    main(*sys.argv[1:])
