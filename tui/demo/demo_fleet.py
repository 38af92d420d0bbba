"""A fleet of real agents on loopback: started together, watched until all nodes see each other, and ended without
leftovers.

Every node has a pipe to this process and leaves when the pipe closes, so no node outlives the demo.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import random
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import psutil

from agent.mesh.admission.bootstrap import create_mesh
from agent.process.home import Home, RunEntry
from agent.process.home.spawn import (
    NodeSlot,
    last_log_line,
    numbered_slot,
    numbered_slots,
    nursery,
    start_forked,
    start_node,
)
from agent.programs.supervisor.orphans import end_daemons, end_orphans
from discovery.error_log import log_and_continue
from discovery.errors import LocalError, QuarterdeckError
from discovery.identity import check_kind, check_mesh
from discovery.wording import counted
from tui.demo.network_cuts import cuts_file
from tui.demo.sample_hosts import HOSTS, OPERATOR

if TYPE_CHECKING:
    from agent.process.nursery import ForkedProcess, Nursery
    from tui.client.client import Client

logger = logging.getLogger(__name__)

DEFAULT_FLEET = "alpha=gateway:1,broker:2,compute:2 beta=gateway:1,broker:3 gamma=console:1"
ISOLATED = "tui.demo.machines:isolate"
SIMULATED = "tui.demo.machines:simulate"
AGENT_MODULES = ("pkgutil", "concurrent.futures.thread", "encodings.idna", "tui.demo.machines")
"""Modules that load once before the fork, instead of later in each agent."""
SHOWCASE_MODULES = (
    *AGENT_MODULES,
    "agent.alerts.wiring.alert_loop",
    "agent.checks.check_loop",
    "agent.checks.check_methods",
    "agent.programs.supervisor.daemon_process",
)
MAX_NODES = 200
LOOPBACK = "127.0.0.1"
PORTS = range(20_000, 32_000)
"""Below the range from which the system assigns ports."""
MAX_JOINS = 8
BOOT_LIMIT_S = 30.0
BOOT_LIMIT_PER_NODE_S = 1.0
LOOK_EVERY_S = 0.05
REAP_EVERY_S = 0.2
GOODBYE_LIMIT_S = 3.0
SETTLED = frozenset({"alive", "degraded"})

Plan = list[tuple[str, list[tuple[str, int]]]]
"""Meshes in order, each with its (kind, count) in order."""
Tell = Callable[[str], None]

JANITOR = """trap '' INT TERM HUP
while read -r pid; do pids="$pids $pid"; done
for p in $pids; do kill -CONT "$p"; done 2>/dev/null
sleep 3
for p in $pids; do kill -KILL "$p"; done 2>/dev/null
for f in "$1"/state/*/*/daemons/*/run.json; do
  run=$(sed -n 's/.*"id":"\\([^"]*\\)".*/\\1/p' "$f")
  [ -n "$run" ] || continue
  for e in $(grep -lF "QD_DAEMON_RUN=$run" /proc/[0-9]*/environ); do
    p=${e#/proc/}
    kill -KILL "${p%/environ}"
  done
done 2>/dev/null
rm -rf -- "$1"
"""
"""Waits until its stdin closes. If the demo was killed, it cleans up."""


class StaleFleet(QuarterdeckError):
    """Raised when nodes don't run the code on disk: a check of them would prove nothing."""


def parse_plan(text: str) -> Plan:
    """Parses a plan such as `alpha=gateway:1,broker:2 beta=…`. LocalError says what is wrong with it."""
    plan: Plan = []
    for part in text.split():
        mesh, equals, kinds = part.partition("=")
        if not equals or not kinds:
            raise LocalError(f"fleet {part!r}: invalid mesh; use the form alpha=gateway:1,broker:2")
        check_mesh(mesh)
        if mesh in (name for name, _ in plan):
            raise LocalError(f"fleet: mesh {mesh} is listed twice; remove one")
        counted = []
        for item in kinds.split(","):
            found = re.fullmatch(r"([^:]+):([0-9]{1,3})", item, re.ASCII)
            if found is None or not int(found[2]):
                raise LocalError(f"fleet {item!r}: not a kind and count; use the form broker:2")
            counted.append((check_kind(found[1]), int(found[2])))
        plan.append((mesh, counted))
    total = sum(count for _, kinds in plan for _, count in kinds)
    if not 1 <= total <= MAX_NODES:
        raise LocalError(f"fleet of {total} nodes; 1 to {MAX_NODES} can be booted")
    return plan


@dataclass(eq=False)
class FleetNode:
    """One node of the fleet: its slot, port, process, and what it reports."""

    seat: NodeSlot
    port: int
    process: subprocess.Popen[bytes] | ForkedProcess | None = None
    entry: RunEntry | None = None
    client: Client | None = None
    fresh: bool | None = None
    ended: bool = False

    @property
    def mesh(self) -> str:
        return self.seat.mesh

    @property
    def kind(self) -> str:
        return self.seat.kind

    @property
    def name(self) -> str:
        return self.entry.name if self.entry else self.seat.node

    @property
    def id(self) -> str:
        return self.entry.id if self.entry else ""

    @property
    def pid(self) -> int:
        return self.process.pid if self.process else 0

    @property
    def build(self) -> str:
        """Returns the build that the node reported."""
        return str(self.client.hello.get("build") or "") if self.client else ""

    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None


@dataclass
class Fleet:
    """A fleet for a block of code: `boot`, use `nodes`, `stop`. `stop` may be called at any time."""

    plan: Plan
    home: Home
    made_home: bool
    tell: Tell
    nodes: list[FleetNode] = field(default_factory=list)
    machine: str | None = None
    """The agents' option `--machine`. None starts ordinary agents, which scripts that use `--headless` rely on."""
    slots: Sequence[NodeSlot] = ()
    """Named nodes. Without them, the nodes of the plan get generated names."""
    ready_ms: int | None = None
    build: str = ""
    _janitor: subprocess.Popen[bytes] | None = None
    _reaper: asyncio.Task[None] | None = None
    _nursery: Nursery | None = None

    @classmethod
    def under(cls, plan: Plan, home: str | None, tell: Tell) -> Fleet:
        """Returns a fleet in `home`, or in a temporary one that is removed at the end."""
        root = home or tempfile.mkdtemp(prefix="qd-demo-")
        return cls(plan, Home.open(root), home is None, tell)

    @classmethod
    def showcase(cls, home: str | None, tell: Tell) -> Fleet:
        """Returns the fleet of sample hosts."""
        plan: dict[str, list[tuple[str, int]]] = {}
        for host in HOSTS:
            plan.setdefault(host.mesh, []).append((host.kind, 1))
        fleet = cls.under(list(plan.items()), home, tell)
        fleet.machine = SIMULATED
        fleet.slots = [NodeSlot(host.mesh, host.kind, host.name, host.name) for host in HOSTS]
        return fleet

    @property
    def console_mesh(self) -> str:
        """Returns the mesh that the console joins: that of the first console node, or else the first one."""
        return next((node.mesh for node in self.nodes if node.kind == "console"), self.plan[0][0])

    async def boot(self, preload: Sequence[str] = ()) -> None:
        """Starts every node and returns when all nodes of each mesh see each other. StaleFleet if one runs old code.

        The modules in `preload` are imported while the agents' code loads in another process.
        LocalError when a mesh or a node can't be made; QuarterdeckError names a node that failed or is late.
        """
        began = time.monotonic()
        self._watch_over()
        with contextlib.suppress(OSError):
            self._nursery = nursery(self.home, SHOWCASE_MODULES if self.slots else AGENT_MODULES)
        for mesh, _ in self.plan:
            create_mesh(self.home, mesh, OPERATOR if self.slots else "")
        cuts_file(self.home).unlink(missing_ok=True)  # a demo that was killed may have left cuts
        self._seat()
        meshes = "1 mesh" if len(self.plan) == 1 else f"{len(self.plan)} meshes"
        self.tell(f"booting {counted(len(self.nodes), 'node')} in {meshes} under {self.home.root}")
        for module in ("tui.client.client", *preload):
            importlib.import_module(module)

        for node in self.nodes:
            self._start(node, among=self._nursery)
        await asyncio.sleep(0)
        timeout_s = BOOT_LIMIT_S + BOOT_LIMIT_PER_NODE_S * len(self.nodes)
        try:
            async with asyncio.timeout(timeout_s):
                await self._until_seen()
        except TimeoutError:
            raise QuarterdeckError(
                f"demo: {await self._who_is_missing()} after {timeout_s:g} s; {self._logs()}"
            ) from None
        self.ready_ms = round((time.monotonic() - began) * 1000)
        self._reaper = asyncio.create_task(self._reap())
        self.gate()
        self.tell(
            f"{counted(len(self.nodes), 'node')} see each other after {self.ready_ms / 1000:.1f} s, build {self.build} fresh"
        )

    async def add(self, mesh: str, kind: str) -> FleetNode:
        """Starts one more node and returns when every node of its mesh, the new one too, shows it as settled.

        QuarterdeckError names the node if it ends before that or takes too long.
        """
        node = FleetNode(numbered_slot(self.home, mesh, kind), next(free_ports(1)))
        first = next((k for k, n in enumerate(self.nodes) if n.mesh == mesh), len(self.nodes))
        self.nodes.insert(first, node)
        self._start(node)
        try:
            async with asyncio.timeout(BOOT_LIMIT_S):
                while node.entry is None:
                    if not node.running():
                        why = last_log_line(node.seat.log_file(self.home)) or "nothing was logged"
                        raise QuarterdeckError(
                            f"demo: {node.name} exited while booting: {why}; {self._logs()}"
                        )
                    node.entry = next((e for e in self.home.running() if e.pid == node.pid), None)
                    await asyncio.sleep(LOOK_EVERY_S)
                for other in self.nodes:
                    if other.mesh == mesh and other.running():
                        await self._shows(other, node)
        except TimeoutError:
            raise QuarterdeckError(f"demo: {node.name} has not appeared after {BOOT_LIMIT_S:g} s") from None
        node.fresh = node.build == self.build
        return node

    def lose(self, node: FleetNode) -> None:
        """Kills a node, like a power cut."""
        if node.running():
            assert node.process is not None
            node.process.kill()

    def bring_back(self, node: FleetNode) -> None:
        """Restarts a node that has ended, with the same identity. Does nothing if somebody else has restarted it."""
        if node.running() or node.name in {entry.name for entry in self.home.running()}:
            return
        node.client, node.ended = None, False
        self._start(node)

    async def _shows(self, viewer: FleetNode, node: FleetNode) -> None:
        while True:
            if not await self._missing_from(viewer, [node]):
                return
            await asyncio.sleep(LOOK_EVERY_S)

    def gate(self) -> None:
        """Checks that every running node has the build on disk; else StaleFleet."""
        from agent.process.build_id import fingerprint

        self.build = fingerprint()
        for node in self.nodes:
            node.fresh = node.build == self.build
        stale = [
            f"{n.name} runs {n.build or 'an unknown build'}"
            for n in self.nodes
            if n.running() and not n.fresh
        ]
        if stale:
            raise StaleFleet(
                f"demo: stale code: {', '.join(stale)}, the disk holds {self.build}; start it again"
            )

    def document(self) -> dict[str, object]:
        """Returns the JSON document of `--headless --json`."""
        meshes: dict[str, dict[str, list[object]]] = {mesh: {"nodes": []} for mesh, _ in self.plan}
        for node in self.nodes:
            meshes[node.mesh]["nodes"].append(
                {
                    "name": node.name,
                    "id": node.id,
                    "kind": node.kind,
                    "pid": node.pid,
                    "addr": node.entry.addr if node.entry else None,
                    "build": node.build,
                    "fresh": node.fresh,
                }
            )
        return {
            "home": str(self.home.root),
            "meshes": meshes,
            "build": self.build,
            "fresh": all(node.fresh for node in self.nodes),
            "ready_ms": self.ready_ms,
        }

    async def stop(self) -> None:
        """Ends every process of this home (SIGTERM, after GOODBYE_LIMIT_S SIGKILL) and removes a temporary home."""
        if self._reaper is not None:
            self._reaper.cancel()
        try:
            await asyncio.gather(*(_close(n.client) for n in self.nodes if n.client), return_exceptions=True)
            await end_all([n.process for n in self.nodes if n.process is not None], self._strangers())
        finally:
            self.sweep()

    def sweep(self) -> None:
        """Removes what may be left, without waiting: used when the event loop has ended."""
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.process.kill()
                node.process.wait()
        if self.made_home:
            end_orphans(self.home.state)
        else:
            end_daemons(self.home.node_dir(node.mesh, node.seat.node) / "daemons" for node in self.nodes)
        if self.made_home and self.home.root is not None:
            shutil.rmtree(self.home.root, ignore_errors=True)
        if self._janitor is not None:
            self._janitor.kill()
            self._janitor.wait()
            if self._janitor.stdin is not None:
                with contextlib.suppress(OSError):
                    self._janitor.stdin.close()
            self._janitor = None
        if self._nursery is not None:
            self._nursery.close()
            self._nursery = None

    def _watch_over(self) -> None:
        """Starts the process that cleans up a temporary home if the demo is killed."""
        if self.made_home:
            self._janitor = subprocess.Popen(
                ["/bin/sh", "-c", JANITOR, "qd-demo-janitor", str(self.home.root)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
                cwd="/",
            )

    def _seat(self) -> None:
        """Gives every node its slot and its port, in the order of the plan."""
        ports = free_ports(sum(count for _, kinds in self.plan for _, count in kinds))
        if self.slots:
            self.nodes = [FleetNode(slot, next(ports)) for slot in self.slots]
            return
        busy = {entry.name for entry in self.home.running()}
        for mesh, kinds in self.plan:
            for kind, count in kinds:
                old = [seat for seat in numbered_slots(self.home, mesh, kind) if seat.node not in busy]
                for _ in range(count):
                    seat = old.pop(0) if old else numbered_slot(self.home, mesh, kind)
                    busy.add(seat.node)
                    self.nodes.append(FleetNode(seat, next(ports)))

    def _start(self, node: FleetNode, *, among: Nursery | None = None) -> None:
        """Starts one node. It greets the others of its mesh, so the last one finds all."""
        joins = [f"{LOOPBACK}:{n.port}" for n in self.nodes if n.mesh == node.mesh and n is not node][
            :MAX_JOINS
        ]
        args = [*node.seat.argv(), "--bind", LOOPBACK, "--port", str(node.port), "--no-mdns"]
        if self.machine is not None:
            args += ["--machine", self.machine]
        for join in joins:
            args += ["--join", join]
        log = node.seat.log_file(self.home)
        node.process = None
        if among is not None:
            with contextlib.suppress(OSError):
                node.process = start_forked(among, self.home, args, log)
        if node.process is None:
            node.process = start_node(self.home, args, log, goodbye_pipe=True)
        if self._janitor is not None and self._janitor.stdin is not None:
            with contextlib.suppress(OSError):
                self._janitor.stdin.write(f"{node.process.pid}\n".encode())
                self._janitor.stdin.flush()

    async def _until_seen(self) -> None:
        """Waits until every node is up and sees all of its mesh."""
        reported = 0
        waiting = set(self.nodes)
        watching: dict[FleetNode, asyncio.Task[None]] = {}
        try:
            while waiting or not all(task.done() for task in watching.values()):
                entries = {entry.pid: entry for entry in self.home.running()} if waiting else {}
                for node in list(waiting):
                    node.entry = entries.get(node.pid)
                    if node.entry is not None:
                        waiting.discard(node)
                        watching[node] = asyncio.create_task(self._sees_all(node, waiting))
                for node in self.nodes:
                    if not node.running():
                        code = node.process.returncode if node.process else None
                        why = last_log_line(node.seat.log_file(self.home)) or f"exit {code}"
                        raise QuarterdeckError(
                            f"demo: {node.name} exited while booting: {why}; {self._logs()}"
                        )
                up = len(self.nodes) - len(waiting)
                if up != reported:
                    reported = up
                    self.tell(f"{up} of {len(self.nodes)} up")
                await asyncio.sleep(LOOK_EVERY_S)
            for task in watching.values():
                await task
        finally:
            for task in watching.values():
                task.cancel()

    async def _sees_all(self, node: FleetNode, waiting: set[FleetNode]) -> None:
        """Returns when `node` shows every node of its mesh, itself included, as settled."""
        others = [n for n in self.nodes if n.mesh == node.mesh]
        while True:
            if not any(n in waiting for n in others) and not await self._missing_from(node, others):
                return
            await asyncio.sleep(LOOK_EVERY_S)

    async def _missing_from(self, node: FleetNode, others: list[FleetNode]) -> list[FleetNode]:
        """Returns those of `others` that `node` doesn't show as settled; all of them while it doesn't answer."""
        from tui.client.connect import BUSY_TIMEOUT_S, attach_entry

        try:
            if node.client is None or node.client.closed:
                assert node.entry is not None
                node.client = await attach_entry(self.home, node.entry, timeout_s=BUSY_TIMEOUT_S)
            states = {row.id: row.state for row in await node.client.nodes(node.mesh)}
        except QuarterdeckError:
            return others
        return [n for n in others if states.get(n.id) not in SETTLED]

    async def _who_is_missing(self) -> str:
        """Describes which node isn't seen by which others."""
        for node in self.nodes:
            if node.entry is None:
                return f"{node.name} is not up"
        for node in self.nodes:
            others = [n for n in self.nodes if n.mesh == node.mesh]
            if missing := await self._missing_from(node, others):
                return f"{node.name} does not see {missing[0].name}"
        return "the fleet is not ready"

    def _logs(self) -> str:
        """Returns where the logs are; nothing for a temporary home, which is removed."""
        return "use --home to keep the logs" if self.made_home else f"see {self.home.state}"

    async def _reap(self) -> None:
        """Reaps and reports nodes that end. A node isn't restarted, and the others go on."""
        while True:
            for node in self.nodes:
                if not node.ended and not node.running():
                    node.ended = True
                    code = node.process.returncode if node.process else None
                    self.tell(f"{node.name} exited ({_ending(code)})")
            await asyncio.sleep(REAP_EVERY_S)

    def _strangers(self) -> list[psutil.Process]:
        """Returns nodes in a temporary home that somebody else started: their home is about to be removed."""
        if not self.made_home:
            return []
        ours = {node.pid for node in self.nodes}
        found = []
        for entry in self.home.running():
            if entry.pid not in ours:
                with contextlib.suppress(psutil.Error):
                    found.append(psutil.Process(entry.pid))
        return found


async def end_all(
    processes: Sequence[subprocess.Popen[bytes] | ForkedProcess],
    strangers: list[psutil.Process],
    timeout_s: float = GOODBYE_LIMIT_S,
) -> None:
    """Ends our children and `strangers` at the same time."""
    from tui.client.console_node import end_processes

    for stranger in strangers:
        for number in (signal.SIGTERM, signal.SIGCONT):
            with contextlib.suppress(psutil.Error):
                stranger.send_signal(number)
    await end_processes(processes, timeout_s)
    for stranger in strangers:
        with contextlib.suppress(psutil.Error):
            stranger.wait(0.5)
        with contextlib.suppress(psutil.Error):
            stranger.kill()


async def _close(client: Client) -> None:
    with log_and_continue(logger, "closing a connection"):
        await client.close()


def _ending(code: int | None) -> str:
    if code is not None and code < 0:
        with contextlib.suppress(ValueError):
            return signal.Signals(-code).name
    return f"exit {code}"


def free_ports(count: int) -> Iterator[int]:
    """Yields `count` ports that are free for both UDP and TCP on loopback."""
    taken: set[int] = set()
    for _ in range(count * 50):
        if len(taken) == count:
            break
        port = random.choice(PORTS)
        with (
            contextlib.suppress(OSError),
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            tcp.bind((LOOPBACK, port))
            udp.bind((LOOPBACK, port))
            taken.add(port)
    if len(taken) < count:
        raise LocalError(
            f"demo: no {count} free ports between {PORTS.start} and {PORTS.stop}; stop the programs that use them"
        )
    return iter(sorted(taken))
