"""The events of each day. Hosts a and b run all month, so whatever leaks adds up there; c, d and e crash and reboot."""

import contextlib
import os
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from agent.chain.admin.admin_rules import JOBS_MAX
from agent.chain.replication.store_upkeep import RETENTION
from agent.chain.verify import NODE_CHAIN
from agent.patches.package_state import REFRESH_FILE
from agent.protocol.lists import LISTS
from discovery.errors import Unreachable
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.fork_server import ForkServer
from tests.fleet.harness import BIN, ROOT, Agent, Fleet
from tests.fleet.month.clock import DAY_S, Clock
from tests.fleet.node_files import chain_sizes
from tests.fleet.stand_in_apt import StandInApt
from tests.fleet.terminal import Terminal
from tests.fleet.web_site import WebSite
from tests.waiting import wait_until

STEADY, UNSTEADY = ("a", "b"), ("c", "d", "e")
HOSTS = (*STEADY, *UNSTEADY)
CHECKS, FLAPPING = 10, 3
AGE_DAYS = 53
"""Calm days before the month. They fill the journals."""
FULL_COPY_BYTES = 0.95 * RETENTION[NODE_CHAIN][0]
"""The size from which a copy of a journal counts as full."""
SPEC = """
[[daemon]]
name = "app-{version}"
command = ["sh", "-c", "seq -f 'line %g of a program that has much to say' 2000; exec sleep 100000"]
all = true

[[daemon]]
name = "worker"
command = ["sleep", "100000"]
on = "node=a"

[[chain]]
name = "notes"

[[check]]
name = "backup"
heartbeat = "2d"

[[check]]
name = "release-{version}"
url = "{site}/release"

[[alert]]
name = "host down"
for = "1s"

[[alert]]
name = "service failed"
for = "1s"
"""
CHECK = '\n[[check]]\nname = "page-{n}"\nurl = "{site}/{n}"\nevery = "2s"\n'


class Month:
    """Five hosts with what surrounds them. `counts` has the number of events of each kind so far."""

    def __init__(self, folder: Path, days: int, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.clock, self._apt = Clock(folder / "clock", AGE_DAYS + days), StandInApt(folder / "apt")
        self._site, self.receiver = stack.enter_context(WebSite()), stack.enter_context(AlertReceiver())
        self.fleet = stack.enter_context(Fleet(folder / "home", **self.clock.env, **self._apt.env))
        self._fork_server = ForkServer(
            [sys.executable, "-m", "tests.fleet.preloaded"], self.fleet.env, folder=ROOT
        )
        """Forks each `qd`. That of the other tests has the real clock."""
        stack.callback(self._fork_server.close)
        (folder / "input").write_text("a line")
        self.counts = Counter[str]()
        self.day = 0

    def begin(self) -> None:
        self.fleet.init()
        self._apt.offer(0)
        for name in HOSTS:
            agent = self.fleet.agent(name, "--reboot-command", f"touch {self.folder / name}.reboot")
            agent.argv[:1] = [sys.executable, "-m", "tests.fleet.month.old_agent"]
            agent.start().wait("node.ready", 600)
        self._wait_for_hosts()
        self._qd("contacts", "add", "phone", self.receiver.url)
        self._apply_spec()
        self.pass_time(AGE_DAYS * DAY_S)
        self._copy_all_journals()
        for _ in range(JOBS_MAX):  # a list of jobs that is still filling would look like a leak
            self._run_job("true")

    def _copy_all_journals(self) -> None:
        """Gives each host a full copy of every other host's journal.

        A journal has three copies. While one of their hosts is down, the remaining host takes a fourth, and keeps it.
        That growth ends at the limit of a copy, but would look like a leak if it happened late in the month.
        """
        for name in UNSTEADY:
            running = [self.fleet.agents[host] for host in HOSTS if host != name]
            self.fleet.agents[name].stop()
            wait_until(partial(self._have_full_copies, running), f"full copies without {name}", 600, step_s=2)
            self.fleet.agents[name].start()
            self._wait_for_hosts()

    def _have_full_copies(self, agents: list[Agent]) -> bool:
        journals = {agent: NODE_CHAIN + agent.wait("node.ready")["id"] for agent in agents}
        for holder in agents:
            sizes = chain_sizes(self.fleet, holder)
            if any(sizes[journals[writer]] < FULL_COPY_BYTES for writer in agents if writer is not holder):
                return False
        return True

    def live_day(self) -> None:
        self.day += 1
        self._apply_spec()
        self._visit_with_consoles()
        self._flap_checks()
        self._crash_daemon()
        self._crash_host(self.fleet.agents[UNSTEADY[self.day % len(UNSTEADY)]])
        self._operate()
        self._patch()
        if self.day % 7 == 1:
            self._reboot()
        if self.day % 7 == 2:
            self._rent_host()
        self._apply_spec()

    def pass_time(self, seconds: int) -> None:
        self.clock.skip(seconds, self.fleet.home / "state")
        self._wait_for_hosts()

    def rows(self, name: str) -> list[dict[str, Any]]:
        """Returns a list as host a has it."""
        return list(
            self.fleet.ask(self.fleet.agents["a"], lambda client: client.fetch(LISTS[name])).wire_form().rows
        )

    def _qd(self, *words: str, status: int = 0) -> None:
        argv = [str(BIN / "qd"), "--home", str(self.fleet.home), "--via", "a", *words]
        with (self.folder / "input").open() as given, tempfile.TemporaryFile() as out:
            process = self._fork_server.start(
                argv, self.fleet.env, stdin=given.fileno(), stdout=out.fileno(), stderr=out.fileno()
            )
            ended = process.wait(600)
            out.seek(0)
            assert ended == status, (self.day, words, out.read()[-2000:])
        self.counts["commands"] += 1

    def _wait(self, name: str, what: str, holds: Callable[[list[dict[str, Any]]], Any]) -> Any:
        return wait_until(lambda: holds(self.rows(name)), f"day {self.day}: {what}", step_s=0.5)

    def _wait_for_hosts(self) -> None:
        def sees_all(name: str) -> bool:
            try:
                rows = self.fleet.rows(name)
            except Unreachable:
                assert self.fleet.agents[name].running
                return False  # The agent is still writing the records of the skipped days.
            return all(rows.get(host, {}).get("state") == "alive" for host in HOSTS)

        for name in HOSTS:
            self.fleet.agents[name].wait("node.ready")
        wait_until(lambda: all(map(sees_all, HOSTS)), f"day {self.day}: all are alive", 600, step_s=0.5)

    def _apply_spec(self) -> None:
        """Each spec replaces a daemon and a check by ones with new names."""
        self.counts["specs"] += 1
        version, site = self.counts["specs"], self._site.url
        checks = "".join(CHECK.format(n=n, site=site) for n in range(CHECKS))
        (self.folder / "spec.toml").write_text(SPEC.format(version=version, site=site) + checks)
        self._qd("apply", str(self.folder / "spec.toml"), "--yes")
        wanted = (f"app-{version}", "running")
        self._wait(
            "daemons",
            "the new daemons run",
            lambda rows: sum((row["name"], row["state"]) == wanted for row in rows) == len(HOSTS),
        )

    def _visit_with_consoles(self) -> None:
        """One console is the same each day. The other is on a new laptop, whose lid is closed every second day."""
        laptop = self.fleet.agent(f"laptop-{self.day}", kind="console").start()
        with Terminal([str(BIN / "qd"), "--home", str(self.fleet.home)], self.fleet.env) as console:
            console.shows("alpha", "alive")
            console.keys(*"234567891")
            self.fleet.agents["a"].wait("node.joined", node=laptop.name)
            console.keys("q")
            console.shows("LEFT")
        laptop.signal(signal.SIGKILL if self.day % 2 else signal.SIGTERM)
        laptop.wait_exit()
        self.counts["consoles"] += 2

    def _flap_checks(self) -> None:
        pages = [(self.day + n) % CHECKS for n in range(FLAPPING)]
        for status, state, ending in ((500, "down", "false"), (200, "up", "true")):
            self._site.statuses |= {f"/{n}": status + n * (status != 200) for n in pages}
            self._qd("heartbeat", "backup", "--", ending, status=status != 200)
            wanted = {(name, state) for name in ("backup", *(f"page-{n}" for n in pages))}
            self._wait(
                "checks",
                f"checks are {state}",
                lambda rows, wanted=wanted: wanted <= {(row["name"], row["state"]) for row in rows},
            )
        self.counts["failures of checks"] += FLAPPING + 1

    def _crash_daemon(self) -> None:
        killed: list[int | None] = [None]
        for _ in range(2):
            (pid,) = self._wait(
                "daemons",
                "the worker runs",
                lambda rows: [r["pid"] for r in rows if r["name"] == "worker" and r["pid"] not in killed],
            )
            os.kill(pid, signal.SIGKILL)
            killed.append(pid)
            self.counts["crashes of a daemon"] += 1

    def _crash_host(self, agent: Agent) -> None:
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
        self._wait("alerts", "host down fires", lambda rows: any(r["name"] == "host down" for r in rows))
        agent.start()
        self._wait_for_hosts()
        self.counts["crashes of a host"] += 1

    def _operate(self) -> None:
        self._qd("cordon", "b", "--yes")
        self._qd("uncordon", "b", "--yes")
        self._qd("run", *HOSTS, "--yes", "--", "sh", "-c", "seq 5000; exit 3", status=1)
        self._run_job("true")
        self._qd("copy", str(self.folder / "spec.toml"), f"a:{self.folder}/copy.toml", "--yes")
        self._qd("secrets", "set", "token")
        self._qd("append", "notes", "-")
        self._qd("silence", f"checks release-{self.counts['specs']}", "--for", "2h", "--yes")

    def _patch(self) -> None:
        """Upgrades become pending, and a rolling job ends that. It runs no package manager."""
        changed = self.fleet.home / "state/alpha" / REFRESH_FILE
        self._apt.offer(20, self.day)
        changed.touch()
        self._wait("patches", "upgrades are pending", lambda rows: {row["pending"] for row in rows} == {20})
        self._run_job("sh", "-c", f"seq 500; : > {self._apt.pending}; touch {changed}")

    def _run_job(self, *command: str) -> None:
        self._qd("run", "--rolling", "--settle", "0", "--yes", "--batch", "100%", *HOSTS, "--", *command)
        self.counts["rolling jobs"] += 1

    def _reboot(self) -> None:
        with ThreadPoolExecutor(1) as background:
            done = background.submit(self._qd, "reboot", *UNSTEADY, "--settle", "0", "--yes")
            wait_until(lambda: self._reboot_asked() or done.done(), "the job ends", 600, step_s=0.2)
            done.result()
        self._wait_for_hosts()
        self.counts["rolling jobs"] += 1

    def _reboot_asked(self) -> None:
        """Stops and starts the agents whose stand-in for `reboot` has left its note."""
        for note in self.folder.glob("*.reboot"):
            self.fleet.agents[note.stem].stop()
            note.unlink()
            self.fleet.agents[note.stem].start()
            self.counts["reboots"] += 1

    def _rent_host(self) -> None:
        """A new host comes, dies and is forgotten."""
        rented = self.fleet.agent(f"rented-{self.day}", "--max-role", "operate").start()
        self.fleet.agents["a"].wait("node.joined", node=rented.name)
        wait_until(lambda: self.fleet.rows("a")[rented.name]["rtt_ms"] is not None, "it has answered")
        rented.signal(signal.SIGKILL)
        self.fleet.agents["a"].wait("node.changed", node=rented.name, to="dead")
        self._qd("forget", rented.name, "--yes")
        self.counts["hosts that came and went"] += 1
