"""Growth with the number of hosts, each with a check, pending upgrades and disks, in a mesh with a contact: the console's
first screen, lists from all hosts, and the bytes that a host sends. Measured with real agents, and with simulated ones."""

import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean, median

import psutil

from agent.protocol.lists import LISTS
from agent.protocol.lists.listing import Query
from agent.system.home import Home
from bench.console import on_terminal
from bench.figures import Figure
from bench.fleet import BIN, Fleet, Hangar, end, environment, wait_until_calm
from bench.idle import Sniffer, run_time_s
from bench.views import Seen
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.stand_in_apt import StandInApt
from tests.fleet.web_site import WebSite
from tests.waiting import wait_until
from tui.client.dial.connect import attach_entry

FEW_AGENTS = 25
MANY_AGENTS = 50
"""Default for `--nodes`. A hundred agents can overload two cores for minutes."""
SIMULATED = (100, 1_000)
LISTED = ("disks", "patches", "checks")
PENDING = 20
ATTEMPTS = 4
RUNS, LIST_RUNS = 5, 15
SPREAD = 1.25
"""Factor by which a figure may grow faster than the number of hosts before that is more than noise."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    yield from simulated(hangar)
    yield from real(hangar, (4, 10) if hangar.quick else (FEW_AGENTS, hangar.nodes(MANY_AGENTS)))


def real(hangar: Hangar, sizes: Sequence[int]) -> Iterator[Figure]:
    found = []
    with tempfile.TemporaryDirectory() as place, WebSite() as site, AlertReceiver() as receiver:
        apt = StandInApt(Path(place, "apt"))
        apt.offer(PENDING)
        for size in sizes:
            fleet = hangar.empty()
            fleet.env |= apt.env
            fleet.boot(size)
            give_checks(fleet.home, size, site, receiver)
            wait_until_calm()
            _wait_for_packages(fleet.home, size)
            time.sleep(hangar.runs(30, 10))
            sent = _sent(fleet, hangar.runs(40, 10))
            found.append([*_looks(fleet.home, "n00", size), *sent])
        hangar.clear()
    yield from _compared("agents", sizes, found)


def simulated(hangar: Hangar) -> Iterator[Figure]:
    """The one real agent sends the alerts and keeps the checks, so it is the busiest host."""
    hangar.clear()
    found, sizes = [], (30, 100) if hangar.quick else SIMULATED
    for size in sizes:
        with tempfile.TemporaryDirectory() as place, WebSite() as site, AlertReceiver() as receiver:
            apt, home = StandInApt(Path(place, "apt")), Home.open(Path(place, "home"))
            apt.offer(PENDING)
            with _played(home, size, apt) as player:
                give_checks(home, size, site, receiver)
                _wait_for_packages(home, size)
                time.sleep(hangar.runs(20, 5))
                window_s, before, used_s = hangar.runs(60, 10), _count(player), run_time_s(player.pid)
                time.sleep(window_s)
                sent, cpu = _count(player) - before, run_time_s(player.pid) - used_s
                found.append(
                    [
                        *_looks(home, "me", size),
                        Figure(
                            "sent by the busiest host, without seal and headers", "B/s", [sent / window_s]
                        ),
                        Figure(
                            "its processor time, with that of the simulation",
                            "% of a core",
                            [100 * cpu / window_s],
                        ),
                    ]
                )
    yield from _compared("simulated hosts", sizes, found)


def _compared(hosts: str, sizes: Sequence[int], found: Sequence[Sequence[Figure]]) -> Iterator[Figure]:
    """Yields each figure for both sizes. The limit of the larger is that of growth in proportion."""
    few, many = sizes
    for small, large in zip(*found, strict=True):
        yield Figure(f"{few:,} {hosts}: {small.what}", small.unit, small.samples)
        bar = small.median * many / few * SPREAD if small.samples else None
        yield Figure(f"{many:,} {hosts}: {large.what}", large.unit, large.samples, bar)


@contextlib.contextmanager
def _played(home: Home, size: int, apt: StandInApt) -> Iterator[subprocess.Popen[bytes]]:
    argv = [sys.executable, "-m", "bench.played_hosts", str(home.root), str(size)]
    env = environment(home) | apt.env
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=env
    ) as player:
        try:
            _count(player)
            yield player
        finally:
            end([player])


def _count(player: subprocess.Popen[bytes]) -> int:
    """Returns the bytes that the real agent among simulated hosts has sent."""
    assert player.stdin is not None and player.stdout is not None
    player.stdin.write(b"\n")
    player.stdin.flush()
    return int(player.stdout.readline())


def give_checks(home: Home, size: int, site: WebSite, receiver: AlertReceiver) -> None:
    """Gives the mesh a contact, and a check for each of its future hosts."""
    spec = Path(str(home.root), "spec.toml")
    spec.write_text("".join(f'[[check]]\nname = "site-{n}"\nurl = "{site.url}/{n}"\n' for n in range(size)))
    _run_when_idle(home, "contacts", "add", "phone", receiver.url, "--no-test")
    _run_when_idle(home, "apply", str(spec), "--yes")


def _run_when_idle(home: Home, *arguments: str) -> None:
    """Runs `qd`, with retries. A change gives all agents work at once, so each attempt waits for an idle machine."""
    argv = [str(BIN / "qd"), "--home", str(home.root), "--via", home.running()[0].name, *arguments]
    for _ in range(ATTEMPTS):
        wait_until_calm()
        result = subprocess.run(argv, env=environment(home), capture_output=True, text=True, check=False)
        if result.returncode == 0:
            return
        print(" ", *result.stderr.splitlines()[-1:], file=sys.stderr)
    raise RuntimeError(f"qd {arguments[0]} failed {ATTEMPTS} times")


def _wait_for_packages(home: Home, size: int) -> None:
    via = home.running()[0].name
    wait_until(
        lambda: asyncio.run(_fetch(home, via, "patches"))[1] >= size, "all have read their packages", 180
    )


async def _fetch(home: Home, via: str, name: str) -> tuple[float, int]:
    """Returns the seconds that a list takes on an open link, and the number of hosts or checks in it."""
    async with await attach_entry(
        home, next(each for each in home.running() if each.name == via), timeout_s=60
    ) as client:
        began = time.monotonic()
        # For a full answer each host starts a Python that looks at its units. Here all would share the same cores.
        rows = (await client.fetch(LISTS[name], Query(brief=name == "patches"))).wire_form().rows
        return time.monotonic() - began, len({row.get("node") or row["name"] for row in rows})


def _looks(home: Home, via: str, size: int) -> Iterator[Figure]:
    """Measures the lists and the console. The first call of a list, which opens the links to all hosts, is left out."""
    for name in LISTED:
        wait_until(lambda name=name: asyncio.run(_fetch(home, via, name))[1] >= size, f"{name} of all hosts")  # type: ignore[misc]
        walls = []
        for _ in range(LIST_RUNS):
            took_s = asyncio.run(_fetch(home, via, name))[0]
            walls.append(1000 * took_s)
            time.sleep(took_s)
        yield Figure(f"the list {name}", "ms", walls)
    walls, used = [], []
    for _ in range(RUNS):
        began = time.monotonic()
        with on_terminal(Path(str(home.root)), ["--via", via], 160, 45) as (process, main):
            Seen(process, main).until("n1" if size > 10 else via)
            walls.append(1000 * (time.monotonic() - began))
            used.append(1000 * run_time_s(process.pid))
    yield Figure("the console's first screen with hosts", "ms", walls)
    yield Figure("the console's first screen with hosts: its processor time", "ms", used)


def _sent(fleet: Fleet, window_s: float) -> list[Figure]:
    """Measures what each agent sends to the others, in IP bytes. Needs root."""
    owners = {agent.pid: {int(fleet.entry(agent)["addr"].rpartition(":")[2])} for agent in fleet.running()}
    listening = {port for ports in owners.values() for port in ports}
    began = time.monotonic()
    with Sniffer(listening) as sniffer:
        for _ in range(int(window_s / 5)):
            for link in psutil.net_connections("tcp"):
                if link.pid in owners and link.raddr and link.raddr.port in listening:
                    owners[link.pid].add(link.laddr.port)
            time.sleep(5)
    took_s = time.monotonic() - began
    rates = [sum(sniffer.by_port[port] for port in ports) / took_s for ports in owners.values()]
    return [
        Figure(what, "B/s", [of(rates)] * sniffer.ok)
        for what, of in (
            ("sent by the median host", median),
            ("sent on average", mean),
            ("sent by the busiest host", max),
        )
    ]
