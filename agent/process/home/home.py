"""Home of one user: QD_HOME (or the XDG directories) as typed paths, with the keys and the list of running nodes.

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

from __future__ import annotations

import base64
import binascii
import contextlib
import os
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

import msgspec

from agent.process.process_id import TICKS_A_S, boot_id, stat_of
from agent.process.system.file_access import move_into_place, resolve_guarded
from agent.process.system.small_files import sync_folder, write_file
from discovery.errors import LocalError
from discovery.identity import Identity, openssh_line

KEY_BYTES = 32
RUN_FILE_MAX_BYTES = 16 * 1024

START_SLACK_S = 1.5
"""Maximum difference between two readings of the start time of one process."""


class Home(msgspec.Struct, frozen=True):
    """The three directories of one user. `Home.open(None)` uses QD_HOME, or else XDG."""

    config: Path
    state: Path
    run: Path
    root: Path | None
    """The single directory of QD_HOME or --home; None for XDG."""

    @classmethod
    def open(cls, path: str | os.PathLike[str] | None = None) -> Home:
        root = path or os.environ.get("QD_HOME")
        if root:
            base = Path(root).expanduser().absolute()
            return cls(base / "config", base / "state", base / "run", base)
        import platformdirs

        dirs = platformdirs.PlatformDirs("quarterdeck", appauthor=False)
        state = Path(dirs.user_state_dir)
        of_login = os.environ.get("XDG_RUNTIME_DIR")
        if of_login and os.access(of_login, os.F_OK) and not os.access(of_login, os.X_OK):
            of_login = None  # of another user: `su` keeps the variable
        run = Path(of_login, "quarterdeck") if of_login else state / "run"
        return cls(Path(dirs.user_config_dir), state, run, None)

    @property
    def run_dirs(self) -> tuple[Path, ...]:
        """Directories that may have run files of this home, the most reliable first. The runtime directory of a login is
        deleted at the last logout, and is unknown to cron, su and sudo; version 0.1.0 writes only there."""
        if self.root is not None:
            return (self.run,)
        of_login = Path(f"/run/user/{os.getuid()}/quarterdeck")
        return tuple(dict.fromkeys((self.state / "run", self.run, of_login)))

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

    def mesh_seeds_file(self, mesh: str) -> Path:
        return self.mesh_dir(mesh) / "seeds"

    def meshes(self) -> list[str]:
        """Returns the meshes for which this home has a key, by name."""
        base = self.config / "meshes"
        return sorted(p.parent.name for p in base.glob("*/mesh.key")) if base.is_dir() else []

    def node_dir(self, mesh: str, node: str) -> Path:
        """Returns the folder of a node. `node` is its --name, or else its kind."""
        return self.state / mesh / node

    def run_file(self, mesh: str, name: str) -> Path:
        return self.run / f"{mesh}.{name}.json"

    def run_files(self, mesh: str, name: str) -> tuple[Path, ...]:
        """Returns the paths for the run file of a node, so that all processes of this user find it, and version 0.1.0."""
        own = self.run_file(mesh, name)
        return tuple(dict.fromkeys((self.run_dirs[0] / own.name, own)))

    def run_mtimes(self) -> tuple[int, ...]:
        """Returns a value that changes whenever a run file may have been added or deleted."""
        found = []
        for place in self.run_dirs:
            with contextlib.suppress(OSError):
                found.append(place.stat().st_mtime_ns)
        return tuple(found)

    def running(self) -> list[RunEntry]:
        """Returns the running nodes of this home, checked by pid and start time: gateways first, then by name."""
        found = {path.name: entry for path, entry in self.run_entries() if entry.alive()}
        return sorted(found.values(), key=lambda e: (e.kind != "gateway", e.name))

    def run_entries(self, mesh: str | None = None) -> Iterator[tuple[Path, RunEntry]]:
        """Yields the run files of one mesh or of all; their processes may have ended."""
        names = "*.json" if mesh is None else f"{mesh}.*.json"
        for place in reversed(self.run_dirs):
            for path in sorted(place.glob(names)):
                entry = RunEntry.read(path)
                if entry is not None and (place == self.run_dirs[0] or self._has_node(entry)):
                    yield path, entry

    def _has_node(self, entry: RunEntry) -> bool:
        """Returns True if the node's state is in this home: homes with other XDG directories may share a login's runtime
        directory."""
        with contextlib.suppress(OSError, ValueError):
            line = openssh_line(base64.b64decode(entry.pub))
            nodes = (self.state / entry.mesh).glob("*/identity_ed25519.pub")
            return any(path.read_text(encoding="utf-8", errors="replace").startswith(line) for path in nodes)
        return False


class Boot(msgspec.Struct, frozen=True):
    """Boot in which a process started, with the time of that boot in Unix seconds by the clock at that start."""

    id: str
    at: float

    @classmethod
    def of(cls, pid: int, start: float) -> Boot | None:
        """Returns the boot of a process that started at `start`; None if the process is gone."""
        found = stat_of(pid)
        return None if found is None else cls(boot_id(), start - found.start / TICKS_A_S)


class RunEntry(msgspec.Struct, frozen=True):
    """Run file `run/<mesh>.<name>.json` of a running node. `start`: the start of its process in Unix seconds."""

    pid: int
    start: float
    id: str
    pub: str
    """Node key of 32 bytes as base64; it is also the SSH host key."""
    name: str
    mesh: str
    kind: str
    addr: str
    """HOST:PORT for local clients."""
    build: str = ""
    boot: Boot | None = None
    """None in files of version 0.1.0."""
    ends_with_console: bool = False
    """True for the node that an open console runs."""

    def __post_init__(self) -> None:
        host, port = self.host_port
        if self.pid < 1 or not host or not 0 < port < 65536:
            raise ValueError("a process id and HOST:PORT expected")

    @classmethod
    def read(cls, path: Path) -> RunEntry | None:
        """Reads a run file; returns None if it is unusable. Never blocks, whatever kind of file it is."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            with os.fdopen(fd, "rb") as f:
                if not stat.S_ISREG(os.fstat(fd).st_mode):
                    return None
                return msgspec.json.decode(f.read(RUN_FILE_MAX_BYTES), type=cls)
        except (OSError, msgspec.MsgspecError):
            return None

    def alive(self) -> bool:
        """Returns True if exactly that process still runs; a zombie doesn't."""
        return still_runs(self.pid, self.start, self.boot)

    @property
    def host_port(self) -> tuple[str, int]:
        host, _, port = self.addr.rpartition(":")
        return host.strip("[]"), int(port)


def still_runs(pid: int, start: float, boot: Boot | None = None) -> bool:
    """Returns True if the process that started at `start` (Unix seconds) with this pid still runs; a zombie doesn't.

    With `boot`, the result is right even if the clock was set since."""
    if boot is not None:
        stat_now = stat_of(pid) if boot.id == boot_id() else None
        if stat_now is None or stat_now.state == "Z":
            return False
        return abs(start - boot.at - stat_now.start / TICKS_A_S) < START_SLACK_S
    import psutil  # late: an agent does without

    try:
        proc = psutil.Process(pid)
        return bool(abs(proc.create_time() - start) < START_SLACK_S and proc.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False


def write_edited(path: Path, data: bytes) -> None:
    """Writes a whole file that people edit, too. It stays a link, and keeps mode, owner and access control list; a new one
    has mode 0600."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    target, _ = resolve_guarded(path)
    new = target.with_name(f"{target.name}.new")
    write_private(new, data)
    move_into_place(new, target)
    sync_folder(target.parent)


def write_private(path: Path, data: bytes) -> None:
    """Writes a whole file of mode 0600: after a crash there is the old content or the new one. It keeps its owner when root
    writes it."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_file(path, data, durable=True, shared=True)


def read_private(path: Path, what: str) -> bytes:
    """Reads a secret file; raises LocalError if it is missing, unreadable, or readable for other users."""
    try:
        mode = path.stat().st_mode
        data = path.read_bytes()
    except FileNotFoundError as error:
        raise LocalError(f"{what} {path}: missing; create it with `qd init`") from error
    except OSError as error:
        raise LocalError(f"{what} {path}: {error.strerror}; check its owner") from error
    if stat.S_IMODE(mode) & 0o077:
        raise LocalError(
            f"{what} {path}: other users can read it (mode {stat.S_IMODE(mode):04o}); "
            f"run `chmod 600 {shlex.quote(str(path))}`"
        )
    return data


def read_identity(path: Path, what: str, cure: str = "restore it from a backup or remove it") -> Identity:
    """Reads an ed25519 key file, with the checks of `read_private`. `cure`: the advice for a damaged one."""
    data = read_private(path, what)
    if not data.strip():
        raise LocalError(f"{what} {path}: empty, perhaps after a crash of the host; {cure}")
    try:
        return Identity.from_openssh(data)
    except LocalError as error:
        if str(path) in str(error):
            raise
        raise LocalError(f"{what} {path}: {error}; {cure}") from error


def make_identity(path: Path, comment: str) -> Identity:
    """Creates a key file (0600) and its `.pub`, or reads the existing one."""
    if path.exists():
        return read_identity(path, "key")
    identity = Identity.generate()
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        path.with_name(path.name + ".pub").write_text(identity.pub_openssh(comment) + "\n")
        write_private(path, identity.to_openssh())
    except OSError as error:
        raise LocalError(f"key {path}: {error.strerror}; it needs a writable disk with free space") from error
    return identity


def read_secret(path: Path, what: str) -> bytes:
    """Reads a 32-byte secret in base64."""
    try:
        key = base64.b64decode(read_private(path, what).strip(), validate=True)
    except (binascii.Error, ValueError) as error:
        raise LocalError(f"{what} {path}: not base64; restore it from a backup") from error
    if len(key) != KEY_BYTES:
        raise LocalError(f"{what} {path}: holds {len(key)} bytes, not {KEY_BYTES}; restore it from a backup")
    return key


def make_secret(path: Path) -> bytes:
    """Creates a file (0600) with a 32-byte secret, or reads the existing one."""
    if path.exists():
        return read_secret(path, "key")
    key = os.urandom(KEY_BYTES)
    write_private(path, base64.b64encode(key) + b"\n")
    return key
