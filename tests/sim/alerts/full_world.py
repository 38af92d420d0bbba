"""Adds to `World` what hosts have beside a daemon: a unit, a container, a disk, a site with a check, a job and a clock.

Their rows come from the code that makes them in an agent, as far as that is pure.
"""

import math
from dataclasses import dataclass, field
from typing import Any

import msgspec

from agent.alerts.collect.view_row import WholeList
from agent.alerts.election.notifier_election import WRONG_CLOCK, Candidate
from agent.alerts.records.moment import Now
from agent.alerts.track.tracker import AlertTracker
from agent.chain.admin.admin_state import AdminState, Job
from agent.checks.aggregator import Aggregator
from agent.checks.check_rows import check_rows
from agent.checks.check_status import Now as Moment
from agent.checks.check_status import TimedResult
from agent.checks.host_outages import STARTUP_GRACE_S
from agent.checks.probers import Host as Member
from agent.checks.probers import Roster
from agent.checks.reports import Probed
from agent.host.services.expectations import Boot, Expectations
from agent.host.services.failing import FailingServices
from agent.host.services.guests import guest_expectations
from agent.host.services.guests.failed_backups import FailedBackups
from agent.host.services.guests.guest import Backup
from agent.host.services.restart_loops import Crash, repeated_crashes, with_repeated_crashes
from agent.host.services.service import UNKNOWN_CRASH_REASON, Service, mark_stale, with_crash
from agent.jobs.image_jobs import muted_services
from agent.jobs.job_rows import MeshView, job_rows
from agent.jobs.job_state import Progress, turns_of
from agent.protocol.lists.checks import ANSWERED, CONNECT, REFUSED
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.reading import Reading
from agent.rpc.doctor.unwatched import source_rows
from agent.spec.spec_file import CheckSpec
from agent.views.registry import VIEWS
from discovery.identity import id_text
from tests.sim.alerts.world import POLL_S, START_MS, Agent, Host, World

EVERY_S, CRASH_EVERY_S = 20.0, 10.0
"""Period of the checks, and of the container's crashes."""
SLOW_GAP_S = 20.0
"""Longest time for which a slow host's systemd and engine give no answer."""
GIB = 1 << 30


@dataclass(eq=False)
class FullHost(Host):
    wrong: dict[str, float] = field(default_factory=dict)
    """Since when each thing is wrong: `unit`, `loop`, `backup`, `disk`, `no room`, `site`, `systemd`."""
    removed: set[str] = field(default_factory=set)
    expectations: Expectations = field(default_factory=Expectations)
    """Outlasts the agent, as its journal does."""
    is_slow: bool = False
    clock_ms: int = 0
    """Error of its clock."""

    @property
    def serves(self) -> bool:
        return self.end != "silent"

    @property
    def about(self) -> dict[str, str]:
        return {"node": self.name, "node_id": id_text(self.id), "mesh": "alpha"}


class FullWorld(World):
    hosts: list[FullHost]
    admin = AdminState()
    job: tuple[Job, Progress] | None = None

    def new_agent(self, host, *, is_settled=False):
        return FullAgent(self, host, is_settled=is_settled)

    def candidate(self, host: FullHost) -> Candidate | None:
        start_ms, able = START_MS + round(host.started_s * 1000) + host.clock_ms, self.capabilities.needs
        tells = self.capabilities.pack(start_ms, able, handicap=WRONG_CLOCK * bool(host.clock_ms))
        return self.capabilities.parse(host.id, "compute", tells)


class FullAgent(Agent):
    world: FullWorld
    host: FullHost

    def __init__(self, world, host, *, is_settled=False):
        super().__init__(world, host, is_settled=is_settled)
        self.failing, self.aggregator = FailingServices(()), Aggregator()
        self.units = Reading[list[Service]]("systemd", [], lambda: world.now_s)
        self.containers = Reading[list[Service]]("podman", [], lambda: world.now_s)
        self.backups = FailedBackups("proxmox", host.expectations)
        self.services: list[Service] = []
        self.read_s = -math.inf
        self.probes: dict[tuple[int, int], TimedResult] = {}

    @property
    def now(self) -> Now:
        return Now(self.world.now_s, self.world.now.ms + self.host.clock_ms)

    def _turn(self) -> None:
        super()._turn()
        self.wake(POLL_S)

    def _read_fleet(self, tracker: AlertTracker) -> None:
        jobs = {"job": self.world.job} if self.world.job else {}
        turns = turns_of(jobs.values(), self.now.ms)
        tracker.muting.set_turns(turns.muted, self.now, turns.unmuted, muted_services(jobs, self.now.ms))
        tracker.has_wrong_clock = bool(self.host.clock_ms)
        if tracker.state is not self.world.admin:
            tracker.set_admin_state(self.world.admin)
        self.known.prune(self.now.ms)
        super()._read_fleet(tracker)

    def _poll(self, tracker: AlertTracker) -> None:
        linked, now = self._linked(), self.now
        silent = {host.name for host in self.world.hosts if host.id in self.present and host not in linked}
        own = [host.agent.own_rows() for host in linked]
        lists = {
            view: [row for rows in own for row in rows[view]] for view in ("daemons", "disks", "unwatched")
        }
        lists |= {"checks": self._check_rows(linked), "jobs": self._job_rows()}
        unread = {
            host.name
            for host in linked
            if host.agent.units.age_ms is None or host.agent.containers.age_ms is None
        }
        for name, rows in lists.items():
            whole = VIEWS[name].items(rows, now.s)
            brief = [
                row
                for row in whole
                if row.text("state") not in ("ok", "watched") and row.data.get("failing", True)
            ]
            missing = silent | unread if name == "daemons" else silent
            tracker.put_rows(tracker.views[name], brief, missing, now, WholeList(whole))

    # --- what this host says of itself

    def own_rows(self) -> dict[str, list[dict[str, Any]]]:
        host, now_s = self.host, self.world.now_s
        if now_s >= self.read_s + POLL_S:
            self.read_s, self.services = now_s, self._read_services()
        agent_age_ms = (now_s - self.born_s) * 1000
        free = 0 if "no room" in host.wrong else 3 * GIB if "disk" in host.wrong else 50 * GIB
        disk = {
            "mount": "/srv",
            "state": "ok" if free > 10 * GIB else "full",
            "free_bytes": free,
            "size_bytes": 100 * GIB,
        }
        disk["since_ms"] = self._lasted_ms("disk")
        lost = Listing.of(source_rows([*self.units.unread(), *self.containers.unread()], ())).rows
        good = (each.source for each in (self.units, self.containers) if not each.reason)
        seen = [{"subject": name, "kind": "source", "state": "watched"} for name in good]
        rows = {
            "daemons": [
                {**msgspec.to_builtins(row), "age_ms": row.since_ms, "agent_age_ms": agent_age_ms}
                for row in self.services
            ],
            "disks": [disk] * ("disk" not in host.removed),
            "unwatched": [*lost, *seen],
        }
        return {view: [row | host.about for row in of] for view, of in rows.items()}

    def _lasted_ms(self, what: str) -> int:
        return round((self.world.now_s - self.host.wrong.get(what, 0.0)) * 1000)

    def _read_services(self) -> list[Service]:
        host, now_s, rng = self.host, self.world.now_s, self.world.rng
        nginx = Service(name="nginx.service", kind="unit", state="running", since_ms=10**6, ports=(80,))
        if "unit" in host.wrong:
            nginx = msgspec.structs.replace(nginx, state="failed", bad=True, since_ms=self._lasted_ms("unit"))
            if host.id % 2 == 0:  # as a timer job that hangs
                nginx = msgspec.structs.replace(nginx, health="unhealthy", is_unreliable=True)
        shop = Service(name="shop", kind="container", state="running", since_ms=10**6)
        if "loop" in host.wrong:
            restarts, run_ms = divmod(self._lasted_ms("loop"), round(CRASH_EVERY_S * 1000))
            shop = msgspec.structs.replace(shop, restarts=restarts + 1, since_ms=run_ms)
            shop = with_crash(shop, UNKNOWN_CRASH_REASON if host.is_slow else "exit status 1")
            # On every second host a signal ends the runs, so that they also count as crashes within an hour.
            every_ms = round(CRASH_EVERY_S * 1000)
            crashes = [
                Crash(-run_ms - n * every_ms, every_ms, host.id % 2 == 0) for n in range(min(5, restarts + 1))
            ]
            shop = with_repeated_crashes(shop, repeated_crashes(crashes, 0), shop.reason)
        # On the third host, a flood of workers fails together with the unit.
        workers = [
            msgspec.structs.replace(nginx, name=f"worker@{n}", ports=()) for n in range(6 * (host.id == 3))
        ]
        for reading, row, what in ((self.units, nginx, "unit"), (self.containers, shop, "loop")):
            is_late = host.is_slow and rng.random() < 0.6 and now_s - reading.read_at < SLOW_GAP_S
            if is_late or (reading is self.units and "systemd" in host.wrong):
                reading.fail(f"{reading.source}: no answer in time")
            else:
                reading.succeed([row] * (what not in host.removed) + workers * (what == "unit"))
        found = [mark_stale(row, each.ago_ms) for each in (self.units, self.containers) for row in each.value]
        return self.failing.evaluate([*found, *self._read_backups()], now_s)

    def _read_backups(self) -> list[Service]:
        """Backs up guest 100 at each poll, until the guest is removed."""
        now_s = self.world.now_s
        failed = {"100": "no space left on device"} if "backup" in self.host.wrong else {}
        backup = Backup(str(now_s), "100", has_succeeded=not failed, saved=(), failed=failed)
        moment = guest_expectations.Moment(Boot("boot", 0), self.now.ms, now_s)
        if "backup" in self.host.removed:
            self.backups.update([], [], moment)
        else:
            self.backups.update([backup], ["100"], moment)
        return self.backups.rows()

    # --- what the mesh says

    def _check_rows(self, linked: list[FullHost]) -> list[dict[str, Any]]:
        """Has each host probe the site of each host, and judges that as an aggregator."""
        hosts, aggregator, now = self.world.hosts, self.aggregator, Moment(*self.now)
        sites = {f"site-{host.name}": host for host in hosts if "site" not in host.removed}
        if sites.keys() != aggregator.statuses.keys():
            every = f"{EVERY_S:g}s"
            aggregator.set_checks(
                (CheckSpec(name=n, url=f"http://10.0.0.{h.id}/", every=every) for n, h in sites.items()), now
            )
        aggregator.roster = Roster(Member(id=h.id, name=h.name, present=h.id in self.present) for h in hosts)
        for name, site in sites.items():
            status = aggregator.statuses[name]
            status.owners, status.is_planned = (id_text(site.id),), True
            status.probers = tuple(id_text(host.id) for host in linked)
            for prober in linked:
                last = self.probes.get((prober.id, site.id))
                if last is None or now.s >= last.at_s + EVERY_S - 0.1:
                    result = self._probe(prober, site, status.target.stamp, last and last.result)
                    self.probes[prober.id, site.id] = TimedResult(id_text(prober.id), result, now.s)
                    aggregator.put_result(name, self.probes[prober.id, site.id])
        aggregator.evaluate_due(now)
        away = {
            id_text(host.id)
            for host in hosts
            if host not in linked or now.s < host.started_s + STARTUP_GRACE_S + EVERY_S
        }
        rows = check_rows(aggregator, Query(brief=False), lambda key, status: key in away, now)
        return [row | {"mesh": "alpha"} for row in Listing.of(rows).rows]

    def _probe(self, prober: FullHost, site: FullHost, stamp: int, last: Probed | None) -> Probed:
        if not site.serves or not self.world.has_path(prober, site):
            how = {"detail": "no answer", "step": CONNECT}
        elif "unit" in site.wrong and "unit" not in site.removed:
            how = {"detail": "refused", "step": CONNECT, "answer": REFUSED}
        else:
            how = {"detail": "502", "answer": ANSWERED} if "site" in site.wrong else {}
        failures = 1 + (last.failures if last else 0) if how else 0
        return Probed(stamp, failures, last is None, 1.0, address=f"10.0.0.{site.id}", **how)

    def _job_rows(self) -> list[dict[str, Any]]:
        present = {id_text(node) for node in self.present}
        view = MeshView("alpha", present, (), lambda key: f"n{int(key, 16)}", self.now.ms)
        return job_rows({"job": self.world.job} if self.world.job else {}, view)
