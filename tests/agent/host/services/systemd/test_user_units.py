"""Tests the units of a lingering user, against a fake manager on a private socket."""

import asyncio
import contextlib
import os
import struct
from unittest.mock import AsyncMock, Mock

import pytest
from dbus_fast import ErrorType, Message

from agent.host.services.expectations import Boot, Expectations, Observation, TrackedService
from agent.host.services.host_services import HostServices
from agent.host.services.systemd import journalctl, unit_ends, user_manager, user_units
from agent.host.services.systemd.systemd_dbus import Bus
from agent.host.services.systemd.user_connection import MESSAGE_MAX_BYTES, UserConnection, connect_to_user
from agent.jobs.service_scan import scan_services
from agent.protocol.ops.op_args import Service as ServiceArgs
from agent.system.processes.process_id import boot_id
from agent.text.masking import remember_secret
from discovery.errors import Refused
from tests.agent.host.services.fake_systemd import FakeSystemd


class User:
    """Ann's manager, and the agent's view of her host."""

    def __init__(self, run):
        self.run = run
        self.manager = FakeSystemd()
        self.garbage = b""
        self.expectations = Expectations({"systemd of gone": {"old.service": TrackedService("boot", True)}})
        self.host = HostServices(
            {"node": "n1"},
            daemons=list,
            adopted=dict,
            stopped_by={}.get,
            ignored=["test-*"],
            expectations=self.expectations,
        )

    async def serve(self, reader, writer):
        with contextlib.suppress(EOFError, ConnectionError), contextlib.closing(writer):
            await reader.readuntil(b"BEGIN\r\n")
            writer.write(b"OK 00\r\n")
            while True:
                response = self.manager.answer(await UserConnection(reader, writer)._receive())
                writer.write(self.garbage or response._marshall(False))

    def failing(self):
        return [(row.name, row.reason) for row in self.run(self.host.failed_units()) if row.failing]

    def gaps(self):
        return [each.source for each in self.host.unread() if not each.is_absent]


@pytest.fixture
def ann(socket_folder, monkeypatch):
    async def entries(fields, options):
        if f"_SYSTEMD_OWNER_UID={os.geteuid()}" in options:
            yield [{"MESSAGE": "no database"}]

    bus = Bus(f"unix:path={socket_folder}/private", own=True, uid=os.geteuid())
    monkeypatch.setattr(user_units, "find_user_buses", AsyncMock(return_value={"ann": bus}))
    monkeypatch.setattr(user_manager, "LIST_TIMEOUT_S", 30)
    monkeypatch.setattr("agent.host.services.systemd.systemd_services.LIST_TIMEOUT_S", 30)
    monkeypatch.setattr("agent.host.services.systemd.systemd_dbus.CONNECT_TIMEOUT_S", 30)
    monkeypatch.setattr(journalctl, "MESSAGE_TIMEOUT_S", 30)
    monkeypatch.setattr(journalctl, "may_read_journal", AsyncMock(return_value=True))
    monkeypatch.setattr(journalctl, "read_entries", entries)
    monkeypatch.setattr(unit_ends, "read_entries", entries)
    with asyncio.Runner() as runner:
        user = User(runner.run)
        for name in ("sync", "pipewire", "test-1"):
            user.manager.add(f"{name}.service", "failed", Result="exit-code", ExecMainStatus=2)
        with contextlib.closing(runner.run(asyncio.start_unix_server(user.serve, bus.path))):
            yield user


def test_failed_unit_alerts_until_its_user_stops_lingering(ann):
    assert ann.failing() == [("ann+sync.service", "exit status 2: no database")]
    assert ann.expectations.sources() == []
    user_units.find_user_buses.return_value = {}
    assert ann.failing() == []


def test_unit_is_found_by_name_but_not_controlled(ann):
    report = ann.run(ann.host.observe(True, ["ann+sync.service", "test-1.service"], usage=False))
    assert [row.name for row in report.rows] == ["ann+sync.service"]
    found = ann.run(ann.host.find(ServiceArgs("ann+sync")))
    with pytest.raises(
        Refused, match=r"runuser -u ann .* systemctl --user restart sync\.service.*disable --now"
    ):
        ann.run(ann.host.check("restart", found))


@pytest.mark.parametrize("garbage", [bytes(16), b"l\2\0\1" + struct.pack("<III", 1 << 30, 1, 0)])
@pytest.mark.parametrize("is_stopped", [False, True])
def test_unreadable_manager_is_a_gap_unless_it_was_stopped(ann, monkeypatch, garbage, is_stopped):
    monkeypatch.setattr(user_manager.UserManager, "_is_stopped", AsyncMock(return_value=is_stopped))
    before = ann.failing()
    ann.garbage = garbage
    assert (ann.failing(), ann.gaps()) == (([], []) if is_stopped else (before, ["systemd of ann"]))


def test_manager_that_denies_access_is_a_gap_with_that_reason(ann, monkeypatch):
    monkeypatch.setattr(user_manager.UserManager, "_is_stopped", AsyncMock(return_value=False))
    ann.manager.answer = lambda call: Message.new_error(call, ErrorType.ACCESS_DENIED, "denied by policy")
    assert ann.failing() == []
    (reason,) = [each.reason for each in ann.host.unread() if each.source == "systemd of ann"]
    assert "access denied, for example by SELinux" in reason


def test_socket_of_another_user_is_refused(ann, socket_folder):
    with pytest.raises(PermissionError):
        ann.run(connect_to_user(socket_folder / "private", os.geteuid() + 1))


def test_stored_secret_in_the_quoted_journal_line_is_masked(ann):
    remember_secret(b"database")
    assert ann.failing() == [("ann+sync.service", "exit status 2: no •••")]


def test_only_desktop_applications_are_ignored_by_their_prefix(ann):
    servers = ["app-api", "app-worker@1", "tracker-web"]
    for name in (*servers, "app-nm@autostart", f"app-kate@{'3f' * 16}", "tracker-miner-fs-3"):
        ann.manager.add(f"{name}.service", "failed")
    assert {name for name, _ in ann.failing()} == {f"ann+{name}.service" for name in (*servers, "sync")}


@pytest.mark.parametrize(
    ("system_state", "ran_in_this_boot", "is_gap"),
    [("running", True, False), ("stopping", True, True), ("starting", True, True), ("running", False, True)],
)
def test_manager_that_is_down_because_of_a_reboot_resolves_nothing(
    ann, monkeypatch, system_state, ran_in_this_boot, is_gap
):
    before = ann.failing()
    boot = Boot(f"{boot_id()[:8]}-1" if ran_in_this_boot else "earlier-1", 0)
    ann.expectations.update("systemd of ann", boot, {"web.service": Observation("running", 600_000)})
    # The same fake now plays the system's manager, and the user's socket refuses connections.
    bus = user_units.find_user_buses.return_value["ann"]
    connections = [ConnectionRefusedError(), user_manager.open_systemd(bus, 30)]
    monkeypatch.setattr(user_manager, "open_systemd", Mock(side_effect=connections))
    monkeypatch.setattr(user_manager, "find_bus", AsyncMock(return_value=bus))
    ann.manager.add(f"user@{bus.uid}.service", "inactive")
    ann.manager.manager["SystemState"] = system_state
    assert (ann.failing(), ann.gaps()) == ((before, ["systemd of ann"]) if is_gap else ([], []))


@pytest.mark.parametrize("baseline", [[], ["unit:ann+sync.service"]])
def test_unreadable_manager_blocks_a_job_only_if_it_worked_before_the_job(ann, monkeypatch, baseline):
    monkeypatch.setattr(user_manager.UserManager, "_is_stopped", AsyncMock(return_value=False))
    ann.failing()
    ann.garbage = bytes(16)
    scan = ann.run(scan_services(ann.host, baseline))
    assert bool(scan.unread) == bool(scan.services) == bool(baseline)


def test_response_beyond_the_limit_is_not_read():
    async def call():
        reader = asyncio.StreamReader()
        reader.feed_data(struct.pack("<4sIII", b"l\x02\x00\x01", MESSAGE_MAX_BYTES + 1, 1, 0))
        reader.feed_eof()
        connection = UserConnection(reader, Mock(is_closing=lambda: False))
        await connection.call(Message(path="/", member="Ping"))

    with pytest.raises(ConnectionError, match="too long"):
        asyncio.run(call())
