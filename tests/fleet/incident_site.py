"""Seven nodes in two meshes, each on a simulated host, for incidents that are solved in the console alone."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.fleet.harness import BIN, Agent, copy_code
from tests.fleet.namespaces import Host, Lan
from tests.fleet.terminal import Terminal
from tests.needs import wrong_clock
from tests.waiting import wait_until

ALPHA = ("gate", "db-1", "web-1", "web-2", "job-1")
BETA = ("east", "cache-1")
GATEWAYS = {"gate": "alpha", "east": "beta"}
SLEEPS = "exec sleep 100000"


def daemon(name: str, script: str, on: str, *more: str) -> str:
    """Returns the entry of a shell script in a spec."""
    return "\n".join(
        [
            "[[daemon]]",
            f'name = "{name}"',
            f"command = ['sh', '-c', '''{script}''']",
            f'on = "{on}"',
            *more,
            "",
        ]
    )


SPEC = daemon("db", f"echo ready; {SLEEPS}", "node=db-1") + daemon(
    "web", "while true; do echo GET /; sleep 2; done", "tag.role=web", "all = true"
)


def _unmount(folder: Path) -> None:
    subprocess.run(["umount", "--lazy", folder], check=True)


class Site:
    """The hosts with their agents, and a laptop on the same network."""

    def __init__(self, lan: Lan, base: Path, stack: contextlib.ExitStack) -> None:
        self.lan, self.base, self._stack = lan, base, stack
        self.hosts: dict[str, Host] = {}
        self.agents: dict[str, Agent] = {}
        self.code = copy_code(base / "code")
        """Copy of the agent's code that job-1 runs. A test may change it."""
        self.lost = ""
        """The host whose plug was pulled last."""
        for name in (*ALPHA, *BETA):
            self._start(name)
        for agent in self.agents.values():
            agent.wait("node.ready", 60)
        for name in self.agents:
            self._wait_until_alive(name)
        self.laptop = lan.host()
        self.apply(SPEC)

    def _start(self, name: str) -> None:
        mesh = "alpha" if name in ALPHA else "beta"
        host = self.hosts[name] = self.lan.host(**({"PYTHONPATH": str(self.code)} if name == "job-1" else {}))
        if name == "gate":
            host.fleet.init("beta")
        if name == "db-1":
            self.small_disk.mkdir(parents=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", self.small_disk], check=True)
            self._stack.callback(_unmount, self.small_disk)
        flags = ["--tag", "role=web"] if name.startswith("web") else []
        if name == "east":
            flags += ["--backbone", self.hosts["gate"].seed]
        gateway = next(gate for gate, of in GATEWAYS.items() if of == mesh)
        join = None if name == gateway else self.hosts[gateway]
        kind = "gateway" if name in GATEWAYS else "compute"
        agent = self.agents[name] = host.agent(name, *flags, join=join, kind=kind, mesh=mesh)
        if name == "job-1":
            program = agent.argv.index(str(BIN / "qd-agent"))
            agent.argv[program : program + 1] = [sys.executable, "-P", "-m", "agent.cli"]
        agent.start()

    @property
    def small_disk(self) -> Path:
        """The disk of db-1, which a test can fill."""
        return self.hosts["db-1"].fleet.home / "state"

    def fill_disk(self) -> None:
        """Writes a file until the disk of db-1 has no room left."""
        with (self.small_disk / "dump").open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))

    def new_key(self) -> Path:
        """Returns the key of an operator who may only look."""
        key = self.base / "night"
        if not key.exists():
            make = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "night@laptop", "-f", str(key)]
            subprocess.run(make, check=True)
        self.qd("operators", "grant", f"{key}.pub", "--role", "observe")
        return key

    def qd(self, *words: str, on: str = "gate") -> str:
        done = self.hosts[on].qd(*words)
        assert done.returncode == 0, (words, done.stdout, done.stderr)
        return done.stdout

    def apply(self, spec: str, mesh: str = "alpha") -> None:
        """Applies a spec in the way of a colleague."""
        file = self.base / "spec.toml"
        file.write_text(spec)
        via = next(gate for gate, of in GATEWAYS.items() if of == mesh)
        self.qd("apply", str(file), "--via", via, on=via)

    def rows(self, *words: str) -> list[dict[str, Any]]:
        """Returns the rows of a command, as the gateway of alpha reports them."""
        rows: list[dict[str, Any]] = self.hosts["gate"].asked(*words)
        return rows

    def runs(self, name: str, count: int = 1) -> bool:
        """Returns True if a daemon runs on as many nodes, and well."""
        rows = [row for row in self.rows("daemons") if row["name"] == name and row["state"] == "running"]
        return len(rows) == count and all(row["health"] in (None, "healthy") for row in rows)

    def node(self, name: str) -> dict[str, Any]:
        return next((row for row in self.rows("nodes", "--all") if row["name"] == name), {"state": None})

    def pull_plug(self, name: str) -> None:
        """Ends everything that runs on a host, and its network, at once."""
        self.lost, host = name, self.hosts[name]
        host.cut()
        found = subprocess.run(["ip", "netns", "pids", host.namespace], capture_output=True, text=True)
        for pid in found.stdout.split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), 9)
        self.agents[name].wait_exit()

    def switch_on(self, name: str) -> None:
        """Starts a host again."""
        self.hosts[name].mend()
        agent = self.agents[name]
        agent.process = None
        agent.start()
        self._wait_until_alive(name)

    def _wait_until_alive(self, name: str) -> None:
        wait_until(lambda: self.node(name)["state"] == "alive", f"{name} is alive")

    def set_clock(self, name: str, offset: str = "") -> None:
        """Starts the agent of a host again, with a clock that is wrong by `offset`, such as `+1h`."""
        agent = self.agents[name]
        agent.signal(signal.SIGTERM)
        agent.wait_exit()
        agent.env.pop("LD_PRELOAD", None)
        if offset:
            agent.env |= wrong_clock(offset)
        self.switch_on(name)

    @contextlib.contextmanager
    def console(self, *words: str, columns: int = 160, rows: int = 45) -> Iterator[Terminal]:
        """Opens the console on the laptop."""
        fleet = self.laptop.fleet
        argv = [*self.laptop.inside, str(BIN / "qd"), "console", "--home", str(fleet.home)]
        argv += ["--attach", self.hosts["gate"].seed, *words]
        with Terminal(argv, {**fleet.env, "QD_NO_MDNS": "1"}, columns, rows) as screen:
            yield screen
