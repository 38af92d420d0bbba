"""Starts local nodes, and records them in a registry.

The registry only covers the time between a node's start and the first gossip about it. It doesn't determine whether a
node is alive: an entry is ignored once its process has exited.
"""

import logging
import os
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

import msgspec
lazy import psutil

import agent
from agent.system.home import Boot, Home, RunEntry, is_process_running, make_identity, write_private
from agent.system.home.last_options import LastOptions
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from discovery.identity import (
    Identity,
    check_kind,
    check_mesh,
    check_node_name,
    default_name,
    id_text,
    node_id,
    openssh_pub,
)
from discovery.text import clean

logger = logging.getLogger(__name__)

LOG_TAIL_BYTES = 8192
NAME_SUFFIX_CHARS = 6
"""Length of the part of a default node name that is derived from the node's id."""
LOG_ROTATE_BYTES = 5_000_000
SHARED_OPTIONS = (
    "bind",
    "no_mdns",
    "join",
    "backbone",
    "nats_credentials",
    "profile",
    "suspicion_ms",
    "machine",
)
"""Network options that a new node inherits from the other local nodes, so that a demo mesh stays isolated."""


class SpawnedNode(msgspec.Struct, frozen=True):
    """The registry entry of a locally started node. `id` and `addr` are empty until they are known."""

    name: str
    mesh: str
    kind: str
    pid: int
    start: float
    """Start time of the process, in Unix seconds."""
    id: str = ""
    addr: str = ""
    log: str = ""
    boot: Boot | None = None
    """The system boot during which the process started, or None if that is unknown."""
    workstation: bool | None = None
    """True if the node was started with --workstation, or None if that is unknown."""

    def alive(self) -> bool:
        """Returns True if the node's process is still running. A reused pid doesn't count."""
        return is_process_running(self.pid, self.start, self.boot)


class SpawnRegistry:
    """The list of locally started nodes in `state/spawned.json`. It is advisory, so a bad file counts as empty."""

    def __init__(self, home: Home) -> None:
        self.path = home.state / "spawned.json"

    def entries(self) -> list[SpawnedNode]:
        """Returns the entries whose process is still running, sorted by name."""
        running = [entry for entry in self._read().values() if entry.alive()]
        return sorted(running, key=lambda entry: entry.name)

    def add(self, entry: SpawnedNode) -> None:
        """Adds an entry, and deletes those whose process is gone."""
        running = {key: node for key, node in self._read().items() if node.alive()}
        running[f"{entry.mesh}/{entry.name}"] = entry
        write_private(self.path, msgspec.json.format(msgspec.json.encode(running)) + b"\n")

    def _read(self) -> dict[str, SpawnedNode]:
        try:
            return msgspec.json.decode(self.path.read_bytes(), type=dict[str, SpawnedNode])
        except OSError, msgspec.MsgspecError:
            return {}


class NodeSlot(msgspec.Struct, frozen=True):
    """Identifies a node's state folder, and provides the `qd-agent` arguments that select that folder."""

    mesh: str
    kind: str
    node: str
    """Folder name: the `<node>` of `state/<mesh>/<node>/`."""
    name: str | None
    """The value for --name. None for an unnamed node, whose folder is named after its kind."""

    def argv(self) -> list[str]:
        args = ["--mesh", self.mesh, "--kind", self.kind]
        return args if self.name is None else [*args, "--name", self.name]

    def log_file(self, home: Home) -> Path:
        return home.node_dir(self.mesh, self.node) / "agent.log"


def numbered_slot(home: Home, mesh: str, kind: str) -> NodeSlot:
    """Creates the state folder for an additional node of `kind`. The folder is named after the node's default name.

    The default name is derived from the node's key, so the key is generated first, in a staging folder.
    """
    staging = home.state / mesh / f".new-{kind}-{os.getpid()}-{os.urandom(4).hex()}"
    staging.mkdir(parents=True, mode=0o700)
    try:
        identity = make_identity(staging / "identity_ed25519", f"{mesh} {kind}")
        name = default_name(mesh, kind, identity.id)
        staging.rename(home.node_dir(mesh, name))
    except BaseException:
        with log_and_ignore(logger, "removing the staging folder", OSError):
            shutil.rmtree(staging)
        raise
    return NodeSlot(mesh, kind, name, name)


def free_slot(home: Home, mesh: str, kind: str, name: str | None = None) -> NodeSlot:
    """Chooses the state folder for a node that is about to start.

    A named node uses the folder `name`. An unnamed node uses the folder `kind`, or a new folder if that is in use.
    """
    check_mesh(mesh)
    check_kind(kind)
    if name is not None:
        return NodeSlot(mesh, kind, check_node_name(name), name)
    if kind != "console":
        is_kind_running = any(entry.mesh == mesh and entry.kind == kind for entry in home.running())
        if is_kind_running and (home.node_dir(mesh, kind) / "identity_ed25519.pub").exists():
            return numbered_slot(home, mesh, kind)
    return NodeSlot(mesh, kind, kind, None)


def node_folders(home: Home, mesh: str) -> Iterator[tuple[str, int]]:
    """Yields (folder name, node id) for each of this home's nodes in a mesh, sorted by folder name."""
    for file in sorted((home.state / mesh).glob("*/identity_ed25519.pub")):
        with log_and_ignore(logger, "reading a node's public key", OSError, ValueError):
            pub = openssh_pub(file.read_text())
            if pub is not None:
                yield file.parent.name, node_id(pub)


def named_slot(home: Home, mesh: str, name: str, kind: str | None, default_kind: str) -> NodeSlot:
    """Returns the state folder for the existing or new node called `name`.

    If `kind` is None, an existing node keeps its kind, and a new node gets `default_kind`. Raises LocalError if `name`
    is the generated name of an existing node of a different kind.
    """
    for folder, node in node_folders(home, mesh):
        if name == default_name(mesh, folder, node):
            if kind not in (None, folder):
                raise LocalError(f"{name} is a {folder}, not a {kind}; leave out --kind")
            return NodeSlot(mesh, folder, folder, None)
    kind = kind or LastOptions.read(home.node_dir(mesh, name)).kind
    if kind is None:  # no options are stored
        kind = next((entry.kind for _, entry in home.run_entries(mesh) if entry.name == name), default_kind)
    return NodeSlot(mesh, kind, check_node_name(name), name)


def shared_options(home: Home, mesh: str) -> LastOptions:
    """Returns the SHARED_OPTIONS on which all local nodes of a mesh agree, for a new node to inherit.

    For example, if all nodes listen only on loopback, so does the new node. Stopped nodes are considered only if none
    is running.
    """
    running = {entry.id for entry in home.running() if entry.mesh == mesh and entry.kind != "console"}
    options_per_node = []
    for folder, node in node_folders(home, mesh):
        if running and id_text(node) not in running:
            continue
        options = LastOptions.read(home.node_dir(mesh, folder))
        # The kind is None if no options are stored. `words` maps each option's name to its command-line arguments.
        if options.kind not in (None, "console"):
            options_per_node.append(options.words)
    if not options_per_node:
        return LastOptions()

    first, *others = options_per_node
    shared = {}
    for name in SHARED_OPTIONS:
        if name in first and all(other.get(name) == first[name] for other in others):
            shared[name] = first[name]
    return LastOptions(kind=None, words=shared)


def numbered_slots(home: Home, mesh: str, kind: str) -> list[NodeSlot]:
    """Returns the state folders of this machine's additional, automatically named nodes of `kind`, sorted.

    `numbered_slot` creates such folders. Reusing one restarts the same node.
    """
    base = home.state / mesh
    prefix = f"{mesh}.{kind}."
    if not base.is_dir():
        return []
    names = sorted(path.name for path in base.glob(f"{prefix}*") if (path / "identity_ed25519").exists())
    name_length = len(prefix) + NAME_SUFFIX_CHARS
    return [NodeSlot(mesh, kind, name, name) for name in names if len(name) == name_length]


def agent_environment(home: Home, base: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the environment for a child agent, which selects this home and this copy of the code."""
    env = dict(os.environ if base is None else base)
    if home.root is not None:
        env["QD_HOME"] = str(home.root)
    root = str(Path(agent.__file__).resolve().parent.parent)
    if root not in {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}:
        paths = env.get("PYTHONPATH", "").split(os.pathsep)
        if root not in paths:
            env["PYTHONPATH"] = os.pathsep.join([root, *filter(None, paths)])
    return env


def start_node(
    home: Home, args: Sequence[str], log: Path, *, goodbye_pipe: bool = False
) -> subprocess.Popen[bytes]:
    """Starts a node process in its own session, and appends its stderr to `log`.

    With `goodbye_pipe`, the node leaves the mesh when its stdin closes, so it exits even if the caller is killed.
    """
    extra = ["--stdin-goodbye"] if goodbye_pipe else []
    with open_log(log) as out:
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "agent.cli", *args, *extra],  # -P ignores the working directory
            stdin=subprocess.PIPE if goodbye_pipe else subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=out,
            env=agent_environment(home),
            start_new_session=True,
        )


def open_log(log: Path) -> IO[bytes]:
    """Opens a log file for appending. A file larger than LOG_ROTATE_BYTES is rotated first."""
    log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with log_and_ignore(logger, "rotating a node's log", OSError):
        if log.stat().st_size > LOG_ROTATE_BYTES:
            log.replace(log.with_name(log.name + ".1"))
    return log.open("ab")


def run_entry_of(home: Home, pid: int) -> RunEntry | None:
    """Returns the content of the run file of the node process `pid`, or None if the process hasn't written it yet."""
    return next((entry for entry in home.running() if entry.pid == pid), None)


def register(
    home: Home, slot: NodeSlot, pid: int, identity: Identity, addr: str = "", *, workstation: bool = False
) -> SpawnedNode:
    """Adds a started node to the list of locally started nodes, and returns its entry. `addr` is empty until known."""
    try:
        start = psutil.Process(pid).create_time()
    except psutil.Error:
        start = time.time()
    entry = SpawnedNode(
        name=slot.name or default_name(slot.mesh, slot.kind, identity.id),
        mesh=slot.mesh,
        kind=slot.kind,
        pid=pid,
        start=start,
        id=id_text(identity.id),
        addr=addr,
        log=str(slot.log_file(home)),
        boot=Boot.of(pid, start),
        workstation=workstation,
    )
    SpawnRegistry(home).add(entry)
    return entry


def identity_of(home: Home, slot: NodeSlot) -> Identity:
    """Returns a node's key, and generates it if missing, so that the node's name is known before it starts."""
    return make_identity(home.node_dir(slot.mesh, slot.node) / "identity_ed25519", f"{slot.mesh} {slot.kind}")


def last_log_line(log: Path, limit: int = 300) -> str:
    """Returns the last line of a node's log without control characters. It often says why the node exited."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
            lines = file.read().decode(errors="backslashreplace").splitlines()
    except OSError:
        return ""
    line = next((text.strip() for text in reversed(lines) if text.strip()), "")
    return clean(line)[:limit].removeprefix("qd: ")
