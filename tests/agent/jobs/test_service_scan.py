"""Tests which units and containers the health gate requires, against a fake systemd and a fake container engine."""

import asyncio
import contextlib
from types import SimpleNamespace as Fake
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.host.services.containers.container_state import may_exit
from agent.host.services.failing import STABLE_RUN_MS
from agent.host.services.host_services import HostServices
from agent.host.services.listening_ports import Ports
from agent.host.services.process_table import Process
from agent.host.services.service import Service
from agent.jobs import service_scan, support_units
from agent.jobs.gate_conditions import unmet_text
from agent.jobs.health_gate import FRESH_PROBE_WAIT_MS, HealthGate
from agent.jobs.turn_state import TurnState
from discovery.errors import Refused, Unreachable
from tests.agent.host.services.fake_engine import container_engine
from tests.agent.jobs.test_health_gate import host_with, no_checks
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

AT_BOOT = {"WantedBy": ["multi-user.target"]}
STATIC = {"UnitFileState": "static"}
STOPPED = {"ActiveState": "inactive", "SubState": "dead", "MainPID": 0}
FAILED = {"ActiveState": "failed", "SubState": "failed", "MainPID": 0}
EXITED = {"SubState": "exited", "MainPID": 0}
STOP_REQUESTED = {"ActiveExitTimestamp": 1, "InactiveEnterTimestamp": 2}
DAILY = {
    "TimersCalendar": [["OnCalendar", "daily", 0]],
    "TimersMonotonic": [],
    "NextElapseUSecRealtime": 0,
    "NextElapseUSecMonotonic": 0,
    "LastTriggerUSec": 0,
}


@pytest.fixture(autouse=True)
def patient_readers(monkeypatch, socket_folder):
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    # Only the timeout for clients is short: the gate must wait longer.
    monkeypatch.setattr("agent.host.services.systemd.systemd_services.LIST_TIMEOUT_S", 1e-6)
    monkeypatch.setattr("agent.host.services.containers.container_services.LIST_TIMEOUT_S", 60)


class Gate:
    """The health gate of a host without daemons and checks."""

    def __init__(self, ignored=()):
        services = HostServices(
            {"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None, ignored=ignored
        )
        self.health = HealthGate(services, no_checks(), Mock(), str)
        self.state = TurnState(job="job", began_ms=0)

    async def record_baseline(self):
        assert await self.health.record_baseline(self.state, ()) == []
        self.state = msgspec.json.decode(msgspec.json.encode(self.state), type=TurnState)

    async def verdict(self, settle_ms=1):
        return unmet_text(await self.health.unmet_locally(self.state, settle_ms))


ALWAYS = {"stopped", "failed", "stopped after a reboot"}
UNTIL_A_REBOOT = {"stopped", "failed"}
UNITS = {
    "nginx": (AT_BOOT, ALWAYS),
    "postgresql@15-main": ({"UnitFileState": "enabled-runtime", "WantedBy": ["parent.service"]}, ALWAYS),
    "postfix@-": ({**AT_BOOT, "Type": "forking", "MainPID": 0}, ALWAYS),
    "quadlet": ({**AT_BOOT, "UnitFileState": "generated"}, ALWAYS),
    "logind": ({**AT_BOOT, **STATIC, "BusName": "org.freedesktop.login1"}, ALWAYS),
    "socket-is-down": ({**STATIC, "TriggeredBy": ["down.socket"]}, ALWAYS),
    "by-hand": ({"UnitFileState": "disabled"}, UNTIL_A_REBOOT),
    "by-hand-forking": ({"UnitFileState": "disabled", "MainPID": 0}, UNTIL_A_REBOOT),
    "transient": ({"UnitFileState": "transient", "Restart": "always"}, UNTIL_A_REBOOT),
    "task": ({"UnitFileState": "transient", "Restart": "no"}, {"failed"}),
    "mariadb": ({**AT_BOOT, **STOP_REQUESTED, "TriggeredBy": ["ssh.socket"]}, ALWAYS),
    "cups": ({**AT_BOOT, "TriggeredBy": ["ssh.socket"]}, {"failed"}),
    "ssh": ({**STATIC, **STOP_REQUESTED, "TriggeredBy": ["ssh.socket"]}, {"failed"}),
    "packagekit": ({**STATIC, "BusName": "org.freedesktop.PackageKit"}, {"failed"}),
    "unneeded": ({**STATIC, "StopWhenUnneeded": True}, {"failed"}),
    "nftables": ({**AT_BOOT, **EXITED, "Type": "oneshot"}, {"failed"}),
    "init-script": ({**AT_BOOT, **EXITED, "Type": "forking"}, {"failed"}),
    "backup": ({**STATIC, "TriggeredBy": ["daily.timer"]}, set()),
    "sshd@1-client": ({**STATIC, "TriggeredBy": ["accepting.socket"]}, set()),
    "serial-getty@ttyS0": (AT_BOOT, set()),
    "user@1000": (STATIC, set()),
    "podman": (AT_BOOT, set()),
    "ignored": (AT_BOOT, set()),
    "was-stopped": ({**AT_BOOT, **STOPPED}, set()),
    "was-failed": ({**AT_BOOT, **FAILED}, set()),
}
"""Properties of each unit before the turn, and the outcomes that block the job."""


@pytest.mark.real_time
@needs("dbus-daemon")
@pytest.mark.parametrize("outcome", ["unchanged", *sorted(ALWAYS)])
def test_gate_requires_every_unit_but_the_documented_exceptions(socket_folder, monkeypatch, outcome):
    generated_links = socket_folder / "generator" / "parent.service.wants"
    generated_links.mkdir(parents=True)
    (generated_links / "postgresql@15-main.service").touch()
    monkeypatch.setattr("agent.host.services.systemd.unit_details.RUNTIME_FOLDER", socket_folder)
    monkeypatch.setattr("agent.host.services.systemd.unit_sweep.BUDGET_S", 0)  # as on an overloaded host

    async def scenario(systemd):
        systemd.add("multi-user.target", **STATIC)
        systemd.add("parent.service", Type="oneshot", **AT_BOOT, **EXITED)
        systemd.add("ssh.socket")
        systemd.add("down.socket", "inactive")
        systemd.add("accepting.socket", Accept=True)
        systemd.add("daily.timer", **DAILY)
        for name, (properties, _) in UNITS.items():
            systemd.add(f"{name}.service", **properties)
        gate = Gate(ignored=["ignor*"])
        await gate.record_baseline()
        named_by_dry_run = ["by-hand-forking.service", "by-hand.service", "task.service", "transient.service"]
        assert gate.state.by_hand == named_by_dry_run

        change = {"unchanged": {}, "failed": FAILED}.get(outcome, STOPPED)
        for name in UNITS:
            systemd.units[f"{name}.service"].update(change)
        gate.state.rebooted = outcome == "stopped after a reboot"
        blocking = {condition.name for condition in await gate.health.unmet_locally(gate.state, 1)}
        assert blocking == {f"{name}.service" for name, (_, blocks) in UNITS.items() if outcome in blocks}
        assert await gate.health.stopped_manual_services(gate.state) == (named_by_dry_run if change else [])

        if outcome == "failed":
            systemd.units["nginx.service"].update(UnitFileState="disabled", WantedBy=[])
            next_job = Gate(ignored=["ignor*", "mariadb*"])
            next_job.state.failed_turn = gate.state
            await next_job.record_baseline()
            still_blocking = {each.name for each in await next_job.health.unmet_locally(next_job.state, 1)}
            assert still_blocking == blocking - {"nginx.service", "mariadb.service"}

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param({"MainPID": 0}, EXITED, id="daemon of an init script died"),
        pytest.param({"TriggeredBy": ["app.socket"]}, {**STOPPED, "LoadState": "masked"}, id="masked"),
        pytest.param({"Type": "oneshot", **EXITED}, {"ActiveState": "activating"}, id="oneshot still starts"),
        pytest.param({}, {**STOPPED, "UnitFileState": "disabled"}, id="disabled by the job"),
    ],
)
def test_unit_that_is_down_without_having_failed_blocks_the_job(socket_folder, monkeypatch, before, after):
    async def scenario(systemd):
        systemd.add("app.socket")
        systemd.add("app.service", **before)
        gate = Gate()
        await gate.record_baseline()
        systemd.units["app.service"].update(after)
        gate.state.rebooted = True
        assert (await gate.verdict()).startswith("app.service not running")

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_units_of_pacemaker_and_transient_units_are_not_restorable(socket_folder, monkeypatch):
    async def scenario(systemd):
        disabled = {"UnitFileState": "disabled"}
        systemd.add("enabled.service", **AT_BOOT)
        systemd.add("nginx.service", **disabled)
        systemd.add(
            "db.service", **disabled, DropInPaths=["/run/systemd/system/db.service.d/50-pacemaker.conf"]
        )
        systemd.add(
            "job.service", UnitFileState="transient", FragmentPath="/run/systemd/transient/job.service"
        )
        gate = Gate()
        await gate.record_baseline()
        assert gate.state.restorable == ["unit:nginx.service"] and "/proc" in gate.state.mounts

        systemd.add("pacemaker.service", **disabled)
        gate = Gate()
        await gate.record_baseline()
        assert (gate.state.restorable, gate.state.mounts) == (["unit:pacemaker.service"], [])

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_mounts_timers_and_sockets_have_to_be_active_again(socket_folder, monkeypatch):
    in_fstab = {"UnitFileState": "generated", **AT_BOOT}
    units = {
        "data.mount": (in_fstab, FAILED),
        "backup.timer": ({}, {**STOPPED, "LoadState": "bad-setting"}),
        "ssh.socket": ({}, STOPPED),
        "unchanged.timer": ({}, {}),
        "ignored.timer": ({}, FAILED),
        "removed.timer": ({}, {**STOPPED, "LoadState": "not-found"}),
        "disabled.timer": ({}, {**STOPPED, "UnitFileState": "disabled"}),
        "noauto.mount": ({"UnitFileState": "generated"}, STOPPED),
        "idle.mount": ({**in_fstab, "TriggeredBy": ["idle.automount"]}, STOPPED),
        "was-failed.mount": ({**in_fstab, **FAILED}, {}),
    }

    async def scenario(systemd):
        systemd.add("app.service")
        for name, (before, _) in units.items():
            systemd.add(name, **before)
        gate = Gate(ignored=["ignored.timer"])
        await gate.record_baseline()
        for name, (_, after) in units.items():
            systemd.units[name].update(after)
        gate.state = gate.state.next_attempt(1, 0)
        assert await gate.verdict() == "data.mount, ssh.socket not active; backup.timer invalid"

    run_scenario(socket_folder, monkeypatch, scenario)


def health(status, **fields):
    return {"Health": {"Status": status, **fields}}


CRASHED = {"Status": "exited", "Pid": 0, "ExitCode": 1, "FinishedAt": "2026-01-02T04:00:00Z"}


@pytest.mark.parametrize(
    ("before", "after", "verdict"),
    [
        (health("healthy"), {}, ""),
        (health("healthy"), health("unhealthy"), "box unhealthy (its health check fails)"),
        (health("healthy"), health("starting"), "box not yet healthy"),
        (health("healthy"), health("healthy", FailingStreak=1), "box failing its health check"),
        (health("healthy"), {"Health": None}, ""),
        ({}, health("unhealthy"), "box unhealthy (its health check fails)"),
        ({}, {"Status": "paused"}, "box paused"),
        ({}, CRASHED, "box not running (exit status 1)"),
        (health("unhealthy"), {}, ""),
        (health("unhealthy"), CRASHED, "box not running (exit status 1)"),
        (health("starting"), {}, ""),
        ({"Status": "paused"}, {}, ""),
        (CRASHED, {}, ""),
    ],
)
def test_container_without_a_restart_policy_has_to_be_as_healthy_as_before(
    socket_folder, monkeypatch, before, after, verdict
):
    async def scenario():
        async with container_engine(socket_folder, monkeypatch) as engine:
            engine.state.update(before)
            gate = Gate()
            await gate.record_baseline()
            engine.state.update(after)
            assert await gate.verdict() == verdict
            assert await gate.verdict(settle_ms=0) == (verdict if after is CRASHED else "")
            gate.state = gate.state.next_attempt(1, 0)
            assert await gate.verdict() == verdict

    asyncio.run(scenario())


@pytest.mark.parametrize(("policy", "passes"), [("no", True), ("always", False)])
def test_retry_after_a_reboot_requires_only_containers_that_start_at_boot(
    socket_folder, monkeypatch, policy, passes
):
    async def scenario():
        async with container_engine(socket_folder, monkeypatch) as engine:
            engine.policy = policy
            gate = Gate()
            await gate.record_baseline()
            engine.state.update(CRASHED)
            monkeypatch.setattr("agent.jobs.health_gate.boot_id", lambda: "the next boot")
            gate.state = gate.state.next_attempt(1, 0)
            assert (await gate.verdict() == "") == passes

    asyncio.run(scenario())


def test_gate_waits_a_limited_time_for_a_probe_that_ran_after_the_job(socket_folder, monkeypatch):
    old_probe = health("healthy", Log=[{"Start": "2020-01-01T00:00:00Z"}])
    new_probe = health("healthy", Log=[{"Start": "2020-01-01T00:00:00Z"}, {"Start": "2100-01-01T00:00:00Z"}])

    async def scenario():
        async with container_engine(socket_folder, monkeypatch) as engine:
            engine.state.update(old_probe)
            gate = Gate()
            await gate.record_baseline()
            assert await gate.verdict() == "box waiting for the next health check"
            engine.state.update(new_probe)
            assert await gate.verdict() == ""
            engine.state.update(old_probe)
            gate.state.gate_from_ms -= FRESH_PROBE_WAIT_MS
            assert await gate.verdict() == ""

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("name", "config", "auto_remove", "expected"),
    [
        (
            "shop-app-1",
            {"AttachStdout": True, "Labels": {"com.docker.compose.oneoff": "False"}},
            False,
            False,
        ),
        ("detached", {}, True, False),
        ("foreground", {"AttachStdout": True}, True, True),
        ("shop-app-run-1", {"Labels": {"com.docker.compose.oneoff": "True"}}, False, True),
        ("web.1.x", {"Labels": {"com.docker.swarm.task.id": "x"}}, False, True),
        ("0123456789ab-infra", {}, False, True),
        ("auth-service", {}, False, False),
    ],
)
def test_only_single_tasks_may_exit(name, config, auto_remove, expected):
    assert may_exit(name, {"Config": config, "HostConfig": {"AutoRemove": auto_remove}}) == expected


@pytest.fixture
def scan(monkeypatch):
    """Scans services on a host where a service's own ports are its pids, and its open port is its main pid."""
    table = [
        (10, 1, "app", None),
        (11, 10, "app", None),
        (12, 1, "app", None),
        (20, 1, None, "x"),
        (21, 1, None, "x"),
        (30, 1, None, None),
        (31, 30, None, None),
        (99, 1, None, None),
    ]
    processes = {pid: Process(pid, parent, pid, pid, 0, 1, 1, 0, *cgroup) for pid, parent, *cgroup in table}
    listening = Fake(of_service=lambda main, pids: Ports(frozenset(pids), frozenset({main})))
    monkeypatch.setattr("agent.host.services.service_ports.scan_processes", lambda: processes)
    monkeypatch.setattr("agent.host.services.service_ports.ListeningPorts", lambda: listening)
    monkeypatch.setattr("agent.host.services.service_ports.os", Fake(getpid=lambda: 99))

    def run(*changes):
        rows = [Service(**{"kind": "unit", "name": "app", "state": "running"} | each) for each in changes]
        return asyncio.run(service_scan.scan_services(host_with(*rows))).services

    return run


@pytest.mark.parametrize(
    ("service", "main", "pids"),
    [
        ({"pid": 11}, {11}, {10, 11, 12}),
        ({}, {10}, {10, 11, 12}),
        ({"pid": 30}, {30}, {30, 31}),
        ({"kind": "daemon", "pid": 10}, {10}, {10, 11}),
        ({"kind": "container", "pid": 20}, {20}, {20, 21}),
        ({"kind": "container"}, set(), set()),
        ({"name": "other"}, set(), set()),
        ({"state": "failed"}, set(), set()),
        ({"pid": 99}, set(), set()),
    ],
)
def test_ports_are_read_from_the_processes_of_the_service(scan, service, main, pids):
    (seen,) = scan(service)
    assert (seen.open_ports, seen.own_ports) == (main, pids)


def test_adopted_unit_appears_as_its_daemon_with_the_ports_of_the_unit(scan):
    (seen,) = scan({"pid": 10, "wanted_as": "web"}, {"kind": "daemon", "name": "web", "pid": 30})
    assert (seen.key, seen.own_ports) == ("daemon:web", {10, 11, 12})


def test_scan_keeps_aliases(scan):
    assert scan({"aliases": ("old",)})[0].aliases == ("old",)


@pytest.mark.parametrize(
    ("change", "is_unsteady"),
    [
        ({}, False),
        ({"since_ms": STABLE_RUN_MS - 1}, True),
        ({"failing": True}, True),
        ({"failing": True, "health": "unhealthy"}, False),
        ({"failing": True, "since_ms": 1, "restarts": 0}, False),
    ],
)
def test_only_a_recent_or_repeated_crash_makes_a_service_unsteady(scan, change, is_unsteady):
    (seen,) = scan({"restarts": 1, "since_ms": STABLE_RUN_MS} | change)
    assert seen.is_unsteady == is_unsteady


def test_first_bus_that_has_a_unit_decides_and_a_failed_bus_is_skipped(monkeypatch):
    def bus_with(lifetime):
        units = [Fake(name=name, path=lifetime) for name in ("app", "other")]
        return Mock(services=AsyncMock(return_value=units))

    buses = [
        Mock(services=AsyncMock(side_effect=Unreachable("down"))),
        bus_with("may_exit"),
        bus_with("temporary"),
    ]
    monkeypatch.setattr(
        service_scan, "find_named_buses", AsyncMock(return_value=[("", bus) for bus in buses])
    )
    monkeypatch.setattr(service_scan, "open_systemd", contextlib.nullcontext)
    monkeypatch.setattr(service_scan, "read_lifetime", AsyncMock(side_effect=lambda bus, name, path: path))
    assert asyncio.run(service_scan.read_lifetimes({"app"})) == {"app": "may_exit"}
    buses[1].services.assert_awaited_once_with("active", "reloading", "refreshing")
    with pytest.raises(Unreachable, match="no details about gone"):
        asyncio.run(service_scan.read_lifetimes({"app", "gone"}))
    answers = [Unreachable("down"), Refused("failed", "down"), False, True]
    monkeypatch.setattr(service_scan, "is_idle", AsyncMock(side_effect=answers))
    assert asyncio.run(service_scan.find_idle_units(["app", "ssh"])) == {"ssh"}


def test_support_unit_that_is_failed_invalid_or_unreadable_blocks_even_if_disabled(monkeypatch):
    systemd = AsyncMock()
    systemd.get_all.return_value = ("disabled", [])
    systemd.services.return_value = [
        Fake(name="a.path", path="a", load="loaded", active="failed"),
        Fake(name="b.automount", path="b", load="error", active="inactive"),
    ]
    monkeypatch.setattr(support_units, "find_bus", AsyncMock(side_effect=[systemd, None, None]))
    monkeypatch.setattr(support_units, "open_systemd", contextlib.nullcontext)
    unmet = asyncio.run(support_units.broken_support_units(["a.path", "b.automount"]))
    assert unmet_text(unmet) == "a.path not active; b.automount invalid"
    assert {".path", ".automount"} <= set(systemd.services.call_args.kwargs["suffixes"])
    with pytest.raises(Unreachable):
        asyncio.run(support_units.broken_support_units(["a.path"]))
    assert asyncio.run(support_units.active_support_units()) == []


def test_support_unit_is_required_only_while_the_boot_would_start_it(monkeypatch):
    properties = {
        "ssh.socket": ("enabled", []),
        "data.mount": ("generated", []),
        "backup.timer": ("enabled", []),
        "noauto.mount": ("generated", []),
        "idle.mount": ("generated", ["idle.automount"]),
        "disabled.timer": ("disabled", []),
        "was-failed.mount": ("generated", []),
    }
    units = {name: Fake(name=name, path=name, load="loaded", active="active") for name in properties}
    units["was-failed.mount"].active = "failed"

    async def services(*states, suffixes):
        listed = [unit for unit in units.values() if unit.name.endswith(suffixes)]
        return [unit for unit in listed if not states or unit.active in states]

    systemd = Fake(services=services, get_all=AsyncMock(side_effect=lambda path, *names: properties[path]))
    monkeypatch.setattr(
        support_units, "find_bus", AsyncMock(side_effect=lambda own: None if own else systemd)
    )
    monkeypatch.setattr(support_units, "open_systemd", contextlib.nullcontext)
    monkeypatch.setattr(
        support_units, "starts_with_host", AsyncMock(side_effect=lambda bus, path: path != "noauto.mount")
    )
    baseline = asyncio.run(support_units.active_support_units())
    assert baseline == ["backup.timer", "data.mount", "ssh.socket"]
    assert asyncio.run(support_units.broken_support_units(baseline)) == []

    for name in baseline:
        units[name].active = "inactive"
    properties["ssh.socket"] = ("disabled", [])
    units["backup.timer"].load = "bad-setting"
    unmet = asyncio.run(support_units.broken_support_units(baseline))
    assert unmet_text(unmet) == "data.mount not active; backup.timer invalid"


def test_unit_of_a_user_is_read_only_from_the_systemd_of_that_user(monkeypatch):
    def bus_with(lifetime, idle_unit):
        return Fake(services=AsyncMock(return_value=[Fake(name="app", path=lifetime)]), idle_unit=idle_unit)

    buses = [("", bus_with("long_running", "ssh")), ("ann+", bus_with("may_exit", "app")), ("bob+", None)]
    open_systemd = Mock(side_effect=contextlib.nullcontext)
    monkeypatch.setattr(service_scan, "find_named_buses", AsyncMock(return_value=buses))
    monkeypatch.setattr(service_scan, "open_systemd", open_systemd)
    monkeypatch.setattr(service_scan, "read_lifetime", AsyncMock(side_effect=lambda bus, name, path: path))
    monkeypatch.setattr(
        service_scan, "is_idle", AsyncMock(side_effect=lambda bus, name: name == bus.idle_unit)
    )
    assert asyncio.run(service_scan.read_lifetimes({"app", "ann+app"})) == {
        "app": "long_running",
        "ann+app": "may_exit",
    }
    assert asyncio.run(service_scan.find_idle_units(["app", "ssh", "ann+app", "ann+ssh"])) == {
        "ssh",
        "ann+app",
    }
    assert open_systemd.call_count == 4, "the systemd of bob isn't opened"
