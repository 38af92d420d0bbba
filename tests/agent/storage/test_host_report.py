"""Tests when a host reports its condition to its neighbours, and who may read all of a report."""

import asyncio
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from agent.host.kernel_log import KernelLog
from agent.host.services import failed_services
from agent.host.services.host_services import HostServices
from agent.host.services.process_table import command_of
from agent.protocol import redaction
from agent.storage.host_report import (
    PART,
    HostReport,
    HostReporter,
    decode_report,
    has_load_changed,
    is_due,
    report_excerpt,
)
from agent.storage.last_copies import Copy
from discovery.member import Vitals
from tests.agent.host.services.fake_engine import container_engine


@pytest.mark.parametrize(
    ("passed_s", "trouble", "reported", "due"),
    [
        (59, set(), set(), False),
        (60, set(), set(), True),
        (4, {"disk"}, set(), False),
        (5, {"disk"}, set(), True),
        (59, {"disk"}, {"disk"}, False),
        (59, set(), {"disk"}, False),
        (5, {"kernel 2"}, {"kernel 1"}, True),
        (9, {"memory"}, {"memory"}, False),
        (10, {"memory"}, {"memory"}, True),
    ],
)
def test_report_is_due_each_minute_and_soon_after_new_trouble(
    passed_s: float, trouble: set[str], reported: set[str], due: bool
) -> None:
    assert is_due(100 + passed_s, 100, frozenset(trouble), frozenset(reported)) is due


@pytest.mark.parametrize(
    ("passed_s", "trouble", "due"), [(299, set(), False), (300, set(), True), (5, {"disk"}, True)]
)
def test_unchanged_report_is_due_after_five_minutes_or_with_new_trouble(passed_s, trouble, due):
    assert is_due(100 + passed_s, 100, frozenset(trouble), frozenset(), has_changed=False) is due


@pytest.mark.parametrize(
    ("now", "before", "grown"),
    [
        (Vitals(cpu=100, mem=500), Vitals(cpu=199, mem=401), False),
        (Vitals(cpu=100, mem=500), Vitals(cpu=100, mem=400), True),
        (Vitals(cpu=900, mem=500), Vitals(cpu=100, mem=500), True),
        (Vitals(cpu=100, mem=500), Vitals(), True),
    ],
)
def test_largest_processes_are_read_again_when_the_load_has_changed(
    now: Vitals, before: Vitals, grown: bool
) -> None:
    assert has_load_changed(now, before) is grown


@pytest.mark.parametrize(
    ("has_crashed", "metrics_only", "states", "reasons"),
    [
        (False, False, ["running"], []),
        (True, False, ["failed"], ["exit status 3"]),
        (True, True, [], ["exit status 3"]),
    ],
)
def test_report_has_the_services_and_failures_of_the_host(
    socket_folder, monkeypatch, has_crashed, metrics_only, states, reasons
):
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    monkeypatch.setattr(failed_services, "_podman_folders", lambda sockets: None)
    services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    failed = failed_services.FailedServices(services, is_reporter=lambda: True, on_change=lambda names: None)

    async def send_report():
        sent = asyncio.Queue()
        reporter = HostReporter(
            services,
            KernelLog(Path(os.devnull)),
            SimpleNamespace(disks=[]),
            failed,
            SimpleNamespace(rows=lambda **options: failed.rows()),
            SimpleNamespace(put=lambda part, data: sent.put(data)),
            has_neighbours=lambda: True,
            on_kernel_error=print,
            metrics_only=metrics_only,
        )
        async with container_engine(socket_folder, monkeypatch) as engine:
            if has_crashed:
                engine.ends(3)
            reporter.take_vitals(Vitals())
            data = await asyncio.wait_for(sent.get(), 60)
            await reporter.close()
        return data

    report = decode_report(Copy(asyncio.run(send_report()), "n2", 0))
    assert [row["state"] for row in report.service_rows({}) or ()] == states
    assert [row["reason"] for row in report.failure_rows({}, 0)] == reasons


def test_report_has_the_reason_of_a_failure_unchanged():
    reason = "first line\n\x1b[31msecond line"

    async def rows(**options):
        return [{"at_ms": 1, "source": "unit", "target": "db.service", "reason": reason}]

    async def send_report():
        sent = asyncio.Queue()
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        reporter = HostReporter(
            services,
            KernelLog(Path(os.devnull)),
            SimpleNamespace(disks=[]),
            failed_services.FailedServices(services, is_reporter=lambda: False, on_change=lambda names: None),
            SimpleNamespace(rows=rows),
            SimpleNamespace(put=lambda part, data: sent.put(data)),
            has_neighbours=lambda: True,
            on_kernel_error=print,
        )
        reporter.take_vitals(Vitals())
        data = await asyncio.wait_for(sent.get(), 60)
        await reporter.close()
        return data

    report = decode_report(Copy(asyncio.run(send_report()), "n2", 0))
    assert [failure.reason for failure in report.failures] == [reason]


def test_report_without_services_and_failures_leaves_them_unknown():
    report = decode_report(Copy(b'{"at_ms": 1}  ', "n2", 0))
    assert report.service_rows({}) is None
    assert report.failure_rows({}, 0) is None


def test_observer_gets_no_services_and_no_killed_process_from_a_report():
    killed = {"source": "oom", "target": "java", "reason": "killed java"}
    page = redaction.redact_node_page({"last_seen": {"services": [{"name": "java"}], "failures": [killed]}})
    assert page["last_seen"]["failures"][0]["source"] == "oom"
    assert "java" not in str(page)


def test_member_without_a_ticket_gets_only_what_a_notification_quotes() -> None:
    report = HostReport(
        at_ms=1,
        mem=0.99,
        processes=[
            {"command": "java -jar private.jar", "mem_bytes": 9},
            {"command": "private", "mem_bytes": 1},
        ],
        lines=[{"at_ms": 1, "source": "db", "text": text} for text in ("private", "out of memory")],
    )
    data = msgspec.json.encode(report)
    excerpt = report_excerpt(PART, data)
    assert excerpt is not None and b"private" not in excerpt
    assert all(word in excerpt for word in (b"java", b"out of memory", b"0.99"))
    assert report_excerpt("log/shop", data) is None
    assert report_excerpt(PART, b"damaged") is None


@pytest.mark.real_time
def test_password_in_a_command_line_is_masked_where_it_is_read() -> None:
    argv = ["sh", "-c", "echo; read line", "--password=Process-7391"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        assert command_of(process.pid) == "sh -c echo; read line --password=•••"
