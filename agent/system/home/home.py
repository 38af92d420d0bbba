"""A user's Quarterdeck home (QD_HOME or the XDG directories): its paths, key files and running nodes.

Layout below a home directory::

    config/config.toml  config/authorized_operators
    config/operator_ed25519(.pub)  config/client_ed25519(.pub)  config/backbone.key
    config/meshes/<mesh>/mesh.key            32 bytes, base64; several after a rotation (`agent.mesh.admission.keyring`)
    config/meshes/<mesh>/identity_ed25519    the mesh's own key
    config/meshes/<mesh>/seeds               one HOST:PORT per line, to find members at
    config/meshes/<mesh>/genesis_operators   the first roster of the mesh
    state/<mesh>/<node>/identity_ed25519, journal.db, agent.log, lock
    run/<mesh>.<name>.json                   (XDG: in the state directory, and in the runtime directory of the login)
"""

import base64
import binascii
import contextlib
import logging
import os
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

import msgspec
lazy import psutil

from agent.system.files.file_access import move_into_place, resolve_guarded
from agent.system.files.small_files import make_folder, sync_folder, write_file
from agent.system.processes.process_id import TICKS_PER_S, boot_id, stat_of
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from discovery.identity import Identity, openssh_line

logger = logging.getLogger(__name__)

KEY_BYTES = 32
RUN_FILE_MAX_BYTES = 16 * 1024

START_SLACK_S = 1.5
"""Maximum difference between two readings of the start time of one process."""


def _xdg_folder(variable: str, default: str) -> Path:
    # Path.expanduser would raise an error for a user without a home.
    return Path(os.environ.get(variable, "").strip() or os.path.expanduser(default), "quarterdeck")  # noqa: PTH111


class Home(msgspec.Struct, frozen=True):
    """A user's configuration, state and runtime directories. `Home.open(None)` uses QD_HOME, or else XDG."""

    config: Path
    state: Path
    run: Path
    root: Path | None
    """The parent directory that QD_HOME or --home specifies. None if the XDG directories are used."""

    @classmethod
    def open(cls, path: str | os.PathLike[str] | None = None) -> Home:
        root = path or os.environ.get("QD_HOME")
        if root:
            base = Path(root).expanduser().absolute()
            return cls(base / "config", base / "state", base / "run", base)
        config = _xdg_folder("XDG_CONFIG_HOME", "~/.config")
        state = _xdg_folder("XDG_STATE_HOME", "~/.local/state")
        runtime_dir = os.environ.get("XDG_RUNTIME_DIR")
        if runtime_dir and os.access(runtime_dir, os.F_OK) and not os.access(runtime_dir, os.X_OK):
            runtime_dir = None  # belongs to another user, because `su` keeps the variable
        run = Path(runtime_dir, "quarterdeck") if runtime_dir else state / "run"
        return cls(config, state, run, None)

    @property
    def run_dirs(self) -> tuple[Path, ...]:
        """The directories in which running nodes register their run files, the most reliable first.

        XDG_RUNTIME_DIR is deleted at the last logout, and is unset under cron, su and sudo. But it stays writable when
        the state folder's disk is full or read-only.
        """
        if self.root is not None:
            return (self.run,)
        runtime_dir = Path(f"/run/user/{os.getuid()}/quarterdeck")
        return tuple(dict.fromkeys((self.state / "run", self.run, runtime_dir)))

    @property
    def operators_file(self) -> Path:
        return self.config / "authorized_operators"

    @property
    def operator_key_file(self) -> Path:
        return self.config / "operator_ed25519"

    @property
    def client_key_file(self) -> Path:
        return self.config / "client_ed25519"

    @property
    def backbone_key_file(self) -> Path:
        return self.config / "backbone.key"

    def mesh_dir(self, mesh: str) -> Path:
        return self.config / "meshes" / mesh

    def mesh_key_file(self, mesh: str) -> Path:
        return self.mesh_dir(mesh) / "mesh.key"

    def mesh_identity_file(self, mesh: str) -> Path:
        return self.mesh_dir(mesh) / "identity_ed25519"

    def mesh_genesis_file(self, mesh: str) -> Path:
        return self.mesh_dir(mesh) / "genesis_operators"

    def mesh_access_file(self, mesh: str) -> Path:
        return self.mesh_dir(mesh) / "access.json"

    def joined_key_file(self, mesh: str) -> Path:
        """Returns the path of the node key that `qd join` registered with the mesh, for the next agent to use."""
        return self.mesh_dir(mesh) / "joined_ed25519"

    def mesh_seeds_file(self, mesh: str) -> Path:
        return self.mesh_dir(mesh) / "seeds"

    def meshes(self) -> list[str]:
        """Returns the sorted names of the meshes whose keys are stored in this configuration folder."""
        base = self.config / "meshes"
        return sorted(key_file.parent.name for key_file in base.glob("*/mesh.key")) if base.is_dir() else []

    def node_dir(self, mesh: str, node: str) -> Path:
        """Returns a node's state folder. `node` is the value of --name, or the kind of an unnamed node."""
        return self.state / mesh / node

    def run_file(self, mesh: str, name: str) -> Path:
        return self.run / f"{mesh}.{name}.json"

    def run_files(self, mesh: str, name: str) -> tuple[Path, ...]:
        """Returns the paths of a node's run file, through which clients find it: one in `run_dirs[0]`, one in `run`."""
        path = self.run_file(mesh, name)
        return tuple(dict.fromkeys((self.run_dirs[0] / path.name, path)))

    def run_mtimes(self) -> tuple[int, ...]:
        """Returns a value that changes whenever a run file may have been added or deleted."""
        mtimes = []
        for run_dir in self.run_dirs:
            with contextlib.suppress(OSError):
                mtimes.append(run_dir.stat().st_mtime_ns)
        return tuple(mtimes)

    def running(self) -> list[RunEntry]:
        """Returns this home's running nodes, gateways first and then by name. Each is verified by pid and start time."""
        by_file_name = {path.name: entry for path, entry in self.run_entries() if entry.alive()}
        return sorted(by_file_name.values(), key=lambda entry: (entry.kind != "gateway", entry.name))

    def run_entries(self, mesh: str | None = None) -> Iterator[tuple[Path, RunEntry]]:
        """Yields (path, entry) for the run files of one mesh or of all meshes, including those of exited processes."""
        pattern = "*.json" if mesh is None else f"{mesh}.*.json"
        for run_dir in reversed(self.run_dirs):
            for path in sorted(run_dir.glob(pattern)):
                entry = RunEntry.read(path)
                if entry is not None and (run_dir == self.run_dirs[0] or self._has_node(entry)):
                    yield path, entry

    def _has_node(self, entry: RunEntry) -> bool:
        """Returns True if the node that `entry` describes has its key in this Quarterdeck home's state folder.

        The entry may belong to another home, because several homes can register their nodes in one XDG_RUNTIME_DIR.
        """
        with log_and_ignore(logger, "matching a run file to a node", OSError, ValueError):
            line = openssh_line(base64.b64decode(entry.pub))
            public_key_files = (self.state / entry.mesh).glob("*/identity_ed25519.pub")
            return any(
                path.read_text(encoding="utf-8", errors="replace").startswith(line)
                for path in public_key_files
            )
        return False


class Boot(msgspec.Struct, frozen=True):
    """The system boot during which a process started.

    `at` is the boot time in Unix seconds, according to the wall clock when the process started.
    """

    id: str
    at: float

    @classmethod
    def of(cls, pid: int, start: float) -> Boot | None:
        """Returns the Boot for a process that started at the Unix time `start`, or None if the process is gone."""
        process_stat = stat_of(pid)
        return None if process_stat is None else cls(boot_id(), start - process_stat.start / TICKS_PER_S)


class RunEntry(msgspec.Struct, frozen=True):
    """The content of a run file, `run/<mesh>.<name>.json`, through which local clients find a running node."""

    pid: int
    start: float
    """Start time of the process, in Unix seconds."""
    id: str
    pub: str
    """The node's 32-byte public key in base64, which is also its SSH host key."""
    name: str
    mesh: str
    kind: str
    addr: str
    """HOST:PORT for local clients."""
    build: str = ""
    boot: Boot | None = None
    """The system boot during which the process started. None if that is unknown."""
    ends_with_console: bool = False
    """True if a console started this node, which then exits when the console closes."""

    def __post_init__(self) -> None:
        host, port = self.host_port
        if self.pid < 1 or not host or not 0 < port < 65536:
            raise ValueError("a process id and HOST:PORT expected")

    @classmethod
    def read(cls, path: Path) -> RunEntry | None:
        """Reads a run file; returns None if it is unusable. Never blocks, whatever kind of file it is."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            with os.fdopen(fd, "rb") as file:
                if not stat.S_ISREG(os.fstat(fd).st_mode):
                    return None
                return msgspec.json.decode(file.read(RUN_FILE_MAX_BYTES), type=cls)
        except OSError, msgspec.MsgspecError:
            return None

    def alive(self) -> bool:
        """Returns True if the node's process is still running. A zombie or a reused pid doesn't count."""
        return is_process_running(self.pid, self.start, self.boot)

    @property
    def host_port(self) -> tuple[str, int]:
        host, _, port = self.addr.rpartition(":")
        return host.strip("[]"), int(port)


def is_process_running(pid: int, start: float, boot: Boot | None = None) -> bool:
    """Returns True if the process with this pid and start time (Unix seconds) exists and is not a zombie.

    With `boot`, the result is correct even if the wall clock has been changed since the start.
    """
    if boot is not None:
        stat_now = stat_of(pid) if boot.id == boot_id() else None
        if stat_now is None or stat_now.state == "Z":
            return False
        return abs(start - boot.at - stat_now.start / TICKS_PER_S) < START_SLACK_S

    try:
        process = psutil.Process(pid)
        return bool(
            abs(process.create_time() - start) < START_SLACK_S and process.status() != psutil.STATUS_ZOMBIE
        )
    except psutil.Error:
        return False


def write_editable_file(path: Path, data: bytes) -> None:
    """Atomically replaces a file that users also edit by hand.

    A trusted symlink is followed, and the mode, owner and ACL are preserved. A new file gets mode 0600.
    """
    make_folder(path.parent)
    target, _ = resolve_guarded(path)
    new_file = target.with_name(f"{target.name}.new")
    # A new file stays its creator's, because an agent rejects an `authorized_operators` of another user.
    write_file(new_file, data, durable=True)
    move_into_place(new_file, target)
    sync_folder(target.parent)


def write_private(path: Path, data: bytes) -> None:
    """Writes a file with mode 0600, atomically and durably. When root writes in a user's folder, that user owns the file."""
    make_folder(path.parent)
    write_file(path, data, durable=True, shared=True)


def read_private(path: Path, description: str) -> bytes:
    """Reads a secret file. Raises LocalError if it is missing, unreadable, or accessible to other users."""
    try:
        mode = path.stat().st_mode
        data = path.read_bytes()
    except FileNotFoundError as error:
        raise LocalError(f"{description} {path}: missing; create it with `qd init`") from error
    except OSError as error:
        raise LocalError(f"{description} {path}: {error.strerror}; check its owner") from error
    if stat.S_IMODE(mode) & 0o077:
        raise LocalError(
            f"{description} {path}: other users can read it (mode {stat.S_IMODE(mode):04o}); "
            f"run `chmod 600 {shlex.quote(str(path))}`"
        )
    return data


def read_identity(
    path: Path, description: str, advice: str = "restore it from a backup or remove it"
) -> Identity:
    """Reads an ed25519 private key with `read_private`. If the key is damaged, the LocalError ends with `advice`."""
    data = read_private(path, description)
    if not data.strip():
        raise LocalError(f"{description} {path}: empty, perhaps after a crash of the host; {advice}")
    try:
        return Identity.from_openssh(data)
    except LocalError as error:
        if str(path) in str(error):
            raise
        raise LocalError(f"{description} {path}: {error}; {advice}") from error


def make_identity(path: Path, comment: str) -> Identity:
    """Creates a key file (0600) and its `.pub`, or reads the existing one."""
    if path.exists():
        return read_identity(path, "key")
    identity = Identity.generate()
    try:
        make_folder(path.parent)
        path.with_name(path.name + ".pub").write_text(identity.pub_openssh(comment) + "\n")
        write_private(path, identity.to_openssh())
    except OSError as error:
        raise LocalError(f"key {path}: {error.strerror}; it needs a writable disk with free space") from error
    return identity


def read_secret(path: Path, description: str) -> bytes:
    """Reads a 32-byte secret in base64."""
    try:
        key = base64.b64decode(read_private(path, description).strip(), validate=True)
    except (binascii.Error, ValueError) as error:
        raise LocalError(f"{description} {path}: not base64; restore it from a backup") from error
    if len(key) != KEY_BYTES:
        raise LocalError(
            f"{description} {path}: holds {len(key)} bytes, not {KEY_BYTES}; restore it from a backup"
        )
    return key


def make_secret(path: Path) -> bytes:
    """Creates a file (0600) with a 32-byte secret, or reads the existing one."""
    if path.exists():
        return read_secret(path, "key")
    key = os.urandom(KEY_BYTES)
    write_private(path, base64.b64encode(key) + b"\n")
    return key
