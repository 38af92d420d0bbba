"""Starts a fleet of real agents on loopback, waits until they have joined their meshes, and stops them again.

Each agent exits when its pipe to this process closes, so no agent outlives the demo.
"""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import logging
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence

import msgspec
import psutil

from agent.mesh.admission.bootstrap import create_mesh
from agent.programs.supervisor.orphans import end_daemons, end_orphans
from agent.system.home import Home, RunEntry
from agent.system.home.spawn import NodeSlot, last_log_line, numbered_slot, numbered_slots, start_node
from discovery.error_log import log_and_continue, log_and_ignore
from discovery.errors import LocalError, QuarterdeckError
from discovery.wording import counted
from tui.demo.fleet_plan import Plan, count_nodes
from tui.demo.janitor import Janitor
from tui.demo.network_cuts import cuts_file
from tui.demo.sample_hosts import HOSTS, OPERATOR
lazy from agent.system.install.build_id import fingerprint
lazy from tui.client.client import Client, PrintLine
lazy from tui.client.dial.connect import BUSY_TIMEOUT_S, attach_entry
lazy from tui.client.local.console_node import end_processes

logger = logging.getLogger(__name__)

ISOLATED = "tui.demo.machines:isolate"
SIMULATED = "tui.demo.machines:simulate"
"""Value of the agent's option `--machine` that replaces the real host with a simulated one."""
LOOPBACK = "127.0.0.1"
PORTS = range(20_000, 32_000)
"""Ports for the demo's agents and services. They are below the kernel's range of ephemeral ports."""
ATTEMPTS_PER_PORT = 50
MAX_JOINS = 8
"""Maximum number of `--join` addresses that an agent is started with."""
BOOT_TIMEOUT_S = 30.0
BOOT_TIMEOUT_PER_NODE_S = 5.0
"""Enough for the first start on a slow machine, when each agent may have to compile its modules."""
POLL_INTERVAL_S = 0.05
REAP_INTERVAL_S = 0.2
EXTERNAL_EXIT_TIMEOUT_S = 0.5
READY_STATES = frozenset({"alive", "degraded"})
"""States of a node that has joined its mesh and is in normal operation."""


class StaleFleet(QuarterdeckError):
    """Raised if an agent's build differs from the code on disk, which would make test results meaningless."""


class FleetNode(msgspec.Struct, eq=False):
    """One agent of the demo fleet, with its process and the demo's connection to it."""

    slot: NodeSlot
    port: int
    process: subprocess.Popen[bytes] | None = None
    entry: RunEntry | None = None
    """The contents of the agent's run file (name, id and address). None until the agent has written that file."""
    client: Client | None = None
    is_fresh: bool | None = None
    """True if the agent's build matches the code on disk. None until that has been checked."""
    is_exit_reported: bool = False

    @property
    def mesh(self) -> str:
        return self.slot.mesh

    @property
    def kind(self) -> str:
        return self.slot.kind

    @property
    def name(self) -> str:
        return self.entry.name if self.entry else self.slot.node

    @property
    def id(self) -> str:
        return self.entry.id if self.entry else ""

    @property
    def pid(self) -> int:
        return self.process.pid if self.process else 0

    @property
    def build(self) -> str:
        """The build id that the agent reported. Empty if the demo has no connection to the agent."""
        return str(self.client.hello.get("build") or "") if self.client else ""

    @property
    def exit_status(self) -> int | None:
        return self.process.returncode if self.process else None

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def to_json(self) -> dict[str, object]:
        return {
            "name": self.name,
            "id": self.id,
            "kind": self.kind,
            "pid": self.pid,
            "addr": self.entry.addr if self.entry else None,
            "build": self.build,
            "fresh": self.is_fresh,
        }


class Fleet(msgspec.Struct):
    """A set of local agents that start and stop together. `stop` is safe at any time, even during `boot`."""

    plan: Plan
    home: Home
    has_temporary_home: bool
    print_line: PrintLine
    nodes: list[FleetNode] = msgspec.field(default_factory=list)
    machine: str | None = None
    """Value of the agents' option `--machine`. None starts ordinary agents, as scripts that use `--headless` expect."""
    slots: Sequence[NodeSlot] = ()
    """The mesh, kind and name of each node. If empty, the nodes of `plan` get generated names."""
    ready_ms: int | None = None
    """Time that `boot` needed until all nodes had joined their meshes."""
    build: str = ""
    _janitor: Janitor | None = None
    _reaper: asyncio.Task[None] | None = None

    @classmethod
    def in_home(cls, plan: Plan, home: str | None, print_line: PrintLine) -> Fleet:
        """Returns a fleet that stores its files in the folder `home`, or in a temporary folder if `home` is None."""
        root = home or tempfile.mkdtemp(prefix="qd-demo-")
        return cls(plan, Home.open(root), home is None, print_line)

    @classmethod
    def showcase(cls, home: str | None, print_line: PrintLine) -> Fleet:
        """Returns the demo's default fleet, which consists of simulated sample hosts."""
        plan: dict[str, list[tuple[str, int]]] = {}
        for host in HOSTS:
            plan.setdefault(host.mesh, []).append((host.kind, 1))
        fleet = cls.in_home(list(plan.items()), home, print_line)
        fleet.machine = SIMULATED
        fleet.slots = [NodeSlot(host.mesh, host.kind, host.name, host.name) for host in HOSTS]
        return fleet

    @property
    def console_mesh(self) -> str:
        """The mesh that the console joins: the mesh of the first console node, or else the plan's first mesh."""
        return next((node.mesh for node in self.nodes if node.kind == "console"), self.meshes[0])

    @property
    def meshes(self) -> list[str]:
        return [mesh for mesh, _ in self.plan]

    def nodes_in(self, mesh: str) -> list[FleetNode]:
        return [node for node in self.nodes if node.mesh == mesh]

    async def connect(self, node: FleetNode) -> Client:
        """Returns the client of a started node, and opens a new connection if necessary."""
        if node.client is None or node.client.closed:
            assert node.entry is not None
            node.client = await attach_entry(self.home, node.entry, timeout_s=BUSY_TIMEOUT_S)
        return node.client

    async def boot(self) -> None:
        """Starts all nodes, and waits until each node lists all members of its mesh.

        Raises LocalError if a mesh or node can't be created, StaleFleet if a node runs outdated code, and
        QuarterdeckError if a node exits or doesn't join in time.
        """
        started_at = time.monotonic()
        if self.has_temporary_home:
            self._janitor = Janitor(str(self.home.root))

        for mesh in self.meshes:
            create_mesh(self.home, mesh, OPERATOR if self.slots else "")
        cuts_file(self.home).unlink(missing_ok=True)  # a demo that was killed may have left cuts
        self._create_nodes()
        meshes = "1 mesh" if len(self.plan) == 1 else f"{len(self.plan)} meshes"
        self.print_line(f"booting {counted(len(self.nodes), 'node')} in {meshes} under {self.home.root}")

        for node in self.nodes:
            self._start(node)
        await asyncio.sleep(0)
        timeout_s = BOOT_TIMEOUT_S + BOOT_TIMEOUT_PER_NODE_S * len(self.nodes)
        try:
            async with asyncio.timeout(timeout_s):
                await self._wait_until_converged()
        except TimeoutError:
            raise QuarterdeckError(
                f"demo: {await self._describe_boot_problem()} after {timeout_s:g} s; {self._log_advice()}"
            ) from None

        self.ready_ms = round((time.monotonic() - started_at) * 1000)
        self._reaper = asyncio.create_task(self._reap())
        self._verify_builds()
        self.print_line(
            f"{counted(len(self.nodes), 'node')} see each other after {self.ready_ms / 1000:.1f} s, build {self.build} fresh"
        )

    async def add(self, mesh: str, kind: str) -> FleetNode:
        """Starts one more node, and waits until all running nodes of its mesh list it as ready.

        Raises QuarterdeckError if the node exits or doesn't join in time.
        """
        node = FleetNode(numbered_slot(self.home, mesh, kind), next(free_ports(1)))
        peers = self.nodes_in(mesh)
        position = self.nodes.index(peers[0]) if peers else len(self.nodes)
        self.nodes.insert(position, node)
        self._start(node)

        try:
            async with asyncio.timeout(BOOT_TIMEOUT_S):
                await self._wait_for_run_file(node)
                for observer in self.nodes_in(mesh):
                    if observer.is_running():
                        await self._wait_until_listed(observer, [node])
        except TimeoutError:
            raise QuarterdeckError(f"demo: {node.name} has not appeared after {BOOT_TIMEOUT_S:g} s") from None
        node.is_fresh = node.build == self.build
        return node

    async def _wait_for_run_file(self, node: FleetNode) -> None:
        while node.entry is None:
            if not node.is_running():
                raise self._boot_error(node, "nothing was logged")
            node.entry = next((entry for entry in self.home.running() if entry.pid == node.pid), None)
            await asyncio.sleep(POLL_INTERVAL_S)

    def _boot_error(self, node: FleetNode, default_reason: str) -> QuarterdeckError:
        """Returns the error for a node that exited while booting, with the node's last log line as the reason."""
        reason = last_log_line(node.slot.log_file(self.home)) or default_reason
        return QuarterdeckError(f"demo: {node.name} exited while booting: {reason}; {self._log_advice()}")

    def kill(self, node: FleetNode) -> None:
        """Kills a node with SIGKILL, to simulate a power failure."""
        if node.process is not None and node.is_running():
            node.process.kill()

    def restart(self, node: FleetNode) -> None:
        """Starts an exited node again with the same identity, unless another process has already done so."""
        if node.is_running() or node.name in {entry.name for entry in self.home.running()}:
            logger.debug("node %s: not restarted, because it is running", node.name)
            return
        node.client = None
        node.is_exit_reported = False
        self._start(node)

    def _verify_builds(self) -> None:
        """Raises StaleFleet if the build of any running node differs from the code on disk."""
        self.build = fingerprint()
        stale = []
        for node in self.nodes:
            node.is_fresh = node.build == self.build
            if node.is_running() and not node.is_fresh:
                stale.append(f"{node.name} runs {node.build or 'an unknown build'}")
        if stale:
            raise StaleFleet(
                f"demo: stale code: {', '.join(stale)}, the disk holds {self.build}; start it again"
            )

    def to_json(self) -> dict[str, object]:
        """Returns the JSON document of `--headless --json`."""
        meshes = {mesh: {"nodes": [node.to_json() for node in self.nodes_in(mesh)]} for mesh in self.meshes}
        return {
            "home": str(self.home.root),
            "meshes": meshes,
            "build": self.build,
            "fresh": all(node.is_fresh for node in self.nodes),
            "ready_ms": self.ready_ms,
        }

    async def stop(self) -> None:
        """Stops all agents, kills any that don't exit in time, and deletes the fleet's folder if it is temporary."""
        if self._reaper is not None:
            self._reaper.cancel()
        try:
            clients = [node.client for node in self.nodes if node.client]
            await asyncio.gather(*map(_close, clients), return_exceptions=True)
            children = [node.process for node in self.nodes if node.process is not None]
            await _stop_agents(children, self._external_agents())
        finally:
            self._clean_up()

    def _clean_up(self) -> None:
        """Kills the remaining agents, daemons and helper processes, and deletes a temporary folder."""
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.process.kill()
                node.process.wait()

        if self.has_temporary_home:
            end_orphans(self.home.state)
            if self.home.root is not None:
                shutil.rmtree(self.home.root, ignore_errors=True)
        else:
            end_daemons(self.home.node_dir(node.mesh, node.slot.node) / "daemons" for node in self.nodes)

        if self._janitor is not None:
            self._janitor.cancel()
            self._janitor = None

    def _create_nodes(self) -> None:
        """Fills `nodes` from the plan, and assigns a state folder and a port to each node."""
        ports = free_ports(count_nodes(self.plan))
        if self.slots:
            self.nodes = [FleetNode(slot, next(ports)) for slot in self.slots]
            return

        used_names = {entry.name for entry in self.home.running()}
        for mesh, kinds in self.plan:
            for kind, count in kinds:
                # With `--home`, the nodes of an earlier run are started again.
                reusable = [
                    slot for slot in numbered_slots(self.home, mesh, kind) if slot.node not in used_names
                ]
                for _ in range(count):
                    slot = reusable.pop(0) if reusable else numbered_slot(self.home, mesh, kind)
                    used_names.add(slot.node)
                    self.nodes.append(FleetNode(slot, next(ports)))

    def _start(self, node: FleetNode) -> None:
        args = [*node.slot.argv(), "--bind", LOOPBACK, "--port", str(node.port), "--no-mdns"]
        if self.machine is not None:
            args += ["--machine", self.machine]
        # Each node contacts its peers at start-up, so the last node to start connects them all.
        peers = [peer for peer in self.nodes_in(node.mesh) if peer is not node]
        for peer in peers[:MAX_JOINS]:
            args += ["--join", f"{LOOPBACK}:{peer.port}"]

        node.process = start_node(self.home, args, node.slot.log_file(self.home), goodbye_pipe=True)
        if self._janitor is not None:
            self._janitor.add_process(node.process.pid)

    async def _wait_until_converged(self) -> None:
        """Waits until every node has started and lists all members of its mesh. Prints the progress."""
        reported_count = 0
        starting = set(self.nodes)
        watchers: list[asyncio.Task[None]] = []
        try:
            while starting or not all(watcher.done() for watcher in watchers):
                for node in self._read_run_files(starting):
                    starting.discard(node)
                    members = self.nodes_in(node.mesh)
                    watchers.append(asyncio.create_task(self._wait_until_listed(node, members)))
                self._require_all_running()

                started_count = len(self.nodes) - len(starting)
                if started_count != reported_count:
                    reported_count = started_count
                    self.print_line(f"{started_count} of {len(self.nodes)} up")
                await asyncio.sleep(POLL_INTERVAL_S)
            for watcher in watchers:
                await watcher
        finally:
            for watcher in watchers:
                watcher.cancel()

    def _read_run_files(self, nodes: set[FleetNode]) -> list[FleetNode]:
        """Sets each node's `entry` from its agent's run file, and returns the nodes that have such a file."""
        if not nodes:
            return []
        entries = {entry.pid: entry for entry in self.home.running()}
        for node in nodes:
            node.entry = entries.get(node.pid)
        return [node for node in nodes if node.entry is not None]

    def _require_all_running(self) -> None:
        for node in self.nodes:
            if not node.is_running():
                raise self._boot_error(node, f"exit {node.exit_status}")

    async def _wait_until_listed(self, observer: FleetNode, expected: list[FleetNode]) -> None:
        """Waits until `observer` lists all `expected` nodes as ready."""
        while True:
            have_started = all(node.entry is not None for node in expected)
            if have_started and not await self._missing_from(observer, expected):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _missing_from(self, observer: FleetNode, expected: list[FleetNode]) -> list[FleetNode]:
        """Returns the `expected` nodes that `observer` doesn't list as ready, or all of them if the request fails."""
        try:
            client = await self.connect(observer)
            states = {row.id: row.state for row in await client.nodes(observer.mesh)}
        except QuarterdeckError as error:
            logger.debug("node %s: no member list yet (%s)", observer.name, type(error).__name__)
            return expected
        return [node for node in expected if states.get(node.id) not in READY_STATES]

    async def _describe_boot_problem(self) -> str:
        """Returns a message that names a node that hasn't started, or that is missing from a peer's member list."""
        for node in self.nodes:
            if node.entry is None:
                return f"{node.name} is not up"
        for node in self.nodes:
            missing = await self._missing_from(node, self.nodes_in(node.mesh))
            if missing:
                return f"{node.name} does not see {missing[0].name}"
        return "the fleet is not ready"

    def _log_advice(self) -> str:
        """Returns advice for an error message: where the agents' logs are, or how to keep them after the demo."""
        return "use --home to keep the logs" if self.has_temporary_home else f"see {self.home.state}"

    async def _reap(self) -> None:
        """Reaps exited agents and prints a line for each, until cancelled. Doesn't restart them."""
        while True:
            for node in self.nodes:
                if not node.is_exit_reported and not node.is_running():
                    node.is_exit_reported = True
                    self.print_line(f"{node.name} exited ({_describe_exit(node.exit_status)})")
            await asyncio.sleep(REAP_INTERVAL_S)

    def _external_agents(self) -> list[psutil.Process]:
        """Returns the agents that run in the fleet's temporary folder, but weren't started by this class.

        They must be stopped too, because the folder is about to be deleted.
        """
        if not self.has_temporary_home:
            return []
        own_pids = {node.pid for node in self.nodes}
        processes = []
        for entry in self.home.running():
            if entry.pid not in own_pids:
                with contextlib.suppress(psutil.Error):
                    processes.append(psutil.Process(entry.pid))
        return processes


async def _stop_agents(children: Sequence[subprocess.Popen[bytes]], external: list[psutil.Process]) -> None:
    """Stops the fleet's child processes and the `external` agents concurrently: by SIGTERM, then by SIGKILL."""
    for process in external:
        for number in (signal.SIGTERM, signal.SIGCONT):
            with log_and_ignore(logger, "signalling an agent", psutil.Error):
                process.send_signal(number)
    await end_processes(children)
    for process in external:
        with log_and_ignore(logger, "waiting for an agent to exit", psutil.Error):
            process.wait(EXTERNAL_EXIT_TIMEOUT_S)
        with contextlib.suppress(psutil.Error):
            process.kill()


async def _close(client: Client) -> None:
    with log_and_continue(logger, "closing a connection"):
        await client.close()


def _describe_exit(code: int | None) -> str:
    """Returns the name of the signal that killed a process, or else `exit CODE`."""
    if code is not None and code < 0:
        with contextlib.suppress(ValueError):
            return signal.Signals(-code).name
    return f"exit {code}"


def free_ports(count: int) -> Iterator[int]:
    """Yields `count` ports that are free for both UDP and TCP on loopback."""
    ports: set[int] = set()
    for _ in range(count * ATTEMPTS_PER_PORT):
        if len(ports) == count:
            break
        port = random.choice(PORTS)
        with (
            contextlib.suppress(OSError),
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            tcp.bind((LOOPBACK, port))
            udp.bind((LOOPBACK, port))
            ports.add(port)
    if len(ports) < count:
        raise LocalError(
            f"demo: no {count} free ports between {PORTS.start} and {PORTS.stop}; stop the programs that use them"
        )
    return iter(sorted(ports))
