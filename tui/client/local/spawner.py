"""Starts local nodes and waits until they respond, for `qd spawn` and the console.

A started node runs in a session of its own, so it outlives the process that started it. Starting a node grants no
permissions on that node.
"""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import logging
import subprocess
import threading
import time
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import TypedDict

import msgspec

from discovery.errors import LocalError, QuarterdeckError, Unreachable
lazy from agent.protocol.api.nodes import Hello
lazy from agent.system.home import Home, RunEntry
lazy from agent.system.home.hanging import Hanging, is_hanging, kill_and_restart
lazy from agent.system.home.last_options import LastOptions
lazy from agent.system.home.spawn import (
    NodeSlot,
    SpawnedNode,
    SpawnRegistry,
    free_slot,
    identity_of,
    last_log_line,
    node_folders,
    register,
    run_entry_of,
    shared_options,
    start_node,
)
lazy from agent.system.linux import require_linux
lazy from agent.views.fleet.node_row import NodeRow
lazy from discovery.identity import Identity, id_text
lazy from tui.client.client import Client
lazy from tui.client.dial.connect import BUSY_TIMEOUT_S, attach_entry

logger = logging.getLogger(__name__)

READY_TIMEOUT_S = 60.0
"""Timeout for a new node's first response. Long, for busy hosts; a node that can't start exits earlier."""
RESTART_TIMEOUT_S = 30.0
"""Timeout for a killed agent to respond again, including systemd's restart delay."""
POLL_INTERVAL_S = 0.02


class SpawnFailed(LocalError):
    """Raised when a started node exits before its first response. `status` is its exit status."""

    def __init__(self, status: int, sentence: str) -> None:
        super().__init__(sentence)
        self.status = status


class StartedNode(msgspec.Struct):
    """A node process that was started. `id` and `name` are empty for a console, which chooses them itself."""

    home: Home
    mesh: str
    kind: str
    process: subprocess.Popen[bytes]
    log: Path
    slot: NodeSlot
    identity: Identity | None
    id: str = ""
    name: str = ""
    workstation: bool = False

    @property
    def running(self) -> bool:
        return self.process.poll() is None


def slot_in_home(home: Home, mesh: str, kind: str, node_id: str) -> NodeSlot | None:
    """Returns the mesh, kind and state folder of the node with this id, or None if its state isn't in `home`."""
    for folder, node in node_folders(home, mesh):
        if id_text(node) == node_id:
            return NodeSlot(mesh, kind, folder, None if folder == kind else folder)
    return None


def start(
    home: Home,
    mesh: str,
    kind: str,
    name: str | None = None,
    tags: Sequence[tuple[str, str]] = (),
    slot: NodeSlot | None = None,
    *,
    workstation: bool = False,
    ends_with_caller: bool = False,
) -> StartedNode:
    """Starts the process of a new node, or of the existing node whose state folder `slot` identifies.

    Raises LocalError if this machine has no key for the mesh, if the kind or name is invalid, or if the node is
    already running.
    """
    require_linux("a new node")
    slot = slot or free_slot(home, mesh, kind, name)
    if mesh not in home.meshes():
        raise LocalError(f"mesh {mesh}: not known on this machine; {mesh_choices(home.meshes())}")
    for entry in home.running():
        if entry.mesh == mesh and entry.name == name:
            if is_hanging(entry):
                raise Hanging(home, entry)
            raise LocalError(f"{name} already runs in {mesh}; choose another --name")

    identity = None if slot.kind == "console" else identity_of(home, slot)  # a console chooses its own
    options = _start_options(home, mesh, slot, tags, workstation)
    workstation = "workstation" in options  # may also come from the node's last start

    args = [*slot.argv(), *chain.from_iterable(options.values())]
    log = slot.log_file(home)
    process = start_node(home, args, log, goodbye_pipe=ends_with_caller)
    logger.debug("mesh %s: started node %s as process %d", mesh, slot.node, process.pid)

    started = StartedNode(home, mesh, kind, process, log, slot, identity, workstation=workstation)
    if identity is not None:
        registered = register(home, slot, process.pid, identity, workstation=workstation)
        started.id = id_text(identity.id)
        started.name = registered.name
    return started


def _start_options(
    home: Home, mesh: str, slot: NodeSlot, tags: Sequence[tuple[str, str]], workstation: bool
) -> dict[str, list[str]]:
    """Returns a node's command-line arguments, by option name.

    An existing node keeps the options of its last start, unless `tags`, `workstation` or an environment variable
    overrides them.
    """
    inherited = LastOptions.read(home.node_dir(mesh, slot.node))
    is_new_node = inherited.kind is None
    # A new node listens like the other local nodes. A workstation listens on all addresses, because hosts join it.
    if is_new_node and not workstation:
        inherited = shared_options(home, mesh)
    options = inherited.not_in_environment()
    if tags:
        options["tag"] = [arg for key, value in tags for arg in ("--tag", f"{key}={value}")]
    if workstation:
        options["workstation"] = ["--workstation"]
    return options


class ReadyNode(TypedDict):
    """A local node that has finished starting."""

    name: str
    id: str
    mesh: str
    kind: str
    pid: int
    addr: str
    log: str


async def wait_until_ready(started: StartedNode, timeout_s: float = READY_TIMEOUT_S) -> ReadyNode:
    """Waits until a started node responds, or raises Unreachable after `timeout_s`.

    Raises SpawnFailed, with the last log line, if the node exits first.
    """
    process = started.process
    log = started.log
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while process.poll() is None:
                entry = run_entry_of(started.home, process.pid)
                if entry is not None:
                    with contextlib.suppress(QuarterdeckError):  # the node may not accept logins yet
                        client = await attach_entry(started.home, entry, timeout_s=BUSY_TIMEOUT_S)
                        await client.close()
                        return _register_ready(started, entry, client.hello)
                await asyncio.sleep(POLL_INTERVAL_S)
    if process.poll() is not None:
        reason = last_log_line(log) or f"exit {process.returncode}"
        raise SpawnFailed(process.returncode, f"the node stopped: {reason}; see {log}")
    raise Unreachable(
        f"process {process.pid} is running but did not respond within {timeout_s:g} s; see {log}"
    )


def _register_ready(started: StartedNode, entry: RunEntry, hello: Hello) -> ReadyNode:
    """Records the address of a node that has finished starting, and returns the node's description for the user."""
    pid = started.process.pid
    if started.identity is not None:
        register(
            started.home, started.slot, pid, started.identity, entry.addr, workstation=started.workstation
        )
    return {
        "name": hello["name"],
        "id": hello["id"],
        "mesh": started.mesh,
        "kind": started.kind,
        "pid": pid,
        "addr": entry.addr,
        "log": str(started.log),
    }


async def restart_hanging(
    home: Home, entry: RunEntry, timeout_s: float = RESTART_TIMEOUT_S, *, ends_with_caller: bool = False
) -> ReadyNode:
    """Kills and restarts a hung node, and waits until it responds.

    Raises SpawnFailed or Unreachable if the node doesn't come back, and passes on the errors of `kill_and_restart`.
    """
    slot = slot_in_home(home, entry.mesh, entry.kind, entry.id)
    if slot is None:
        raise LocalError(f"{entry.name}: its folder is gone; kill its process with `kill -9 {entry.pid}`")
    log = slot.log_file(home)
    registered = next((node for node in SpawnRegistry(home).entries() if node.id == entry.id), None)

    logger.debug("node %s: restarting its hung process %d", entry.name, entry.pid)
    # `process` is None if a service manager restarts the node.
    process = await asyncio.to_thread(kill_and_restart, entry, log, goodbye_pipe=ends_with_caller)
    if process is not None and ends_with_caller:
        threading.Thread(target=process.wait, daemon=True).start()  # keeps the pipe open, and reaps the node

    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if process is not None and process.poll() is not None:
            reason = last_log_line(log) or f"exit {process.returncode}"
            raise SpawnFailed(
                process.returncode, f"{entry.name}: killed, but failed to restart: {reason}; see {log}"
            )
        ready = await _probe_restarted(home, entry, registered, log)
        if ready is not None:
            return ready
        await asyncio.sleep(POLL_INTERVAL_S)
    raise Unreachable(f"{entry.name}: killed, but did not come back within {timeout_s:g} s; see {log}")


async def _probe_restarted(
    home: Home, old: RunEntry, registered: SpawnedNode | None, log: Path
) -> ReadyNode | None:
    """Returns the description of a restarted node, or None if its new process doesn't accept logins yet.

    On success, also updates `registered`, the node's entry in the spawn registry.
    """
    for new in home.running():
        if new.id != old.id or new.pid == old.pid:
            continue
        with contextlib.suppress(QuarterdeckError):  # the node may not accept logins yet
            client = await attach_entry(home, new)
            await client.close()
            if registered is not None:
                updated = msgspec.structs.replace(
                    registered, pid=new.pid, start=new.start, boot=new.boot, addr=new.addr
                )
                SpawnRegistry(home).add(updated)
            return ReadyNode(
                name=new.name,
                id=new.id,
                mesh=new.mesh,
                kind=new.kind,
                pid=new.pid,
                addr=new.addr,
                log=str(log),
            )
    return None


def mesh_choices(meshes: list[str]) -> str:
    """Returns a sentence that names the meshes in which a node can be started."""
    if not meshes:
        return "there is none on this machine; create one with `qd init --mesh NAME`"
    return f"specify one with --mesh; this machine has {', '.join(meshes)}"


class Spawner(msgspec.Struct):
    """Starts and restarts local nodes for the console. With `ends_with_caller`, they exit when the console does."""

    home: Home
    ends_with_caller: bool = False

    def meshes(self) -> list[str]:
        """Returns the meshes that this machine has keys for."""
        return self.home.meshes()

    def is_remote(self, client: Client) -> bool:
        """Returns True if the client is connected to a remote agent, whereas this spawner starts only local nodes."""
        if getattr(client, "entry", True) is not None:
            return False
        return not any(entry.id == getattr(client, "id", "") for entry in self.home.running())

    def running(self, row: NodeRow) -> RunEntry | None:
        """Returns the details of a node's local process, even if the mesh considers the node dead. None if it has none."""
        return next((entry for entry in self.home.running() if entry.id == row.id), None)

    async def restart(self, entry: RunEntry) -> ReadyNode:
        """Kills and restarts a hung node. Raises LocalError if the node still responds."""
        if not await asyncio.to_thread(is_hanging, entry):
            raise LocalError(
                f"{entry.name}: process {entry.pid} still responds; try again when it has exited"
            )
        return await restart_hanging(self.home, entry, ends_with_caller=self.ends_with_caller)

    def slot(self, row: NodeRow) -> NodeSlot | None:
        """Returns the mesh, kind and state folder needed to restart a dead local node, or None if the node isn't local."""
        return slot_in_home(self.home, row.mesh, row.kind, row.id)

    async def start(
        self, mesh: str, kind: str, tags: Sequence[tuple[str, str]] = (), slot: NodeSlot | None = None
    ) -> StartedNode:
        """Starts a local node, and reaps its process when it exits."""
        started = await asyncio.to_thread(
            start, self.home, mesh, kind, None, tags, slot, ends_with_caller=self.ends_with_caller
        )
        threading.Thread(target=started.process.wait, daemon=True).start()
        return started

    async def wait_until_ready(self, started: StartedNode) -> ReadyNode:
        return await wait_until_ready(started)
