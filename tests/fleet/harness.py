"""Runs real agents for tests: processes with a home of their own, watched through their JSON logs and through `qd`.

Every process is ended by its pid when the fleet closes, even if the test stopped it or failed.
"""

import asyncio
import atexit
import contextlib
import functools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from agent.chain.admin.access_record import signed_record
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Home, RunEntry, read_identity
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Unreachable
from tests.fleet import loop_writes, preloaded
from tests.fleet.fork_server import ForkedProcess
from tests.fleet.stand_in_apt import NO_SOURCES
from tests.waiting import DEFAULT_WAIT_S, wait_until
from tui.client.client import Client
from tui.client.dial.connect import attach_entry

ROOT = Path(__file__).resolve().parents[2]
BIN = Path(sys.executable).parent
NULL = os.open(os.devnull, os.O_RDWR)
NO_ARCHIVE = shutil.ignore_patterns("*.pyc.*", "modules.cpython-*")
"""Leaves half-written compiled files out of a copy of the code, and the archive of modules, which fits only one folder."""
LOG_END_S = 5.0
"""Time to wait for the end of the log of an agent that has exited."""


def copy_code(to: Path) -> Path:
    """Copies the three packages, so that a test may change them. The files that Python compiled are copied too:
    without them every agent would compile all modules at its start."""
    for package in ("discovery", "agent", "tui"):
        shutil.copytree(ROOT / package, to / package, ignore=NO_ARCHIVE)
    return to


class Agent:
    """Runs one agent. `events` holds the event objects of its JSON log, each with `seen_at` (monotonic)."""

    def __init__(
        self, fleet: Fleet, name: str, mesh: str, kind: str, argv: list[str], env: dict[str, str]
    ) -> None:
        self.fleet, self.name, self.mesh, self.kind, self.argv, self.env = fleet, name, mesh, kind, argv, env
        self.events: list[dict[str, Any]] = []
        self.lines: list[str] = []
        self.process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._reader: threading.Thread | None = None

    def start(self) -> Agent:
        self.events, self.lines = [], []
        log, written = os.pipe()
        try:
            if preloaded.can_fork(self.argv, self.env):
                self.process = preloaded.start(self.argv, self.env, NULL, written)
            else:
                self.process = subprocess.Popen(
                    self.argv,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=written,
                    env=self.env,
                )
        finally:
            os.close(written)
        self._reader = threading.Thread(target=self._read, args=(log,), daemon=True)
        self._reader.start()
        return self

    def _read(self, log: int) -> None:
        with os.fdopen(log, "rb") as lines:
            for raw in lines:
                line = raw.decode("utf-8", "replace").rstrip("\n")
                self.lines.append(line)
                if line.startswith(loop_writes.PREFIX):
                    self.fleet.loop_writes.add(line)
                with contextlib.suppress(ValueError):
                    event = json.loads(line)
                    if isinstance(event, dict):
                        self.events.append({**event, "seen_at": time.monotonic()})

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def signal(self, number: int) -> float:
        """Sends a signal. Returns the monotonic time just before."""
        at = time.monotonic()
        os.kill(self.pid, number)
        return at

    def wait_exit(self, timeout_s: float = DEFAULT_WAIT_S) -> int:
        """Returns the exit status once the log has been read to its end. A child may keep the log open for longer."""
        assert self.process is not None
        status = self.process.wait(timeout_s)
        if self._reader is not None:
            self._reader.join(LOG_END_S)
        return status

    def of(self, kind: str, **fields: Any) -> list[dict[str, Any]]:
        """Returns the events of this kind with these values, so far. `frm` stands for the key `from`."""
        fields = {("from" if k == "frm" else k): v for k, v in fields.items()}
        return [
            e
            for e in list(self.events)
            if e.get("kind") == kind and all(e.get(k) == v for k, v in fields.items())
        ]

    def wait(self, kind: str, timeout_s: float = DEFAULT_WAIT_S, **fields: Any) -> dict[str, Any]:
        """Waits for the first such event and returns it."""
        found: list[dict[str, Any]] = wait_until(
            lambda: self.of(kind, **fields),
            lambda: f"{kind} {fields} in the log of {self.name}; last lines: {self.lines[-5:]}",
            timeout_s,
        )
        return found[0]

    @property
    def trail(self) -> list[str]:
        """Returns the states that this node reported for itself, in order. One that only the machine's load has made
        `degraded` counts as `alive`."""
        states, is_starved = list[str](), False
        for event in self.of("node.state_changed", node=self.name):
            was_starved, state = is_starved, event["to"]
            if event["from"] == "alive" and state == "degraded":
                is_starved = event["reason"].startswith("loop late") and "," not in event["reason"]
            elif state == "alive":
                is_starved = False
            if not ((is_starved or was_starved) and {event["from"], state} == {"alive", "degraded"}):
                states.append("alive" if is_starved and state == "degraded" else state)
        return states

    def stop(self) -> None:
        if self.process is None or self.process.poll() is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGCONT)
            os.kill(self.pid, signal.SIGTERM)
        try:
            self.process.wait(3)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(DEFAULT_WAIT_S)


@functools.cache
def _unused_socket() -> socket.socket:
    unused = socket.socket()
    unused.bind(("127.0.0.1", 0))
    atexit.register(unused.close)
    return unused


def closed_port() -> int:
    """Returns a port that refuses connections. It stands in for sshd's, so that no test talks to that of this machine."""
    return int(_unused_socket().getsockname()[1])


class Fleet:
    """Runs agents of one home on loopback. Use as a context manager. No agent can reboot this machine: such a job fails,
    unless a test gives the agent a stand-in for the command."""

    def __init__(self, home: Path, **env: str) -> None:
        self.home = home
        self.agents: dict[str, Agent] = {}
        self.loop_writes: set[str] = set()
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("QD_") and k != "SSH_AUTH_SOCK"}
        self.env |= {
            "QD_CPU_BUDGET": "100",
            "QD_MEM_BUDGET": "100",
            "QD_RTT_LIMIT": "30s",  # else a busy machine has nodes keep copies from each other for five minutes
            "QD_IGNORE_DISKS": "*",
            "QD_IGNORE_HARDWARE": "*",
            "QD_REBOOT_COMMAND": "false",
            "QD_SSH_PORT": str(closed_port()),
            "HOME": str(home),
            "NO_COLOR": "1",
            "QD_NO_MDNS": "1",
            "QD_PERSIST": "0",
            **NO_SOURCES,
            **env,
        }

    def __enter__(self) -> Fleet:
        return self

    def __exit__(self, *_: object) -> None:
        for agent in self.agents.values():
            if agent.running:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(agent.pid, signal.SIGCONT)
                    os.kill(agent.pid, signal.SIGTERM)
        for agent in self.agents.values():
            agent.stop()
        assert not self.loop_writes, "use agent.system.files.disk_threads for:\n" + "\n".join(
            sorted(self.loop_writes)
        )

    def qd(
        self, *words: str, home: Path | None = None, timeout_s: float = 60.0, **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Runs `qd` without a terminal."""
        argv = [str(BIN / "qd"), words[0], "--home", str(home or self.home), *words[1:]]
        return preloaded.run(argv, {**self.env, **env}, timeout_s)

    def qd_json(self, *words: str, **more: Any) -> Any:
        """Returns the JSON document that a command prints, whatever its exit status."""
        done = self.qd(*words, "--json", **more)
        assert done.stdout.strip(), f"{words}: exit {done.returncode}, {done.stderr}"
        return json.loads(done.stdout)

    def init(self, mesh: str = "alpha") -> None:
        """Creates a mesh like `qd init`, without a process."""
        create_mesh(Home.open(self.home), mesh)

    def agent(
        self, name: str, *flags: str, mesh: str = "alpha", kind: str = "compute", join: Agent | None = None
    ) -> Agent:
        """Prepares an agent; `.start()` runs it."""
        argv = [
            str(BIN / "qd-agent"),
            "--home",
            str(self.home),
            "--mesh",
            mesh,
            "--kind",
            kind,
            "--name",
            name,
        ]
        argv += ["--bind", "127.0.0.1", "--port", "0", "--no-mdns", "--log", "json", *flags]
        if join is not None:
            argv += ["--join", self.addr(join)]
        self.agents[name] = Agent(self, name, mesh, kind, argv, dict(self.env))
        return self.agents[name]

    def admit(self, pub: bytes, name: str, mesh: str = "alpha") -> None:
        """Admits a node key with this home's operator key. The home's agents find the record when the node calls."""
        home = Home.open(self.home)
        fields = {"nodes": [{"pub": pub, "name": name, "secrets": True}]}
        record = signed_record(read_identity(home.operator_key_file, "key"), "admit", mesh, fields, wall_ms())
        assert AccessFile(home, mesh).add([record]).added

    def boot(
        self, *names: str, flags: tuple[str, ...] = (), mesh: str = "alpha", kind: str = "compute"
    ) -> list[Agent]:
        """Starts agents and waits until each has an answer from every other one. Only then can an agent be a witness
        of another one's end."""
        agents = [self.agent(name, *flags, mesh=mesh, kind=kind).start() for name in names]
        self.converged(agents)
        for agent in agents:
            wait_until(
                lambda agent=agent: all(
                    r["rtt_ms"] is not None for r in self.rows(agent).values() if r["source"] == "gossip"
                ),
                f"{agent.name} has an answer from everybody",
            )
        return agents

    def converged(self, agents: list[Agent], timeout_s: float = DEFAULT_WAIT_S) -> None:
        """Waits until each of these agents is ready and has met every other one."""
        for one in agents:
            one.wait("node.ready", timeout_s)
        for one in agents:
            for other in agents:
                if one is not other:
                    one.wait("node.joined", timeout_s, node=other.name)

    def addr(self, agent: Agent) -> str:
        path = self.home / "run" / f"{agent.mesh}.{agent.name}.json"
        wait_until(path.exists, f"{path.name}")
        return str(json.loads(path.read_text())["addr"])

    def entry(self, agent: Agent) -> RunEntry:
        """Returns the agent's entry in `run/`, once it exists."""
        path = self.home / "run" / f"{agent.mesh}.{agent.name}.json"
        found: RunEntry = wait_until(lambda: RunEntry.read(path), f"run file of {agent.name}")
        return found

    def ask(self, agent: Agent, what: Callable[[Client], Awaitable[Any]]) -> Any:
        """Asks one agent over a link of its own, as a command does, but without a process. Asks again if a running
        agent is too busy to answer within a command's limit of a second."""

        async def go() -> Any:
            async with await attach_entry(Home.open(self.home), self.entry(agent)) as client:
                return await what(client)

        end = time.monotonic() + DEFAULT_WAIT_S
        while True:
            try:
                return asyncio.run(go())
            except Unreachable:
                if not agent.running or time.monotonic() > end:
                    raise

    def rows(self, via: Agent | str) -> dict[str, dict[str, Any]]:
        """Returns one node's view by node name. Runs `qd nodes` if this fleet did not start the node."""
        agent = self.agents.get(via) if isinstance(via, str) else via
        if agent is None:
            return {row["name"]: row for row in self.qd_json("nodes", "--via", via)}
        return {row.name: row.data for row in self.ask(agent, lambda client: client.nodes())}

    def meshes(self, via: Agent) -> dict[str, dict[str, Any]]:
        """Returns the meshes in one node's view, by name."""
        return {row["mesh"]: row for row in self.ask(via, lambda client: client.meshes())}

    def node(self, agent: Agent) -> dict[str, Any]:
        """Returns a node's page about itself."""
        return dict(self.ask(agent, lambda client: client.node(client.id)))

    def foreign(self, agent: Agent) -> int:
        """Returns how many packets under another key a node has rejected. Keys have an id of one byte: one stranger in
        some hundred has the same id by chance, and its packets are counted as forged."""
        counters = self.node(agent)["counters"]
        return int(counters.get("unknown_key", 0)) + int(counters.get("forged", 0))
