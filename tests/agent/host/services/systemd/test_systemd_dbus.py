"""Tests the connection to systemd."""

import asyncio
import os
import signal
import socket
from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.services.systemd.systemd_dbus import find_buses, open_systemd, patterns_except
from discovery.errors import Unreachable
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

pytestmark = pytest.mark.real_time
STEMS = st.sets(st.text("ab-.@\\:_1", min_size=1, max_size=4))


@given(STEMS, STEMS)
def test_patterns_match_every_unit_except_the_given_ones(excluded, others):
    patterns = patterns_except(excluded, ".service")
    for stem in (
        excluded | others | {stem[:-1] or "a" for stem in excluded} | {f"{stem}a" for stem in excluded}
    ):
        assert any(fnmatchcase(f"{stem}.service", each) for each in patterns) == (stem not in excluded)
        assert not any(fnmatchcase(f"{stem}.timer", each) for each in patterns)


@needs("dbus-daemon")
def test_unit_files_leave_out_any_number_of_units(socket_folder, monkeypatch):
    async def scenario(there):
        for name in ("web.service", "web-2.service", "db.service", "web.timer"):
            there.add(name)
        known = ["web.service", *(f"{number}-worker.service" for number in range(100))]
        async with open_systemd((await find_buses())[0]) as manager:
            files = await manager.unit_files(without=known)
        assert {path.name for path in files} == {"web-2.service", "db.service"}

    run_scenario(socket_folder, monkeypatch, scenario)


@needs("dbus-daemon")
def test_many_calls_at_once_survive_a_bus_that_reads_late(socket_folder, monkeypatch):
    async def scenario(there):
        there.add("web.service")
        async with open_systemd((await find_buses())[0]) as manager:
            os.kill(there.bus_pid, signal.SIGSTOP)
            asyncio.get_running_loop().call_later(0.01, os.kill, there.bus_pid, signal.SIGCONT)
            answers = await asyncio.gather(*(manager.services() for _ in range(350)))
        assert {len(answer) for answer in answers} == {1}

    run_scenario(socket_folder, monkeypatch, scenario)


@needs("dbus-daemon")
def test_call_after_a_disconnect_leaves_the_next_user_of_the_descriptor_alone(socket_folder, monkeypatch):
    async def scenario(there):
        loop = asyncio.get_running_loop()
        async with open_systemd((await find_buses())[0]) as manager:
            fd = manager._connection._fd
        await manager.wait_closed()
        one, other = socket.socketpair()
        with one, other:
            assert fd in (one.fileno(), other.fileno())
            loop.add_reader(fd, lambda: None)
            with pytest.raises(Unreachable):
                await manager.services()
            assert (loop.remove_reader(fd), loop.remove_writer(fd)) == (True, False)

    run_scenario(socket_folder, monkeypatch, scenario)
