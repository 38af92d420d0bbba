"""Simulates hosts and switches with network namespaces, which the test creates and removes. Needs root.

Hosts of different segments share no network. A host reaches another segment only if it has an interface there, or
through a `nat` router: nothing else forwards packets.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.fleet import preloaded
from tests.fleet.harness import BIN, Agent, Fleet
from tests.needs import need
from tests.waiting import wait_until

SLOW_WIRE = Path(__file__).with_name("slow_wire.py")


def _run(*words: str) -> None:
    subprocess.run(words, check=True, capture_output=True, timeout=60)


def need_namespaces() -> None:
    """Skips the test if network namespaces can't be created."""
    need("ip", root=True)
    probe = f"qdprobe{os.getpid()}"
    made = subprocess.run(["ip", "netns", "add", probe], capture_output=True, timeout=60)
    if made.returncode != 0:
        pytest.skip(f"network namespaces can't be made here: {made.stderr.decode().strip()}")
    subprocess.run(["ip", "netns", "del", probe], capture_output=True, timeout=60)


class Segment:
    """A switch and its network, 10.77.NUMBER.0/24."""

    def __init__(self, lan: Lan, number: int) -> None:
        self.lan, self.number = lan, number
        self.namespace = f"{lan.prefix}sw{number or ''}"
        self.router: str | None = None
        """The address of the default gateway, if a `nat` router serves this segment."""

    def address(self, number: int) -> str:
        return f"10.77.{self.number}.{number}"

    def plug(self, namespace: str, number: int, interface: str) -> None:
        """Connects a namespace to this segment, with address `number` of the network."""
        port = f"p{number}"
        _run(
            *("ip", "-n", self.namespace, "link", "add", port, "type", "veth"),
            *("peer", "name", interface, "netns", namespace),
        )
        _run("ip", "-n", self.namespace, "link", "set", port, "master", "br0", "up")
        _run("ip", "-n", namespace, "addr", "add", f"{self.address(number)}/24", "dev", interface)
        _run("ip", "-n", namespace, "link", "set", interface, "up")
        if self.router is not None:
            _run("ip", "-n", namespace, "route", "add", "default", "via", self.router)


class Host:
    """A simulated host: a namespace with an interface in each of its segments, and a home of its own with the keys of
    the same meshes."""

    def __init__(self, lan: Lan, number: int, fleet: Fleet, segments: tuple[Segment, ...]) -> None:
        self.lan, self.number, self.fleet, self.segments = lan, number, fleet, segments
        self.namespace = f"{lan.prefix}h{number}"
        self.port = 7420

    @property
    def address(self) -> str:
        return self.segments[0].address(self.number)

    @property
    def seed(self) -> str:
        return self.seed_on(self.segments[0])

    def seed_on(self, segment: Segment) -> str:
        """Returns the address by which agents of that segment join this host's agent."""
        return f"{segment.address(self.number)}:{self.port}"

    def _shared_with(self, other: Host) -> Segment:
        """Returns a segment that both hosts are in, or else the first one of the other host."""
        return next((s for s in other.segments if s in self.segments), other.segments[0])

    def agent(
        self, name: str, *flags: str, join: Host | None = None, kind: str = "compute", mesh: str = "alpha"
    ) -> Agent:
        """Prepares an agent on this host; `.start()` runs it."""
        agent = self.fleet.agent(name, *flags, kind=kind, mesh=mesh)
        words = agent.argv
        words[words.index("--bind") + 1] = "0.0.0.0"
        words[words.index("--port") + 1] = str(self.port)
        if join is not None:
            words += ["--join", join.seed_on(self._shared_with(join))]
        agent.argv = [*self.inside, *words]
        return agent

    @property
    def inside(self) -> list[str]:
        """Returns the first words of every command line that runs on this host."""
        return [*preloaded.IN_NAMESPACE, self.namespace]

    def qd(self, *words: str, timeout_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        argv = [*self.inside, str(BIN / "qd"), words[0], "--home", str(self.fleet.home), *words[1:]]
        return preloaded.run(argv, self.fleet.env, timeout_s)

    def asked(self, *words: str) -> Any:
        """Returns the JSON document that a command prints. Runs the command again if its agent was too busy to
        answer."""

        def answer() -> list[Any]:
            done = self.qd(*words, "--json")
            was_busy = re.search("answer|respond|response", done.stderr)
            assert done.stdout.strip() or was_busy, (words, done.stderr)
            return [json.loads(done.stdout)] if done.stdout.strip() else []

        return wait_until(answer, f"an answer to {' '.join(words)}")[0]

    def reaches(self, address: str, port: int) -> bool:
        """Returns true if a TCP connection from this host to that address succeeds within a second."""
        words = f"exec 3<>/dev/tcp/{address}/{port}"
        done = subprocess.run(
            [*self.inside, "timeout", "1", "bash", "-c", words], capture_output=True, timeout=60
        )
        return done.returncode == 0

    def cut(self) -> None:
        """Unplugs all network cables of this host."""
        for segment in self.segments:
            _run("ip", "-n", segment.namespace, "link", "set", f"p{self.number}", "down")

    def mend(self) -> None:
        """Plugs the cables in again."""
        for segment in self.segments:
            _run("ip", "-n", segment.namespace, "link", "set", f"p{self.number}", "up")

    @contextlib.contextmanager
    def slow(self, ms: int) -> Iterator[None]:
        """Delays all packets of this host's first interface by `ms`, in each direction, while the context is open."""
        namespace, port = self.segments[0].namespace, f"p{self.number}"
        far, near = f"far{self.number}", f"near{self.number}"
        _run("ip", "-n", namespace, "link", "add", far, "type", "veth", "peer", "name", near)
        _run("ip", "-n", namespace, "link", "set", far, "master", "br0", "up")
        _run("ip", "-n", namespace, "link", "set", near, "up")
        _run("ip", "-n", namespace, "link", "set", port, "nomaster")
        words = ["ip", "netns", "exec", namespace, sys.executable, str(SLOW_WIRE), port, near, str(ms)]
        with subprocess.Popen(words) as carrying:
            try:
                yield
            finally:
                carrying.kill()
                _run("ip", "-n", namespace, "link", "del", far)
                _run("ip", "-n", namespace, "link", "set", port, "master", "br0")

    def swallow(self, *addresses: str) -> None:
        """Drops TCP packets from this host to these addresses from now on, without an error. All other traffic
        passes."""
        rule = f"meta l4proto tcp ip daddr {{ {', '.join(addresses)} }} drop"
        chain = f"chain out {{\ntype filter hook output priority 0;\n{rule}\n}}"
        _run(*self.inside, "nft", f"table ip swallows {{\n{chain}\n}}")


class Lan:
    """Creates switches and hosts on them. It begins with one switch."""

    ROUTER = 254
    """The number of a router's address in each of its networks."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.prefix = f"qd{os.getpid() % 100_000}"
        self.hosts: list[Host] = []
        self.segments: list[Segment] = []
        self._made: list[str] = []

    def __enter__(self) -> Lan:
        try:
            self.segment()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _add(self, name: str, *, forwards: bool = False) -> None:
        _run("ip", "netns", "add", name)
        self._made.append(name)
        _run("ip", "-n", name, "link", "set", "lo", "up")
        forward = f"echo {int(forwards)} > /proc/sys/net/ipv4/ip_forward"
        _run("ip", "netns", "exec", name, "sh", "-c", forward)

    def segment(self) -> Segment:
        """Adds a switch that is connected to no other one."""
        segment = Segment(self, len(self.segments))
        self._add(segment.namespace)
        _run("ip", "-n", segment.namespace, "link", "add", "br0", "type", "bridge")
        _run("ip", "-n", segment.namespace, "link", "set", "br0", "up")
        self.segments.append(segment)
        return segment

    def nat(self, inside: Segment, outside: Segment) -> None:
        """Adds a router as in a home network: hosts inside can connect to the outside, and nobody outside can connect
        in. Hosts must be plugged in after it."""
        need("nft")
        name = f"{self.prefix}nat{inside.number}"
        self._add(name, forwards=True)
        inside.plug(name, self.ROUTER, "inside")
        outside.plug(name, self.ROUTER, "outside")
        inside.router = inside.address(self.ROUTER)
        rules = """
            table ip home {
                chain out { type nat hook postrouting priority 100; oifname "outside" masquerade; }
                chain through {
                    type filter hook forward priority 0; policy drop;
                    ct state established,related accept
                    iifname "inside" accept
                }
            }
        """
        _run("ip", "netns", "exec", name, "nft", rules)

    def host(self, *segments: Segment, **env: str) -> Host:
        """Adds a host with an interface in each of these segments (by default in the first one). The first host's home
        creates mesh alpha; later hosts get a copy of its config."""
        number = len(self.hosts) + 1
        fleet = Fleet(self.base / f"host{number}", **env)
        del fleet.env["QD_NO_MDNS"]  # multicast stays in the simulated network
        if self.hosts:
            config = self.hosts[0].fleet.home / "config"
            # The first host's agent may be replacing a file.
            shutil.copytree(config, fleet.home / "config", ignore=shutil.ignore_patterns("*.tmp"))
        else:
            fleet.init()
        host = Host(self, number, fleet, segments or (self.segments[0],))
        self._add(host.namespace)
        for i, segment in enumerate(host.segments):
            segment.plug(host.namespace, number, f"eth{i}")
        self.hosts.append(host)
        return host

    def __exit__(self, *_: object) -> None:
        for host in self.hosts:
            host.fleet.__exit__()
        for name in reversed(self._made):
            with contextlib.suppress(subprocess.SubprocessError):
                _run("ip", "netns", "del", name)


@contextlib.contextmanager
def lan(base: Path) -> Iterator[Lan]:
    need_namespaces()
    with Lan(base) as made:
        yield made
