"""Tests the health gate on daemons, ports, checks and other hosts, and with sources that don't respond."""

import asyncio
import os
import signal
import socket
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, get_args
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.host.services.host_services import HostServices
from agent.host.services.listening_ports import ListeningPorts, Ports
from agent.host.services.service import Service
from agent.host.services.systemd.unit_lifetime import Lifetime
from agent.jobs.gate_conditions import UnmetCondition, unmet_text
from agent.jobs.health_gate import HealthGate
from agent.jobs.turn_state import TurnState
from agent.mesh.federation.fanout import Responses
from agent.protocol.api.jobs import JOB_LACKS
from agent.protocol.lists.listing import Report, UnreadSource
from agent.protocol.reading import READ_TIMEOUT_S
from agent.protocol.unanswered import Unanswered
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

WEB = Service(kind="daemon", name="web", state="running", enabled=True)


def no_checks(up=()):
    return Mock(up_urls=AsyncMock(return_value=up if up is None else list(up)), passing_commands=list)


def host_with(*services):
    return Mock(observe=AsyncMock(return_value=Report(services)), is_ignored=lambda service: False)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_silent_systemd_blocks_the_gate_before_and_after_a_turn(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("web.service")
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        unused: Any = None
        health, state = HealthGate(services, unused, unused, str), TurnState(job="job", began_ms=0)
        os.kill(there.bus_pid, signal.SIGSTOP)
        before = await health.record_baseline(state, ())
        assert state.services is None
        state.services = ["unit:web.service"]
        for unmet in (before, await health.unmet_locally(state, 0), await health.unmet(state, 0, ())):
            assert unmet_text(unmet) == "systemd not read (systemd: no answer in time)"
        os.kill(there.bus_pid, signal.SIGCONT)

    monkeypatch.setattr("agent.jobs.service_scan.READ_TIMEOUT_S", 0.05)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(
    ("silent", "up", "text"),
    [
        ({"n2"}, [], "n2 not responding"),
        (set(), None, "checks not read (no host that keeps the checks answers)"),
        (set(), ["shop"], ""),
    ],
)
def test_nothing_is_noted_before_a_turn_until_all_have_answered(silent, up, text) -> None:
    services = host_with(WEB)
    fanout = Mock(live_members=list, call_all=AsyncMock(return_value=Responses(missing=Unanswered(silent))))
    health = HealthGate(services, no_checks(up), fanout, str)
    state = TurnState(job="job", began_ms=0)
    assert unmet_text(asyncio.run(health.record_baseline(state, ()))) == text
    assert (state.services, state.daemons, state.checks) == ((None, {}, []) if text else ([], {"web": 0}, up))


class Peers:
    """Other nodes of the mesh, each with a fixed response, by node id. A node whose response is None is silent."""

    def __init__(self, responses):
        self.responses = responses

    def live_members(self):
        return [SimpleNamespace(id=id_, record=SimpleNamespace(name=f"n{id_}")) for id_ in self.responses]

    async def call_all(self, members, *args, **options):
        return Responses([(each, self.responses[each.id]) for each in members if self.responses[each.id]])


def gate_with(services, responses, checks=None):
    checks = checks or no_checks()
    return HealthGate(host_with(*services), checks, Peers(responses), lambda id_: f"n{id_}")


def web_copy(**fields):
    return {"rows": [{"name": "web", "state": "running", "intent": "run", "age_ms": 60_000, **fields}]}


def test_baseline_counts_steady_copies_outside_the_batch():
    responses = {
        2: web_copy(),
        3: web_copy(),
        4: web_copy(health="unhealthy"),
        5: web_copy(restarts=1, age_ms=1000),
        6: web_copy(age_ms=1000),
    }
    leaving = Service(kind="daemon", name="leaving", state="running", enabled=False)
    sick = Service(kind="daemon", name="sick", state="running", enabled=True, health="unhealthy")
    crashed = Service(kind="daemon", name="crashed", state="running", enabled=True, restarts=1, since_ms=1000)
    state = TurnState(job="job", began_ms=0)
    asyncio.run(gate_with([WEB, leaving, sick, crashed], responses).record_baseline(state, [id_text(2)]))
    assert state.daemons == {"web": 2}


@pytest.mark.parametrize(
    ("here", "elsewhere", "text"),
    [
        ([WEB], [web_copy()], ""),
        ([], [web_copy(), web_copy()], ""),
        ([], [web_copy()], "web not running as before"),
        ([WEB], [web_copy(health="unhealthy")], "web not running as before"),
        ([WEB], [web_copy(intent="stop")], "web not running as before"),
        ([WEB], [None], "web not running as before"),
        ([], [web_copy(), web_copy(age_ms=10)], "web not yet up for 20 s in a row"),
        ([msgspec.structs.replace(WEB, health="unhealthy")], [web_copy()], "web unhealthy"),
    ],
)
def test_mesh_needs_as_many_healthy_copies_as_before(here, elsewhere, text):
    state = TurnState(job="job", began_ms=0, services=[], daemons={"web": 1})
    gate = gate_with(here, dict(enumerate(elsewhere, 2)))
    assert unmet_text(asyncio.run(gate.unmet(state, 20_000, ()))) == text


@pytest.mark.parametrize(
    ("progress", "passes"), [({}, True), ({"rebooted": True}, False), ({"attempt": 1}, False)]
)
def test_service_from_before_the_turn_needs_no_settling_in_a_first_attempt(progress, passes):
    hour_ms = 3_600_000
    app = Service(kind="container", name="app", state="running", since_ms=hour_ms)
    state = TurnState(job="job", began_ms=wall_ms(), services=["container:app"], **progress)
    unmet = asyncio.run(gate_with([app], {}).unmet_locally(state, 2 * hour_ms))
    assert (not unmet) == passes


def test_finished_host_that_is_worse_silent_or_dead_blocks_the_job():
    worse = {"lacks": [["db", "not running", False]]}
    gate = gate_with([], {2: {"lacks": []}, 3: worse, 4: None, 5: {"lacks": "nonsense"}, 7: worse})
    unmet = asyncio.run(gate.unmet_on_done_hosts("job", [id_text(id_) for id_ in (2, 3, 4, 5, 6)]))
    assert unmet_text(unmet) == "db on n3 not running; n4, n5, n6 not responding since its turn"


@pytest.mark.parametrize(
    ("before_s", "after_s", "text"),
    [
        ((600, 599), (30, 700), "app cut off by the restart of vpn"),
        ((600, 599), (30, 29), ""),
        ((100, 599), (30, 700), ""),
    ],
)
def test_container_in_the_network_of_a_restarted_container_blocks_the_job(before_s, after_s, text):
    def gate_with_uptimes(vpn_s, app_s):
        vpn = Service(
            kind="container", name="vpn", state="running", since_ms=vpn_s * 1000, dependents=("app",)
        )
        app = Service(kind="container", name="app", state="running", since_ms=app_s * 1000)
        return gate_with([vpn, app], {})

    state = TurnState(job="job", began_ms=0)
    asyncio.run(gate_with_uptimes(*before_s).record_baseline(state, ()))
    assert (
        unmet_text(asyncio.run(gate_with_uptimes(*after_s).unmet_locally(state.next_attempt(1, 0), 1)))
        == text
    )


def test_checks_of_the_baseline_are_probed_or_run_again():
    checks = Mock(
        probe_again=AsyncMock(return_value={"shop": "status 502"}),
        run_commands_again=AsyncMock(return_value={"queue": "MAILQ 70"}),
    )
    state = TurnState(job="job", began_ms=0, checks=["blog", "shop"], commands=["queue"])
    unmet = asyncio.run(gate_with([], {}, checks).failing_checks(state.next_attempt(1, 0)))
    assert unmet_text(unmet) == "check shop failing (status 502); check queue failing (MAILQ 70)"
    checks.probe_again.assert_awaited_once_with(["blog", "shop"])
    checks.run_commands_again.assert_awaited_once_with(["queue"])


def test_finished_host_reports_a_command_check_that_has_failed_since():
    checks = Mock(failing_commands=lambda names: dict.fromkeys(names, "MAILQ 70"))
    state = TurnState(job="job", began_ms=0, commands=["queue"])
    unmet = asyncio.run(gate_with([], {}, checks).unmet_since_turn(state, 1))
    assert unmet_text(unmet) == "check queue failing (MAILQ 70)"


def test_baseline_after_a_failed_turn_requires_what_that_turn_broke():
    keys = ["container:app", "container:db", "container:removed"]
    failed = TurnState(job="first", began_ms=0, services=keys, healthy=keys, ports={"container:app": [80]})
    failed.daemons = {"web": 3, "removed": 1}
    failed.checks = ["shop"]
    failed.commands = ["queue"]
    unhealthy = SimpleNamespace(status="unhealthy", verdict_ms=0)
    services = [
        Service(kind="container", name="app", state="running"),
        Service(kind="container", name="db", state="running", health_check=unhealthy),
        Service(kind="container", name="never-ran", state="stopped", enabled=True),
        msgspec.structs.replace(WEB, state="failed"),
    ]
    gate = gate_with(services, {})
    state = TurnState(job="second", began_ms=0, failed_turn=failed)
    asyncio.run(gate.record_baseline(state, ()))
    unmet = asyncio.run(gate.unmet_locally(state, 1))
    assert unmet_text(unmet) == "app not listening on port 80; db unhealthy; web not running"
    assert (state.daemons, state.checks, state.commands) == ({"web": 0}, ["shop"], ["queue"])


def test_failure_names_broken_copies_on_other_hosts():
    responses = {
        2: web_copy(state="backing_off", reason="exit 1"),
        3: web_copy(reason="fine"),
        4: web_copy(name="other", state="backing_off", reason="exit 2"),
        5: web_copy(health="unhealthy", reason="slow"),
    }
    assert asyncio.run(gate_with([], responses).problems_elsewhere({"web"})) == [
        "web on n2: exit 1",
        "web on n5: slow",
    ]


@pytest.mark.real_time
def test_port_of_a_real_process_is_recorded_and_has_to_be_open_again(monkeypatch):
    def count_random_ports_too():
        ports = ListeningPorts()
        ports.first_ephemeral_port = 2**16
        return ports

    monkeypatch.setattr("agent.host.services.service_ports.ListeningPorts", count_random_ports_too)
    state = TurnState(job="job", began_ms=0)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[listener.fileno()]) as server,
    ):
        port = listener.getsockname()[1]
        gate = gate_with([msgspec.structs.replace(WEB, pid=server.pid)], {})
        asyncio.run(gate.record_baseline(state, ()))
        assert asyncio.run(gate.unmet_locally(state, 1)) == []
    assert unmet_text(asyncio.run(gate.unmet_locally(state, 1))) == f"web not listening on port {port}"


@pytest.mark.parametrize(
    ("before", "after", "lost"),
    [
        pytest.param({"0.0.0.0:22", "[::]:22"}, {"[::]:22"}, "0.0.0.0:22", id="IPv4 lost"),
        pytest.param({"0.0.0.0:22", "[::]:22"}, {"0.0.0.0:22"}, "[::]:22", id="IPv6 lost"),
        pytest.param({"[::]:22"}, set(), "[::]:22", id="port taken by another service"),
        pytest.param({"0.0.0.0:22"}, {"0.0.0.0:22", "[::]:22"}, None, id="IPv6 added"),
        pytest.param(set(), set(), None, id="bound to one address"),
    ],
)
def test_wildcard_listeners_have_to_return_also_in_a_retry_and_in_the_next_job(
    monkeypatch, before, after, lost
):
    ports = {"container:ssh": Ports(frozenset({22}), frozenset({22}), frozenset(before))}
    monkeypatch.setattr("agent.jobs.service_scan._read_ports", lambda rows: ports)
    gate = gate_with([Service(kind="container", name="ssh", state="running")], {})
    first = TurnState(job="job", began_ms=0)
    asyncio.run(gate.record_baseline(first, ()))
    ports["container:ssh"] = ports["container:ssh"]._replace(wildcards=frozenset(after))
    second = TurnState(job="next", began_ms=0, failed_turn=first)
    asyncio.run(gate.record_baseline(second, ()))
    for state in (first, first.next_attempt(1, 0), second):
        verdict = unmet_text(asyncio.run(gate.unmet_locally(state, 1)))
        assert verdict == (f"ssh not listening on {lost}" if lost else "")


@pytest.mark.parametrize("error", [OSError("down"), Refused("failed", "down"), Unreachable("down")])
def test_unreadable_unit_details_block_the_gate(monkeypatch, error):
    for name in ("read_lifetimes", "broken_support_units"):
        monkeypatch.setattr(f"agent.jobs.health_gate.{name}", AsyncMock(side_effect=error))
    gate = gate_with([], {})
    state = TurnState(job="job", began_ms=0)
    assert unmet_text(asyncio.run(gate.record_baseline(state, ()))) == f"systemd not read ({error})"
    assert unmet_text(asyncio.run(gate.unmet_locally(state, 1))) == f"systemd not read ({error})"
    assert asyncio.run(gate.unmet_locally(state, 0)) == []


def test_baseline_requires_an_ad_hoc_server_but_no_task(monkeypatch):
    lifetimes = {"server": "ad_hoc", "task": "ad_hoc"}
    ports = {
        "unit:server": Ports(frozenset({80}), frozenset({22, 80})),
        "unit:task": Ports(frozenset(), frozenset({22})),
    }
    monkeypatch.setattr("agent.jobs.health_gate.read_lifetimes", AsyncMock(return_value=lifetimes))
    monkeypatch.setattr("agent.jobs.health_gate.active_support_units", AsyncMock(return_value=[]))
    monkeypatch.setattr("agent.jobs.service_scan._read_ports", lambda rows: ports)
    services = [Service(kind="unit", name=name, state="running") for name in lifetimes]
    services.append(Service(kind="container", name="once", state="running", may_exit=True))
    services.append(Service(kind="container", name="app", state="running", dependents=("stopped",)))
    state = TurnState(job="job", began_ms=0)
    asyncio.run(gate_with(services, {}).record_baseline(state, ()))
    assert state.next_attempt(1, 0).may_exit == ["container:once", "unit:task"]
    assert (state.ports, state.namespace_owners) == ({"unit:server": [80]}, {})
    assert state.healthy == ["container:app", "container:once"]


@pytest.mark.parametrize("change", [{"enabled": False}, {"kind": "container"}, {"health": "unhealthy"}])
def test_unfit_copies_and_copies_in_the_batch_do_not_count(change):
    state = TurnState(job="job", began_ms=0, services=[], daemons={"web": 0})
    gate = gate_with(
        [msgspec.structs.replace(WEB, **change)], {2: web_copy(), 3: web_copy(state="backing_off")}
    )
    assert unmet_text(asyncio.run(gate.unmet(state, 0, [id_text(2)]))) == "web not running as before"


@pytest.mark.parametrize(("age_ms", "settling"), [(5001, []), (5000, [True])])
def test_remote_copy_settles_only_if_it_started_during_the_turn(monkeypatch, age_ms, settling):
    monkeypatch.setattr("agent.jobs.health_gate.wall_ms", lambda: 6000)
    state = TurnState(job="job", began_ms=1000, services=[], daemons={"web": 0})
    unmet = asyncio.run(gate_with([], {2: web_copy(age_ms=age_ms, restarts=1)}).unmet(state, 20_000, ()))
    assert [condition.settling for condition in unmet] == settling


def test_finished_host_that_lacks_the_method_counts_as_not_responding():
    responses = Responses(missing=SimpleNamespace(old={"2"}))
    fanout = Mock(live_members=list, call_all=AsyncMock(return_value=responses))
    unmet = asyncio.run(HealthGate(None, None, fanout, str).unmet_on_done_hosts("j", [id_text(2)]))
    assert unmet_text(unmet) == "2 not responding since its turn"
    fanout.call_all.assert_awaited_once_with([], JOB_LACKS, {"job": "j"}, 10, needs="lacks")


def test_failure_names_at_most_four_wanted_copies_with_a_reason():
    copies = [web_copy(state="stopped", intent="stop", reason="moved"), web_copy(state="starting")]
    copies += [web_copy(state="backing_off", reason="exit 1")] * 5
    problems = asyncio.run(gate_with([], dict(enumerate(copies))).problems_elsewhere({"web"}))
    assert problems == [f"web on n{number}: exit 1" for number in range(2, 6)]


def test_baseline_without_a_boot_id_proves_no_reboot():
    state = TurnState(job="job", began_ms=0, services=["container:app"], not_at_boot=["container:app"])
    assert unmet_text(asyncio.run(gate_with([], {}).unmet_locally(state, 1))) == "app not running"


@pytest.mark.parametrize(("elapsed_ms", "waits"), [(-1, False), (0, True), (59_999, True), (60_000, False)])
def test_wait_for_a_fresh_probe_also_ends_if_the_clock_goes_back(monkeypatch, elapsed_ms, waits):
    monkeypatch.setattr("agent.jobs.health_gate.wall_ms", lambda: 1000 + elapsed_ms)
    check = SimpleNamespace(status="healthy", failures=0, probed_at_ms=1, verdict_ms=0)
    app = Service(kind="container", name="app", state="running", health_check=check)
    keys = ["container:app"]
    state = TurnState(job="job", began_ms=0, services=keys, healthy=keys, gate_from_ms=1000)
    assert bool(asyncio.run(gate_with([app], {}).unmet_locally(state, 1))) == waits


@pytest.fixture
def systemd(monkeypatch):
    """Replaces the gate's readers of systemd. A unit is long-running unless it is named after another lifetime."""

    async def read_lifetimes(names):
        return {name: name if name in get_args(Lifetime.__value__) else "long_running" for name in names}

    fake = SimpleNamespace(
        read_lifetimes=read_lifetimes,
        find_idle_units=AsyncMock(return_value=set()),
        active_support_units=AsyncMock(return_value=[]),
        broken_support_units=AsyncMock(
            side_effect=lambda names: [UnmetCondition(name, "not active") for name in names]
        ),
    )
    for name, function in vars(fake).items():
        monkeypatch.setattr(f"agent.jobs.health_gate.{name}", function)
    monkeypatch.setattr("agent.host.services.service_ports.scan_processes", dict)
    return fake


def unit(name="app", state="running", **fields):
    return Service(kind="unit", name=name, state=state, **fields)


def baseline_of(gate):
    state = TurnState(job="job", began_ms=0)
    assert asyncio.run(gate.record_baseline(state, ())) == []
    return state


@pytest.mark.parametrize(
    ("before", "blocking"),
    [
        (unit(), ["failed", "stopped", "exited", "rebooted"]),
        (unit(by_hand=True), ["failed", "stopped", "exited"]),
        (unit(has_exited=True), ["failed"]),
        (unit("may_exit"), ["failed"]),
        (unit("temporary"), []),
        (unit("temporary", has_exited=True), []),
        (unit(state="failed", has_exited=True), []),
    ],
)
def test_unit_that_is_down_after_the_turn_blocks_according_to_its_lifetime(systemd, before, blocking):
    state = baseline_of(gate_with([before], {}))
    outcomes = {
        "unchanged": [before],
        "failed": [unit(before.name, "failed")],
        "stopped": [unit(before.name, "stopped")],
        "exited": [unit(before.name, has_exited=True)],
        "rebooted": [],
    }
    for outcome, services in outcomes.items():
        state.rebooted = outcome == "rebooted"
        unmet = asyncio.run(gate_with(services, {}).unmet_locally(state, 1))
        assert bool(unmet) == (outcome in blocking), outcome


def test_socket_excuses_a_stopped_or_unlisted_unit_but_no_dead_daemon_or_container(systemd):
    systemd.find_idle_units.side_effect = set
    state = TurnState(
        job="job", began_ms=0, services=["unit:ssh", "unit:static", "unit:dead", "container:ssh"]
    )
    gate = gate_with([unit("ssh", "stopped"), unit("dead", has_exited=True)], {})
    assert [each.name for each in asyncio.run(gate.unmet_locally(state, 1))] == ["dead", "ssh"]
    assert sorted(systemd.find_idle_units.call_args.args[0]) == ["ssh", "static"]


def test_mount_has_to_be_active_again_but_ignored_units_are_not_required(systemd):
    systemd.active_support_units.return_value = ["data.mount", "ignored.timer"]
    services = host_with(unit(), unit("ignored.service"))
    services.is_ignored = lambda service: service.name.startswith("ignored")
    gate = HealthGate(services, no_checks(), Peers({}), str)
    state = baseline_of(gate)
    assert state.services == ["unit:app"]
    assert unmet_text(asyncio.run(gate.unmet_locally(state, 1))) == "data.mount not active"


def test_baseline_has_enabled_services_and_passing_command_checks(systemd):
    checks = no_checks()
    checks.passing_commands = lambda: ["queue"]
    state = baseline_of(gate_with([unit(enabled=True), unit("long_running", enabled=False)], {}, checks))
    assert (state.enabled, state.commands) == (["unit:app"], ["queue"])


def test_manual_service_is_named_only_if_it_no_longer_runs(systemd):
    state = baseline_of(gate_with([unit(by_hand=True), unit("ad_hoc", by_hand=True), unit("may_exit")], {}))
    gate = gate_with([unit(state="stopped"), unit("ad_hoc")], {})
    assert asyncio.run(gate.stopped_manual_services(state)) == ["app"]


def test_silent_node_does_not_delay_the_baseline_of_a_host_without_daemons(systemd):
    fanout = Mock(live_members=list, call_all=AsyncMock(return_value=Responses(missing=Unanswered({"n2"}))))
    assert baseline_of(HealthGate(host_with(unit()), no_checks(), fanout, str)).services == ["unit:app"]


@pytest.mark.parametrize(
    ("gap", "services", "blocks_after"),
    [
        (UnreadSource("docker", "timeout"), None, True),
        (UnreadSource("docker", "not installed", is_absent=True), ["unit:ann+app"], False),
        (UnreadSource("systemd of ann", "timeout"), [], True),
        (UnreadSource("systemd of an", "timeout"), ["unit:ann+app"], False),
    ],
)
def test_unread_source_blocks_unless_it_is_absent_or_a_user_outside_the_baseline(
    systemd, gap, services, blocks_after
):
    host = host_with()
    host.observe.return_value = Report([unit("ann+app")], unread=[gap])
    gate = HealthGate(host, no_checks(), Peers({}), str)
    state = TurnState(job="job", began_ms=0)
    unread = [UnmetCondition(gap.source, "not read (timeout)", is_read_failure=True)]
    assert asyncio.run(gate.record_baseline(state, ())) == (unread if services is None else [])
    assert state.services == services

    state.services = ["unit:ann+app"]
    assert asyncio.run(gate.unmet_locally(state, 1)) == (unread if blocks_after else [])
    assert asyncio.run(gate.unmet(state, 1, ())) == (unread if blocks_after else [])
    host.observe.assert_awaited_with(every=True, usage=False, wait_s=READ_TIMEOUT_S)


def test_service_that_keeps_restarting_is_reported_by_every_comparison(systemd):
    checks = Mock(failing_commands=lambda names: {})
    gate = gate_with([unit(since_ms=10), WEB], {}, checks)
    state = TurnState(job="job", began_ms=0, services=["unit:app"], daemons={"web": 0})
    text = "app not yet up for 20 s in a row"
    assert unmet_text(asyncio.run(gate.unmet_since_turn(state, 20_000))) == text
    assert unmet_text(asyncio.run(gate.unmet(state, 20_000, ()))) == text


def test_daemon_has_to_listen_on_its_ports_again(systemd, monkeypatch):
    ports = {"daemon:web": Ports(frozenset({80}), frozenset({80}))}
    monkeypatch.setattr("agent.jobs.service_scan._read_ports", lambda rows: ports)
    gate = gate_with([WEB], {})
    state = baseline_of(gate)
    assert asyncio.run(gate.unmet_locally(state, 1)) == []
    ports.clear()
    assert unmet_text(asyncio.run(gate.unmet_locally(state, 1))) == "web not listening on port 80"


def test_adopted_units_are_passed_on_so_that_no_patch_restarts_them():
    services = Mock(adopted_units=lambda: ["db.service"])
    assert HealthGate(services, None, None, str).adopted_units() == ["db.service"]


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"since_ms": 2000}, ""),
        ({"since_ms": 2000, "restarts": 3}, "app crashing"),
        ({"state": "failed"}, "app not running"),
        ({"since_ms": 2000, "health": "unhealthy"}, "app unhealthy"),
    ],
)
def test_updated_container_is_required_and_explained_by_its_masked_log(fields, text) -> None:
    async def read_log(service, query):
        for line in ["FATAL: no login at postgres://app:hunter2@db", *["closing"] * 10]:
            yield {"at_ms": None, "line": line}

    host = host_with(Service(**{"kind": "container", "name": "app", "state": "running", **fields}))
    host.configure_mock(read_log=read_log, adopting_daemon=lambda name: None)
    health = HealthGate(host, no_checks(), Mock(), str)
    state = TurnState(job="job", began_ms=wall_ms(), services=[], switched=["container:app"])
    health.require(state, "container:app", must_be_healthy=True)
    assert [condition.name for condition in asyncio.run(health.unmet_locally(state, 20_000))] == ["app"]
    assert unmet_text(asyncio.run(health.broken(state.switched))) == text
    lines = asyncio.run(health.log_of_broken(state.switched))
    assert "FATAL" in lines[-1] and "hunter2" not in str(lines)


def test_source_that_an_earlier_host_cannot_read_counts_as_a_read_failure():
    lacks = [["db", "not running", False], ["systemd", "not read (timeout)", False]]
    gate = gate_with([], {2: {"lacks": lacks, "unread": ["systemd"]}})
    unmet = asyncio.run(gate.unmet_on_done_hosts("j", [id_text(2)]))
    assert [condition.is_read_failure for condition in unmet] == [False, True]
