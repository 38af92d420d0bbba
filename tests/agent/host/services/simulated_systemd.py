"""A host with systemd and a journal on the virtual clock, watched by the agent's real polling loop."""

import asyncio
import contextlib
import re
import time
from collections import Counter
from types import SimpleNamespace

import msgspec

from agent.host.changes import host_parts
from agent.host.services import failed_services
from agent.host.services.expectations import Expectations, StoredExpectations
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from agent.host.services.systemd import (
    journalctl,
    property_cache,
    run_journal,
    systemd_dbus,
    timer_runs,
    unit_crashes,
    unit_details,
    unit_ends,
)
from agent.host.services.systemd.systemd_dbus import Bus, SystemdConnection
from agent.host.services.systemd.unit_ends import monotonic_us
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.time_units import HOUR_MS
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.drills.bounds import FOR_S, LIST_S

BUS = Bus("simulated", own=False)
TIMER_TIMES = dict.fromkeys(("NextElapseUSecRealtime", "NextElapseUSecMonotonic", "LastTriggerUSec"), 0)


class _Connection(SystemdConnection):
    """Calls the fake directly instead of through a bus."""

    def __init__(self, host):
        super().__init__(BUS, SimpleNamespace(disconnect=lambda: None))
        self._host = host

    async def _send(self, destination, path, interface, member, signature="", *body):
        self._host.work["calls"] += 1
        self._host.clock.advance(self._host.call_s)
        if member == "ListActivatableNames":
            return [[]]
        answer = self._host.reply(member, path, list(body))
        if answer is None:
            raise Refused("unknown", "Unit not loaded.")
        return answer[1]


async def _call_directly(path, work):
    return work()


class SimulatedSystemd(FakeSystemd):
    """`alerts` has (name, reason) for each time that a service has been failing for the `for` of `service failed`."""

    def __init__(self, monkeypatch, clock):
        super().__init__()
        self.clock = clock
        self.call_s = 0.0
        """Time for which each D-Bus call occupies the host."""
        self.journalctl_s = 0.01
        self.work = Counter()
        self.alerts = []
        self.failing = {}
        self.adopted = {}
        self._journal = []
        self._starts = {}
        self._changed_ns = 0
        self._stored = {}
        self._booted_us = monotonic_us()
        self._failing_since_s = {}
        self._alerting = set()
        self.add("multi-user.target")
        self._install(monkeypatch)

    def _install(self, monkeypatch):
        async def connect(*_):
            return _Connection(self)

        monkeypatch.setattr("os.geteuid", lambda: 0)
        monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", BUS.address)
        monkeypatch.setattr(systemd_dbus, "_existing_buses", lambda: [BUS])
        monkeypatch.setattr(systemd_dbus, "connect", connect)
        monkeypatch.setattr(host_parts, "boot", lambda: (str(self._booted_us), self._uptime_ms()))
        monkeypatch.setattr(unit_crashes, "recent_starts", self._recent_starts)
        monkeypatch.setattr(timer_runs, "manager_changed_ns", lambda bus: self._changed_ns)
        monkeypatch.setattr(failed_services, "units_changed_ns", lambda: self._changed_ns)
        monkeypatch.setattr(journalctl, "_journal_files", lambda name: [__file__])
        for module in (journalctl, unit_ends, run_journal):
            monkeypatch.setattr(module, "read_entries", self._journalctl)
        for module in (failed_services, journalctl, systemd_dbus, timer_runs, unit_crashes, unit_details):
            monkeypatch.setattr(module, "call_on_path", _call_directly)
        monkeypatch.setattr(property_cache, "call_on_path", _call_directly)

    def _uptime_ms(self):
        return (monotonic_us() - self._booted_us) // 1000

    def _recent_starts(self, bus):
        return [(name, at_ms) for name, at_ms in self._starts.items() if wall_ms() - at_ms < HOUR_MS]

    # --- the agent

    @contextlib.asynccontextmanager
    async def agent(self):
        self.services = HostServices(
            {"node": "web-1"},
            daemons=list,
            adopted=lambda: self.adopted,
            stopped_by=lambda name: None,
            expectations=Expectations(self._stored, self._store),
        )
        self.failed = FailedServices(self.services, is_reporter=lambda: True, on_change=lambda names: None)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.failed.run()), group.create_task(self._evaluate_alerts())]
            yield
            for task in tasks:
                task.cancel()

    def _store(self, stored):
        self._stored = msgspec.msgpack.decode(msgspec.msgpack.encode(stored), type=StoredExpectations)

    async def _evaluate_alerts(self):
        while True:
            await asyncio.sleep(LIST_S)
            now_s = time.monotonic()
            self.failing = {row.name: row for row in (await self.failed.services()).rows if row.failing}
            self._failing_since_s = {name: self._failing_since_s.get(name, now_s) for name in self.failing}
            due = {
                name
                for name, at_s in self._failing_since_s.items()
                if now_s - at_s >= FOR_S["service failed"]
            }
            self.alerts += [(name, self.failing[name].reason) for name in sorted(due - self._alerting)]
            self._alerting = due

    # --- the journal

    def _log(self, name, message, **fields):
        self._journal.append({
            "MESSAGE": message, "UNIT": name, "SYSLOG_IDENTIFIER": "systemd", "_PID": "1",
            "INVOCATION_ID": self.units[name]["InvocationID"].hex(), "__CURSOR": str(len(self._journal)),
            "__REALTIME_TIMESTAMP": str(wall_ms() * 1000), "__MONOTONIC_TIMESTAMP": str(monotonic_us()), **fields,
        })  # fmt: skip

    async def _journalctl(self, fields, options):
        self.work["journalctl"] += 1
        await asyncio.sleep(self.journalctl_s)
        values = {}
        for option in options:
            key, _, value = option.replace("--unit", "UNIT").partition("=")
            values.setdefault(key, []).append(value.lstrip("@"))
        entries = self._journal
        for key in sorted(key for key in values if not key.startswith("--")):
            entries = [entry for entry in entries if entry.get(key) in values[key]]
        (since_s,), (until_s,) = values.get("--since", ["0"]), values.get("--until", ["inf"])
        entries = [
            entry
            for entry in entries
            if float(since_s) <= int(entry["__REALTIME_TIMESTAMP"]) / 1e6 <= float(until_s)
            and re.search(values.get("--grep", [""])[0], entry["MESSAGE"])
        ]
        yield entries[::-1] if "--reverse" in values else entries

    # --- units

    def install(self, name, **properties):
        self.add(name, "inactive", **{"WantedBy": ["multi-user.target"], **properties})

    def install_job(self, name, calendar=None, **monotonic_s):
        """Installs the oneshot service `name` and its timer."""
        timer = name.replace(".service", ".timer")
        self.install(name, Type="oneshot", UnitFileState="static", WantedBy=[], TriggeredBy=[timer])
        self.add(
            timer,
            Unit=name,
            WantedBy=["timers.target"],
            TimersCalendar=[["OnCalendar", calendar, 0]] if calendar else [],
            TimersMonotonic=[[setting, seconds * 10**6, 0] for setting, seconds in monotonic_s.items()],
            **TIMER_TIMES,
        )

    def _change(self, name, active, sub, *events, **properties):
        self.clock.advance(0.0001)
        stamps = {f"{event}TimestampMonotonic": monotonic_us() for event in (*events, "StateChange")}
        self.units[name] |= {"ActiveState": active, "SubState": sub, "StateChangeTimestamp": wall_ms() * 1000}
        self.units[name] |= stamps | properties
        for timer in self.units[name]["TriggeredBy"]:
            self.units[timer]["SubState"] = "waiting" if active in ("inactive", "failed") else "running"
        self._changed_ns += 1

    def start(self, name, restarts=0):
        run = {
            "MainPID": 4242,
            "Result": "success",
            "ExecMainCode": 0,
            "ExecMainStatus": 0,
            "NRestarts": restarts,
        }
        run |= {"InvocationID": monotonic_us().to_bytes(16), "ExecMainStartTimestamp": wall_ms() * 1000}
        self._change(name, "activating", "start", "InactiveExit", "ExecMainStart", **run)
        if self.units[name]["Type"] != "oneshot":
            self._change(name, "active", "running", "ActiveEnter")
        self._starts[name] = wall_ms()
        self._log(name, f"Started {name}.", JOB_TYPE="start")

    def restart_automatically(self, name):
        self.start(name, self.units[name]["NRestarts"] + 1)

    def exit(self, name, status=0, *, signal=0):
        """Ends a service's run without a stop request."""
        if status:
            self._log(name, "error: no database", SYSLOG_IDENTIFIER="app", _PID="4242")
        self._change(name, "deactivating", "stop", "ExecMainExit", "ActiveExit")
        self._end(name, status, signal)

    def stop(self, name, status=0):
        self._change(name, "deactivating", "stop", "ActiveExit")
        self._change(name, "deactivating", "stop", "ExecMainExit")
        self._end(name, status, 0)
        self._log(name, f"Stopped {name}.", JOB_TYPE="stop", MESSAGE_ID=run_journal.STOPPED)

    def _end(self, name, status, signal):
        result = "signal" if signal else "exit-code" if status else "success"
        state = ("inactive", "dead") if result == "success" else ("failed", "failed")
        code = {"ExecMainCode": 2 if signal else 1, "ExecMainStatus": signal or status}
        self._change(name, *state, "InactiveEnter", MainPID=0, Result=result, **code)
        self._starts.pop(name, None)
        if result == "success":
            self._log(name, f"{name}: Deactivated successfully.", MESSAGE_ID=run_journal.SUCCEEDED)
            return
        how = "killed" if signal else "exited"
        self._log(name, f"{name}: Main process exited, code={how}, status={signal or status}")
        self._log(name, f"{name}: Failed with result '{result}'.", MESSAGE_ID=run_journal.FAILED)

    async def work_for(self, name, seconds):
        """Lets a service use CPU time."""
        for _ in range(seconds // 10):
            await asyncio.sleep(10)
            self.units[name]["CPUUsageNSec"] += 1000

    def boot(self):
        """Boots without starting a service."""
        self._booted_us = monotonic_us()
        self.manager |= {"SystemState": "running", "UserspaceTimestampMonotonic": self._booted_us}
        for name, unit in self.units.items():
            if name.endswith(".service"):
                unit |= {key: 0 for key in unit if "Timestamp" in key}
                unit |= {"ActiveState": "inactive", "SubState": "dead", "Result": "success", "NRestarts": 0}
