"""The real side of a history: configuration folders, keys, running nodes and the `qd` command."""

import asyncio
import contextlib
import getpass
import hashlib
import io
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from agent.system.files import disk_reserve
from agent.system.home import Home, make_identity, read_identity
from agent.system.network import addresses
from agent.system.processes import machine as agent_machine
from discovery.identity import Identity, id_text
from discovery.member import Addr, addr_text
from tests.sim.access.clock import START_S, SimulatedLoop, run_everything_on, seed_randomness
from tests.sim.access.model import Grant, Machine, Mesh, Node, Operator
from tests.sim.access.network import HERE, OFFICE, Network, Place
from tests.sim.access.node import RunningNode
from tests.virtual_clock import virtual_clock
from tui.cli.program import main

TIMEOUT_S = 180.0
POLL_INTERVAL_S = 0.25
CONSOLE_FLAGS = {"kind": "console", "stdin_goodbye": True}
"""The flags with which `qd console` starts its node."""


class IsolatedMachine(agent_machine.Machine):
    is_isolated = True
    is_simulated = True


class CommandResult(NamedTuple):
    status: int
    stdout: str
    stderr: str

    def json(self) -> Any:
        assert self.status == 0, f"qd exited with {self.status}: {self.stderr}"
        return json.loads(self.stdout)


def run_qd(*arguments: str, stdin: bytes = b"") -> CommandResult:
    return run_program(lambda: main(list(arguments)), stdin)


def run_program(program: Callable[[], object], stdin: bytes) -> CommandResult:
    """Calls a program's main function in this process, with its own standard streams."""
    stdout, stderr = io.StringIO(), io.StringIO()
    with (
        mock.patch.object(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin))),
        contextlib.redirect_stdout(stdout),
        contextlib.redirect_stderr(stderr),
    ):
        try:
            status = program()
        except SystemExit as error:
            status = error.code
    if isinstance(status, str):
        return CommandResult(1, stdout.getvalue(), stderr.getvalue() + status)
    return CommandResult(status if isinstance(status, int) else 0, stdout.getvalue(), stderr.getvalue())


class World:
    """Has the real counterpart of each machine, key and node of the model."""

    def __init__(self, folder: Path, loop: SimulatedLoop) -> None:
        self.folder = folder
        self.loop = loop
        self.network = Network(loop)
        self.operator_keys: dict[str, Identity] = {}
        self.client_keys: dict[bytes, Identity] = {}
        """Every client key so far, by its public key."""
        self.mesh_identities: dict[Mesh, Identity] = {}
        self.node_keys: dict[Node, Identity] = {}
        self.running: dict[Node, RunningNode] = {}
        self._addrs: dict[Node, Addr] = {}

    # --- folders and keys

    def home(self, machine: Machine) -> Home:
        """Returns a machine's folder, and makes that machine the current one."""
        HERE.set(Place(machine.name))
        return Home.open(self.folder / machine.name)

    def copy_home(self, original: Machine, copy: Machine) -> None:
        shutil.copytree(self.home(original).root, self.home(copy).root)

    def key_file(self, key: str) -> Path:
        return self.folder / "keys" / key

    def create_personal_key(self, key: str) -> None:
        self.operator_keys[key] = make_identity(self.key_file(key), key)

    def add_operator_key(self, key: str, path: Path) -> None:
        """Keeps a copy of a key, so that it can still be tried after its machine has replaced it."""
        shutil.copy(path, self.key_file(key))
        self.operator_keys[key] = read_identity(path, key)

    def read_keys_of(self, machine: Machine) -> None:
        """Gives the model's names to the keys that a machine has now."""
        home = self.home(machine)
        if machine.own_key not in self.operator_keys:
            self.add_operator_key(machine.own_key, home.operator_key_file)
        self.client_key(machine)
        for mesh in machine.meshes:
            self.mesh_identities.setdefault(
                mesh, read_identity(home.mesh_identity_file(mesh.name), "identity")
            )

    def client_key(self, machine: Machine) -> bytes:
        key = read_identity(self.home(machine).client_key_file, "client key")
        self.client_keys[key.pub] = key
        return key.pub

    def key_line(self, key: str, grant: Grant) -> str:
        options = [f'environment="QD_ROLE={grant.role}"']
        if grant.expires_h is not None:
            expiry = time.strftime("%Y%m%d%H%M%SZ", time.gmtime(START_S + grant.expires_h * 3600))
            options.append(f'expiry-time="{expiry}"')
        if grant.office_only:
            options.append(f'from="{OFFICE[0]}"')
        return f"{','.join(options)} {self.operator_keys[key].pub_openssh(key)}"

    # --- nodes

    def start(self, node: Node) -> None:
        addr = self._addrs.setdefault(node, (f"192.0.2.{len(self._addrs) + 1}", 7420))
        peers = tuple(self.address(other) for other in self.running if other.mesh is node.mesh)
        home = self.home(node.machine)
        flags = CONSOLE_FLAGS if node.is_console else {}
        running = RunningNode(
            self.network, home, addr, mesh=node.mesh.name, name=node.machine.name, join=peers, **flags
        )
        self.loop.run_until_complete(running.start())
        self.running[node] = running
        self.node_keys[node] = running.components.resources.context.identity

    def stop(self, node: Node) -> None:
        self.loop.run_until_complete(self.running.pop(node).stop())

    def stored_id(self, node: Node) -> str:
        """Returns the id of a node that may not have run yet."""
        folder = self.home(node.machine).node_dir(node.mesh.name, node.machine.name)
        return id_text(read_identity(folder / "identity_ed25519", "node key").id)

    def address(self, node: Node) -> str:
        return addr_text(self._addrs[node])

    # --- time

    def run_for(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def run_until(self, find_obstacle: Callable[[], str | None]) -> None:
        deadline_s = self.loop.time() + TIMEOUT_S
        while (obstacle := find_obstacle()) is not None:
            assert self.loop.time() < deadline_s, f"after {TIMEOUT_S:.0f} s, {obstacle}"
            self.run_for(POLL_INTERVAL_S)

    # --- commands

    def qd(self, machine: Machine, *arguments: str) -> CommandResult:
        """Runs `qd … --json` on a machine."""
        return run_qd(*arguments, "--json", "--home", str(self.home(machine).root))

    def qd_as(self, operator: Operator, via: Node, *arguments: str) -> CommandResult:
        """Runs `qd` with an operator's key, against one node."""
        options = ["--via", self.address(via), "--mesh", via.mesh.name]
        if operator.key != operator.machine.own_key:
            options += ["--operator-key", str(self.key_file(operator.key))]
        return self.qd(operator.machine, *arguments, *options)


@contextlib.contextmanager
def open_world(folder: Path, seed: int) -> Iterator[World]:
    """Replaces this process's clocks, network and machine until the block ends."""
    (folder / "keys").mkdir(parents=True, mode=0o700)
    with virtual_clock(START_S) as clock, pytest.MonkeyPatch.context() as patch, Place("unset").entered():
        loop = SimulatedLoop(clock)
        world = World(folder, loop)
        run_everything_on(patch, loop)
        seed_randomness(patch, seed)
        world.network.install(patch)
        patch.setenv("QD_DEBUG", "1")
        patch.setattr(subprocess.Popen, "__init__", lambda _, argv, **options: pytest.fail(f"started {argv}"))
        patch.setattr(agent_machine, "_current", IsolatedMachine())
        patch.setattr(time, "strftime", partial(_format_time, time.strftime))
        patch.setattr(getpass, "getuser", lambda: "root")
        patch.setattr(socket, "gethostname", lambda: HERE.get().hostname)
        patch.setattr(
            addresses, "host_fingerprint", lambda: hashlib.sha256(HERE.get().hostname.encode()).digest()[:8]
        )
        # Durability isn't tested here, and takes most of the time.
        patch.setattr(os, "fsync", lambda file: None)
        patch.setattr(disk_reserve, "PIECES", 0)
        try:
            yield world
        finally:
            for node in list(world.running):
                world.stop(node)
            loop.run_until_complete(_cancel_other_tasks())
            loop.close()


def _format_time(strftime: Callable[..., str], pattern: str, when: time.struct_time | None = None) -> str:
    """Defaults to the virtual time. The name of a new admin key has the time, and is part of a record's id."""
    return strftime(pattern, when or time.localtime(time.time()))


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
