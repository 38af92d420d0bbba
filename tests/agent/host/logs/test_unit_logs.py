import asyncio

import pytest

from agent.host.services.systemd import journalctl, unit_logs
from agent.host.services.systemd.journalctl import FailureMessages, JournalLine
from agent.host.services.systemd.systemd_dbus import find_bus, open_systemd
from tests.agent.host.logs.test_merged_log import ms, stamped, write
from tests.agent.host.services.fake_systemd import systemd
from tests.needs import needs

RUN = [
    JournalLine(ms(100) + 400, "Starting shop.service...", "systemd", 0),
    JournalLine(ms(100) + 500, "Action 'start' failed.", "shop", 0),
    JournalLine(ms(101), "shop.service: Failed with result 'exit-code'.", "systemd", 0),
]
FROM_JOURNAL = "Action 'start' failed."


@pytest.mark.parametrize(
    ("name", "lines", "modified", "cause"),
    [
        ("error.log", [stamped(100, "bind: Address already in use")], 101, "bind: Address already in use"),
        ("error.log", [stamped(99, "open: Permission denied"), stamped(100, "starting")], 101, FROM_JOURNAL),
        ("error.log", [stamped(5, "up"), "Traceback (", "  File x", "KeyError: 'db'"], 101, "KeyError: 'db'"),
        ("error.log", ["fatal: no such file", "fatal: invalid port"], 101, "fatal: invalid port"),
        ("error.log", ["fatal: from an earlier run: invalid port"], 50, FROM_JOURNAL),
        ("access.log", [stamped(100, "GET /error: permission denied")], 101, FROM_JOURNAL),
    ],
)
def test_cause_comes_from_a_file_only_if_the_failed_run_wrote_it(
    logs, monkeypatch, name, lines, modified, cause
):
    async def read_journal(*args, **options):
        yield RUN

    path = write(logs / name, lines, modified)
    monkeypatch.setattr(journalctl, "read_journal", read_journal)
    monkeypatch.setattr(unit_logs, "files_of", lambda bus, name: asyncio.sleep(0, [path]))
    assert asyncio.run(FailureMessages().message_of("shop.service", 1, own=False)) == cause


@pytest.mark.real_time
@needs("dbus-daemon")
def test_service_has_thefiles_of_its_instances(logs, socket_folder, monkeypatch):
    unit = write(logs.parent / "db@.service", ["StandardOutput=append:%L/cluster-%i.log"])
    path = write(logs / "cluster-main.log", ["ready"])
    write(logs / "exporter.log", ["ready"])

    async def scenario():
        async with systemd(socket_folder) as (there, address):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            there.add("db.service", ConsistsOf=["db@main.service", "exporter.service"])
            there.add("db@main.service", "failed", FragmentPath=str(unit))
            async with open_systemd(await find_bus(own=False)) as manager:
                return await unit_logs.unit_log_files(manager, "db.service")

    assert asyncio.run(scenario()) == [path]
