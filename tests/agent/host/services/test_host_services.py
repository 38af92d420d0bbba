"""Names of services of one host, and what is said where its containers can't be read."""

import asyncio
import os
import signal
import socket
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.host.log_query import LogQuery
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HIDEPID_NOTE, HostServices, visibility_notes
from agent.host.services.process_owners import ProcessOwners
from agent.host.services.process_table import Process, ProcessScan
from agent.host.services.service import FoundService
from agent.host.services.service import Service as ServiceRow
from agent.protocol.lists.listing import Listing, Report
from agent.protocol.lists.services import with_services
from agent.protocol.ops.op_args import Service
from discovery.errors import Refused
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs


def test_unknown_name_is_refused_with_the_engine_that_can_not_be_read(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", "tcp://10.0.0.9:2375")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    services = HostServices({"node": "web-1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    with pytest.raises(Refused, match=r"web-1/db: no such .*; DOCKER_HOST is tcp://10\.0\.0\.9:2375"):
        asyncio.run(services.find(Service("db")))
    with pytest.raises(Refused) as why:
        asyncio.run(services.find(Service("unit:db")))
    assert "DOCKER_HOST" not in why.value.sentence


@pytest.mark.real_time
@needs("dbus-daemon")
def test_adopted_unit_that_does_not_run_has_the_reason_of_its_daemon(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("nginx.service", "inactive")
        daemon = {"name": "web", "state": "stopped", "held_back": "stopped by ops1"}
        adopted = {("unit", "nginx.service"): "web"}
        services = HostServices(
            {"node": "n1"}, daemons=lambda: [daemon], adopted=lambda: adopted, stopped_by=lambda name: None
        )
        rows = {row["kind"]: row["reason"] for row in (await services.services(False)).rows}
        assert rows == {"daemon": "stopped by ops1", "unit": "stopped by ops1"}

    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_failed_mount_is_listed_and_found_but_not_restarted(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("data.mount", "failed", Result="timeout")
        there.add("home.mount")
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        for rows in ((await services.services(False)).rows, (await services.services(True)).rows):
            assert [(row["name"], row["state"]) for row in rows] == [("data.mount", "failed")]
        assert [row.name for row in await services.failed_units()] == ["data.mount"]
        found = await services.find(Service("data.mount"))
        with pytest.raises(Refused, match="systemctl restart"):
            await services.check("restart", found)

    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_log_of_a_service_that_writes_to_a_file_says_so(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("web.service", "inactive", StandardOutput="append")
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        found = await services.find(Service("web"))
        lines = services.read_log(found, LogQuery(10))
        assert "not to the journal" in (await anext(lines))["line"]
        await lines.aclose()

    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(("uid", "own"), [(0, 1), (1000, 2)])
def test_services_of_a_user_do_not_count_as_those_of_the_system(
    uid: int, own: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def process(pid: int, unit: str) -> Process:
        return Process(pid, 1, 1, 1, 0.0, 100 * pid, 0, 0, unit, None)

    monkeypatch.setattr("os.geteuid", lambda: uid)
    processes = [process(1, "dbus.service"), process(2, "user@1000.service/dbus.service")]
    owners = ProcessOwners(ProcessScan(0.0, {each.pid: each for each in processes}, {}), {}, [])
    row = ServiceRow(name="dbus.service", kind="unit", state="running")
    assert owners.with_usage(row).mem_bytes == 100 * own
    assert owners.service_of(processes[1]) == "dbus.service"
    assert owners.by_service()["unit:dbus.service"] == [processes[own - 1]]


def test_processes_of_an_adopted_container_also_count_for_its_daemon() -> None:
    process = Process(7, 1, 1, 1, 0.0, 100, 0, 0, None, "a" * 64)
    adopted = {("container", "shop-1"): "shop", ("unit", "stopped.service"): "stopped"}
    owners = ProcessOwners(ProcessScan(0.0, {7: process}, {}), {"a" * 64: "shop-1"}, [], adopted)
    assert owners.by_service() == {"container:shop-1": [process], "daemon:shop": [process]}


@pytest.mark.parametrize(
    ("silent", "words"), [("bus", "systemd: no answer"), ("engine", "docker: no answer")]
)
def test_service_whose_manager_hangs_is_not_called_missing(
    silent: str, words: str, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/engine")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/bus")
    monkeypatch.setattr("agent.host.services.systemd.systemd_dbus.CONNECT_TIMEOUT_S", 0.1)
    monkeypatch.setattr("agent.host.services.containers.docker_api.RESPONSE_TIMEOUT_S", 0.1)
    services = HostServices({"node": "web-1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    with socket.socket(socket.AF_UNIX) as hanging:
        hanging.bind(str(socket_folder / silent))
        hanging.listen()
        with pytest.raises(Refused, match=f"can't be looked up: {words}") as why:
            asyncio.run(services.find(Service("nginx")))
        with pytest.raises(Refused, match=f"can't be looked up: {words}") as of_log:
            asyncio.run(services.find_log("nginx"))
    assert of_log.value.code == why.value.code == "no_answer"


def test_hidden_processes_are_said() -> None:
    first = Process(1, 0, 1, 0, 0.0, 0, 0, 0, None, None)
    assert visibility_notes(ProcessScan(0.0, {1: first}, {}), {}) == []
    assert visibility_notes(ProcessScan(0.0, {}, {}), {}) == [HIDEPID_NOTE]


@pytest.mark.real_time
@needs("dbus-daemon")
def test_host_without_trouble_is_listed_and_counted_without_a_sample_of_cpu(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("web.service")
        there.add("backup.service", "inactive")
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        assert (await services.services(False)).rows == []
        states = {row["name"]: row["state"] for row in (await services.states()).rows}
        assert states == {"web.service": "running", "backup.service": "stopped"}

    monkeypatch.delattr("agent.host.services.process_table.cpu_shares")
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_every_list_keeps_its_units_while_the_bus_is_frozen_and_names_systemd(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        failed = FailedServices(services, is_reporter=lambda: True, on_change=lambda names: None)
        there.add("web.service")
        there.add("ssh.service")
        await services.services(True)
        there.becomes("web.service", "failed")
        await failed.check(force=True)
        os.kill(there.bus_pid, signal.SIGSTOP)
        monkeypatch.setattr("agent.host.services.systemd.systemd_services.LIST_TIMEOUT_S", 0.05)
        await failed.check(force=True)
        full = await services.services(True)
        assert "ssh.service" in [row["name"] for row in full.rows]
        for report in (full, await services.states(), services.brief(await failed.services())):
            assert [row["state"] for row in report.rows if row["name"] == "web.service"] == ["failed"]
            assert [each.source for each in report.unread if not each.is_absent] == ["systemd"]
        os.kill(there.bus_pid, signal.SIGCONT)

    monkeypatch.setattr("agent.host.services.failed_services.FRESH_S", -1.0)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


def test_list_without_usage_scans_no_processes(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    monkeypatch.delattr("agent.host.services.process_table.scan_processes")
    daemon = {"name": "web", "state": "crash_looping"}
    services = HostServices(
        {"node": "n1"}, daemons=lambda: [daemon], adopted=dict, stopped_by=lambda name: None
    )
    (row,) = asyncio.run(services.services(False, usage=False)).rows
    assert (row["name"], row["failing"], row["cpu"]) == ("web", True, None)


@pytest.mark.parametrize(
    ("verb", "checked", "warns"), [("stop", 80, True), ("stop", 22, False), ("restart", 80, False)]
)
def test_stop_warns_that_a_check_will_alert(
    monkeypatch: pytest.MonkeyPatch, verb: str, checked: int, warns: bool
) -> None:
    host = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    host.ports.wanted = {checked}
    monkeypatch.setattr(host.ports, "of", lambda name: [80])
    monkeypatch.setattr(host, "_control_unit", AsyncMock(return_value=("done", "stopped", None)))
    _, _, reason = asyncio.run(host.control(verb, FoundService("unit", "nginx.service")))
    assert ("port 80 will alert" in str(reason)) == warns


@pytest.mark.parametrize(
    ("run_ms", "reason", "is_failing"),
    [
        (180_000, "exit status 1", True),
        (500, "killed by SIGKILL", True),
        (500, "exit status 1", False),
        (180_000, "it ended; restarted by systemd or its container engine", False),
        (180_000, "it failed", False),  # an adopted unit that exits with 0, and waits for its restart
    ],
)
def test_daemon_that_has_crashed_three_times_within_an_hour_is_failing(
    run_ms: int, reason: str, is_failing: bool
) -> None:
    daemon = {"name": "web", "node_id": "n1", "state": "running", "restarts": 3, "age_ms": 90_000}
    services = HostServices(
        {"node": "web-1", "node_id": "n1"},
        daemons=lambda: [daemon],
        adopted=lambda: {("unit", "web.service"): "web"},
        stopped_by=lambda name: None,
        crashes=lambda name: [(90_000 + number * run_ms, run_ms, reason) for number in (2, 1, 0)],
    )
    (row,) = with_services(Listing(rows=[daemon]), services.brief(Report([])).rows).rows
    assert bool(row.get("failing")) == is_failing
    assert row.get("reason") == (f"crashed 3 times within an hour: {reason}" if is_failing else None)
