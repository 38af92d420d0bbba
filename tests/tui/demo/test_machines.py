"""Demo agents leave the visitor's machine alone. All programs and sockets here are fakes."""

import asyncio
import os
import socket
import sys
from pathlib import Path

import pytest

from agent.exec.remote_command import CommandRecord, RemoteCommand
from agent.host.logins import read_logins
from agent.host.services.containers.engine_sockets import find_engines
from agent.host.services.process_table import scan_processes
from agent.host.services.systemd.systemd_dbus import find_buses
from agent.host.timers.timer_list import read_timers
from agent.patches.package_state import PackageState
from agent.protocol.lists.listing import Query
from agent.system.processes.machine import Machine, install_machine, machine
from agent.system.processes.program import Account, Program
from agent.system.processes.reader import Reader
from agent.system.processes.run_program import run_program
from discovery.member import Vitals
from tests.tui.demo.fake_system_tools import FakeSystemTools
from tui.demo.machines import NOTIFIER, PATCH_PROGRAM, IsolatedMachine, SimulatedMachine, refuse_host_access
from tui.demo.sample_hosts import HostState
from tui.demo.sample_shell import NOT_FOUND, shell_argv


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HostState:
    state = HostState(tmp_path / "web-1")
    monkeypatch.setattr("agent.system.processes.machine._current", SimulatedMachine(state))
    return state


@pytest.fixture
def fakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeSystemTools:
    fakes = FakeSystemTools(tmp_path / "bin")
    monkeypatch.setenv("PATH", str(fakes.folder))
    return fakes


def test_simulated_host_has_sample_cron_jobs_and_logins() -> None:
    timers = asyncio.run(read_timers()).rows
    assert [timer.command for timer in timers] == ["logrotate /etc/logrotate.conf"]
    assert [login.user for login in asyncio.run(read_logins(Query())).rows] == ["you"]


@pytest.mark.real_time
def test_program_starts_on_the_real_machine_only(fakes: FakeSystemTools) -> None:
    argv = [str(fakes.folder / "reboot")]
    assert asyncio.run(run_program(argv, 60))[0] == NOT_FOUND
    assert fakes.calls() == []
    install_machine(Machine())
    asyncio.run(run_program(argv, 60))
    assert fakes.calls() == ["reboot"]


@pytest.mark.real_time
def test_remote_command_goes_to_the_sample_shell(fakes: FakeSystemTools, tmp_path: Path) -> None:
    async def run() -> int | None:
        record = CommandRecord("op", "", "", "", 0)
        command = await RemoteCommand.start(tmp_path / "run", record, [str(fakes.folder / "systemctl")], {})
        return (await command.wait()).status

    assert asyncio.run(run()) == NOT_FOUND
    assert fakes.calls() == []


def test_daemon_cannot_choose_environment_folder_or_user(state: HostState) -> None:
    env = {"LD_PRELOAD": "/x.so", "PYTHONPATH": "/x", "QD_DAEMON_RUN": "1"}
    program = machine().program(Program(["shop"], env, "/x", Account(1, 1, [])))
    assert program == Program(program.argv, {**os.environ, "QD_DAEMON_RUN": "1"}, str(state.folder))


@pytest.mark.parametrize("argv", [NOTIFIER, [sys.executable, "-c", "pass"]])
def test_daemon_cannot_run_python(state: HostState, argv: list[str]) -> None:
    assert machine().program(Program(argv, {})).argv == shell_argv(state.node_folder, argv)


@pytest.mark.parametrize("kind", [IsolatedMachine, SimulatedMachine])
def test_packages_are_samples(state: HostState, fakes: FakeSystemTools, kind: type[IsolatedMachine]) -> None:
    install_machine(kind(state))
    reader = Reader("agent.patches.reading:read_state", str, PackageState)
    packages = asyncio.run(reader.run(str(state.folder), 60))
    assert (packages.manager, packages.security) == ("sample", 2)
    upgrade = machine().program(Program([*PATCH_PROGRAM, "upgrade"], {}))
    assert upgrade.argv == shell_argv(state.node_folder, ["patch-step", "upgrade"])
    assert fakes.calls() == []


def test_systemd_and_docker_are_hidden(
    state: HostState, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/fake.sock")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path}/fake.sock")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind("fake.sock")
        install_machine(Machine())
        assert find_engines().found and asyncio.run(find_buses())
        install_machine(IsolatedMachine(state))
        assert not find_engines().found and not asyncio.run(find_buses())


@pytest.mark.parametrize(
    ("event", "args"), [("subprocess.Popen", ("fake",)), ("socket.connect", (None, "/fake.sock"))]
)
def test_audit_hook_refuses_programs_and_socket_files(event: str, args: tuple[object, ...]) -> None:
    with pytest.raises(PermissionError):
        refuse_host_access(event, args)


def test_host_consists_of_its_own_processes() -> None:
    assert list(scan_processes()) == [os.getpid()]
    vitals = machine().vitals(Vitals(mem=0, load=300))
    assert vitals.mem and vitals.load is None
