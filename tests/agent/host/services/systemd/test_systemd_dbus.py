"""Tests the connection to systemd."""

import asyncio
import os
import signal
import socket

import pytest

from agent.host.services.systemd.systemd_dbus import find_buses, open_systemd
from discovery.errors import Unreachable
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

pytestmark = pytest.mark.real_time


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
