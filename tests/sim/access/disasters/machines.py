"""Laptops, and hosts on which the real `qd deploy` installs real agents. Only ssh and systemd are simulated."""

import contextlib
import dataclasses
import json
import runpy
import shutil
import subprocess
import sys
import warnings
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from agent.chain.admin.access_set import AccessSet
from agent.mesh.admission.access_file import AccessFile
from agent.system.home import Home, read_identity
from discovery.errors import LocalError, Refused
from discovery.identity import Identity, id_text
from discovery.member import Addr, addr_text
from tests.sim.access.network import HERE, OFFICE, Place, public_line
from tests.sim.access.node import RunningNode
from tests.sim.access.world import CommandResult, World, run_program, run_qd
from tests.tui.deploy import fake_fleet
from tests.tui.deploy.fake_host import NEW, FakeHost, archive, write
from tui.client.dial.stored_access import access_home
from tui.deploy.bundle.packages import Bundle
from tui.deploy.bundle.python_archive import PythonArchive
from tui.deploy.plan import python_choice
from tui.deploy.ssh import ssh_login

MESH = "lab"
SIMULATED_PROGRAMS = ("tui.deploy.bind_check", "doctor", "update")
"""The installer's programs that concern an agent's process or code. `FakeHost` plays them."""


class Machine:
    """A machine with a configuration folder, which may run a node."""

    def __init__(self, world: World, name: str, folder: Path, addr: Addr) -> None:
        self.world = world
        self.name = name
        self.home = Home.open(folder)
        self.addr = addr
        self.place = Place(name)
        self.node: RunningNode | None = None
        self.node_id = ""
        """The id of the node that ran here last."""

    def __repr__(self) -> str:
        return self.name

    @property
    def via(self) -> str:
        return f"--via={addr_text(self.addr)}"

    @property
    def key(self) -> Identity:
        return read_identity(self.home.operator_key_file, "operator key")

    def qd(self, *arguments: str, stdin: bytes = b"") -> CommandResult:
        with self.place.entered():
            return run_qd(*arguments, "--json", "--home", str(self.home.root), stdin=stdin)

    def start_node(self, **flags: object) -> None:
        """Raises LocalError if the agent refuses to start."""
        node = RunningNode(self.world.network, self.home, self.addr, **flags)
        with self.place.entered():
            self.world.loop.run_until_complete(node.start())
            resources = node.components.resources
            resources.run_files.write(resources.context)
        self.node = node
        self.node_id = id_text(resources.context.id)

    def stop_node(self) -> None:
        node, self.node = self.node, None
        if node is not None:
            with self.place.entered():
                self.world.loop.run_until_complete(node.stop())
            node.components.resources.run_files.close()

    def response_to(self, key: Identity) -> str:
        """Returns the role with which an operator's key logs in to the running node, or the code of the refusal."""
        try:
            login = self.node.components.api.link_auth.authorise(public_line(key.pub), "op", OFFICE)
        except Refused as error:
            return error.code
        return login.role if login else "unknown_key"

    def live_nodes(self) -> set[str]:
        """Returns the ids of the nodes that `qd nodes` shows as running, to root on this machine."""
        result = self.qd("nodes", "--via", self.node_id)
        rows = json.loads(result.stdout) if result.status == 0 else []
        return {row["id"] for row in rows if row["state"] in ("alive", "degraded", "draining")}

    def stored_access(self) -> AccessSet:
        return AccessFile(access_home(self.home, MESH), MESH).read()

    def stored_removals(self) -> set[str]:
        return set(self.stored_access().state.removed)

    def holds(self, secret: str) -> bool:
        return self.node.components.resources.context.folder.secrets.secret(secret) is not None


class System(FakeHost):
    """The operating system of a host. Its service is a real node, and it runs the installer's programs for real."""

    def __init__(self, world: World, root: Path, name: str, addr: Addr) -> None:
        super().__init__(root, name)
        self.address = addr[0]
        self.machine = Machine(world, name, self.home, addr)
        self.is_on = True
        self._isolation = contextlib.ExitStack()
        self._is_in_order = False

    def power_off(self) -> None:
        self.stop_agent()
        self.is_on = False

    def boot(self) -> None:
        self.stop_agent()
        self.is_on = True
        shutil.rmtree(self.root / "proc", ignore_errors=True)
        self._apply(["daemon-reload"])
        self._apply(["restart"])

    def stop_agent(self) -> None:
        super().stop_agent()
        with self._outside_sandbox():
            self.machine.stop_node()

    def _start_agent(self, arguments: list[str], pid: int = 0) -> None:
        super()._start_agent(arguments, pid)
        if self.agent is None:
            return
        flags = {key: self.agent.option(f"--{key}") for key in ("mesh", "name", "kind")}
        with self._outside_sandbox():
            try:
                self.machine.start_node(**flags, read_only="--read-only" in arguments)
            except LocalError as error:
                self.steps.append(f"the agent didn't start: {error}")
                super().stop_agent()
                return
            entry = dataclasses.asdict(self.agent) | {"addr": addr_text(self.machine.addr)}
            (running,) = self.machine.home.running()
            # The installer needs a process id that changes with each start.
            write(self.home / "run/agent.json", json.dumps(entry | {"pub": running.pub}))

    def _sleep(self, seconds: float) -> None:
        self.now_s += max(seconds, 1.0)
        with self._outside_sandbox():
            self.machine.world.run_for(max(seconds, 1.0))

    def _run(self, argv: list[str], input: bytes, timeout: float, **options: Any) -> Any:
        if "-m" not in argv or not set(argv).isdisjoint(SIMULATED_PROGRAMS):
            return super()._run(argv, input, timeout, **options)
        module, *arguments = argv[argv.index("-m") + 1 :]
        with self._outside_sandbox():
            if module == "tui.cli":
                result = run_qd(*arguments, stdin=input)
            else:
                result = run_program(partial(_run_module, module, arguments), input)
        return subprocess.CompletedProcess(
            argv, result.status, result.stdout.encode(), result.stderr.encode()
        )

    @contextlib.contextmanager
    def _sandbox(self) -> Iterator[pytest.MonkeyPatch]:
        with self.machine.place.entered(), pytest.MonkeyPatch.context() as patch, self._isolation:
            self._enter_sandbox()
            yield patch

    def _enter_sandbox(self) -> None:
        self._isolation.enter_context(super()._sandbox())
        self._isolation.enter_context(mock.patch.object(self, "_is_in_order", True))

    @contextlib.contextmanager
    def _outside_sandbox(self) -> Iterator[None]:
        """Lifts the installer's restrictions, because all machines run during the block."""
        was_in_order = self._is_in_order
        self._isolation.close()
        try:
            yield
        finally:
            if was_in_order:
                self._enter_sandbox()


def _run_module(module: str, arguments: list[str]) -> None:
    with mock.patch.object(sys, "argv", [module, *arguments]), warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)  # this process has imported the module before
        runpy.run_module(module, run_name="__main__", alter_sys=True)


class Logins:
    """Replaces ssh, and the archives that `qd deploy` uploads. It has the attributes of a fleet that `FakeSsh` uses."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.systems: dict[str, System] = {}
        self.has_proxy = False
        self.facts: dict[str, str] = {}
        self.sudo_used: set[bool] = set()
        self.orders: list[dict[str, Any]] = []
        file = folder / "quarterdeck.zst"
        file.write_bytes(archive())
        python = PythonArchive("3.15.1", "x86_64", "glibc", "cccc", file)
        patch.setenv("QD_DEPLOY_PYTHON", str(file))
        patch.setattr(python_choice, "python_from", lambda path, home: python)
        patch.setattr(python_choice, "bundle_for", lambda *_: Bundle("0.9.0", NEW, file, "libs", file))
        patch.setattr(Bundle, "on_python", lambda bundle, name: bundle)
        patch.setattr(ssh_login, "login", self._login)
        patch.setattr("tui.keys.signers.agent_keys", fake_fleet.no_keys)

    async def record(self, event: str) -> None:
        pass

    @contextlib.asynccontextmanager
    async def _login(self, to: str, *_: object) -> AsyncIterator[fake_fleet.FakeSsh]:
        system = self.systems[to.rpartition("@")[2]]
        if not system.is_on or not HERE.get().reaches(system.machine.place):
            raise ssh_login.HostError("no route to host", unreachable=True)
        yield fake_fleet.FakeSsh(self, system)
