"""Tests which units, cron jobs and commands a reboot waits for."""

import asyncio
import contextlib
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace as Fake
from unittest.mock import Mock

import psutil
import pytest

from agent.host.services.process_table import Process
from agent.host.services.systemd.systemd_dbus import Bus, UnitRow
from agent.jobs import running_tasks, ssh_commands
from agent.jobs.running_tasks import RunningTasks, program_name
from agent.jobs.ssh_commands import has_terminal, written_bytes
from discovery.errors import Refused, Unreachable

AGENT_PID = 999
HOUR_S = 3600
DEFAULTS = {
    "sub": "running",
    "Type": "simple",
    "TriggeredBy": [],
    "RemainAfterExit": False,
    "Restart": "no",
    "MainPID": 0,
    "InactiveExitTimestampMonotonic": 1,
}
ONESHOT = {"Type": "oneshot", "sub": "start"}
DAILY = {"TriggeredBy": ["daily.timer"]}
TIMERS = {
    "daily.timer": {"TimersCalendar": [("OnCalendar", "daily", 0)], "TimersMonotonic": []},
    "every.timer": {
        "TimersCalendar": [],
        "TimersMonotonic": [("OnBootUSec", 1, 0), ("OnUnitActiveUSec", 1, 0)],
    },
    "boot.timer": {"TimersCalendar": [], "TimersMonotonic": [("OnBootUSec", 1, 0)]},
}


class System:
    """The processes and the service manager of a host that booted an hour ago."""

    def __init__(self):
        self.units = {}
        self.processes = {}
        self.commands = {}
        self.error = None
        self.monitors = []
        self.terminals = set()
        self.written = {}
        self.tasks = RunningTasks(None)
        self.spawn(1, 0, "systemd", HOUR_S)
        self.spawn(2, 1, "cron", HOUR_S - 20)

    def spawn(self, pid, parent, command, age_s=10, **fields):
        self.processes[pid] = Process(pid, parent, pid, -age_s, 0, 1, 1, 0, None, None)._replace(**fields)
        self.commands[pid] = command

    def blockers(self):
        return asyncio.run(self.tasks.blockers())

    async def buses(self):
        return [Bus("fake", False)]

    async def services(self, *states):
        if self.error:
            raise self.error
        names = (name for name, unit in self.units.items() if (DEFAULTS | unit)["sub"] in states)
        return [UnitRow(name, "loaded", "", "", name) for name in names]

    async def load_unit(self, name):
        return name

    async def get_all(self, path, *names):
        if path == "unloaded.service":
            raise Refused("unknown", "no such unit")
        properties = TIMERS.get(path) or DEFAULTS | self.units[path]
        return [properties[name.partition(".")[2]] for name in names]


@pytest.fixture
def system(monkeypatch):
    made = System()
    fakes = {
        "scan_processes": lambda: made.processes,
        "command_of": made.commands.get,
        "command_matches": lambda pid, pattern: bool(pattern.search(made.commands[pid])),
        "program_name": lambda pid: made.commands[pid].split()[0].rstrip(":"),
        "age_ms": lambda start: -start * 1000,
        "find_buses": made.buses,
        "open_systemd": lambda bus: contextlib.nullcontext(made),
        "os": Fake(getpid=lambda: AGENT_PID),
        "command_folders": lambda context: made.monitors,
        "RemoteCommand": Fake(find=lambda pid: Fake(monitor_pid=lambda: pid)),
    }
    for name, fake in fakes.items():
        monkeypatch.setattr(running_tasks, name, fake)
    monkeypatch.setattr(ssh_commands, "command_matches", fakes["command_matches"])
    monkeypatch.setattr(ssh_commands, "has_terminal", made.terminals.__contains__)
    monkeypatch.setattr(ssh_commands, "written_bytes", lambda tree: made.written.get(tree[0].pid, 0))
    return made


@pytest.mark.parametrize(
    ("unit", "blocks"),
    [
        (ONESHOT, True),
        (ONESHOT | {"sub": "start-pre"}, True),
        (ONESHOT | {"sub": "start-post"}, True),
        (ONESHOT | {"MainPID": 50}, True),
        (ONESHOT | DAILY | {"RemainAfterExit": True}, True),
        (DAILY | {"MainPID": 51}, True),
        ({"TriggeredBy": ["boot.timer", "every.timer"]}, True),
        ({}, False),
        (ONESHOT | {"sub": "auto-restart"}, False),
        (ONESHOT | {"sub": "exited"}, False),
        (ONESHOT | {"RemainAfterExit": True}, False),
        (ONESHOT | {"MainPID": 52}, False),
        (DAILY | {"Restart": "always"}, False),
        (DAILY | {"MainPID": 50}, False),
        ({"TriggeredBy": ["boot.timer"]}, False),
        ({"TriggeredBy": ["ssh.socket"]}, False),
    ],
)
def test_unit_blocks_only_if_it_will_finish(system, unit, blocks):
    system.spawn(50, 1, "old", 24 * HOUR_S)
    system.spawn(51, 1, "young", 23 * HOUR_S)
    system.spawn(52, 1, "qd reboot web-1")
    system.units = {"unloaded.service": ONESHOT, "backup.service": unit}
    assert system.blockers() == (["backup.service (still running)"] if blocks else [])


def test_stock_host_has_no_blocker(system):
    for name in (
        "mdcheck_start",
        "anacron",
        "plymouth-quit-wait",
        "systemd-networkd-wait-online",
        "zfs-scrub@a",
    ):
        system.units[f"{name}.service"] = ONESHOT | DAILY
    system.spawn(3, 1, "anacron")
    assert system.blockers() == []


@pytest.mark.parametrize(
    ("scheduler", "parent"), [("cron", 2), ("cron", 1), ("crond", 2), ("anacron", 1), ("atd", 1)]
)
def test_cron_job_is_named_without_its_arguments(system, scheduler, parent):
    system.spawn(3, parent, scheduler)
    system.spawn(4, 3, "sh -c restic --password secret && qd reboot web-1")
    system.spawn(5, 4, "restic --password secret")
    assert system.blockers() == [f"restic ({scheduler} job, pid 4)"]


@pytest.mark.parametrize(
    ("scheduler", "parent", "after_boot_s", "blocks"),
    [("cron", 2, 21, False), ("cron", 2, 60, True), ("cron", 1, 21, False), ("anacron", 1, 21, True)],
)
def test_reboot_entry_of_cron_does_not_block(system, scheduler, parent, after_boot_s, blocks):
    system.spawn(3, parent, scheduler, HOUR_S - after_boot_s)
    system.spawn(4, 3, "sh", HOUR_S - after_boot_s)
    assert bool(system.blockers()) == blocks


@pytest.mark.parametrize(
    "job",
    [
        {"age_s": 24 * HOUR_S},
        {"container": "abc"},
        {"private": 0, "shared": 0},
        {"command": "sendmail -i"},
        {"command": "/opt/bin/python3 -E /usr/bin/qd --mesh lab patch web-1"},
        {"command": "qd run --rolling web-1"},
        {"pid": AGENT_PID},
    ],
)
def test_job_that_would_never_finish_does_not_block(system, job):
    system.spawn(3, 1, "atd")
    system.spawn(**{"pid": 4, "parent": 3, "command": "work"} | job)
    assert system.blockers() == []


def test_each_task_gets_to_finish_once(system):
    system.units["poll.service"] = ONESHOT
    assert system.blockers() == system.blockers() == ["poll.service (still running)"]
    system.units["poll.service"] = ONESHOT | {"InactiveExitTimestampMonotonic": 2}
    system.units["backup.service"] = ONESHOT
    assert system.blockers() == ["backup.service (still running)"]


def test_timeout_of_systemd_blocks_but_a_missing_systemd_does_not(system):
    for system.error in (Refused("failed", "no such service"), Unreachable("connection refused")):
        assert system.blockers() == []
    system.error.__cause__ = TimeoutError()
    assert system.blockers() == ["systemd (no response about running tasks)"]
    system.error = Unreachable("connection lost", maybe_arrived=True)
    assert system.blockers()


def test_program_name_is_read_from_proc():
    assert program_name(os.getpid()) + "\n" == Path("/proc/self/comm").read_text()
    assert program_name(2**22 + 1) == ""


def test_overlapping_runs_of_a_cron_job_block_but_a_later_run_does_not(system):
    system.spawn(3, 2, "cron")
    system.spawn(4, 3, "backup", private=0)
    system.spawn(5, 3, "backup", shared=0)
    assert len(system.blockers()) == 2
    system.spawn(6, 3, "backup")
    assert system.blockers() == ["backup (cron job, pid 4)", "backup (cron job, pid 5)"]


def test_script_does_not_block_while_its_child_runs_the_rollout(system):
    system.spawn(3, 2, "cron")
    system.spawn(4, 3, "bash nightly")
    system.units["nightly.service"] = ONESHOT | {"MainPID": 4}
    system.spawn(5, 4, "qd patches")
    assert system.blockers() == ["qd (cron job, pid 4)", "nightly.service (still running)"]
    system.spawn(5, 4, "qd patch")
    assert system.blockers() == []


def log_in(system, command, server="sshd", **fields):
    system.spawn(10, 1, "sshd: listener")
    system.spawn(11, 10, f"{server}: backup@notty")
    system.spawn(12, 11, command, **fields)


@pytest.mark.parametrize("server", ["sshd", "sshd-session", "dropbear"])
def test_backup_that_is_pulled_over_ssh_blocks_unless_it_has_a_terminal(system, server):
    log_in(system, "bash -c rsync --server --sender", server)
    system.spawn(13, 12, "rsync --server --sender", session=12)
    assert system.blockers() == ["rsync (ssh command, pid 12)"]
    system.terminals.add(12)
    assert system.blockers() == []


@pytest.mark.parametrize(
    "command",
    [
        {"age_s": 24 * HOUR_S},
        {"container": "abc"},
        {"command": "qd reboot web-1"},
        {"command": "run-parts /etc/update-motd.d", "session": 11},
    ],
)
def test_ssh_command_that_is_no_task_does_not_block(system, command):
    log_in(system, **{"command": "rsync"} | command)
    assert system.blockers() == []


@pytest.mark.parametrize("command", ["bash", "cat", "sftp-server", "sshd: backup@internal-sftp"])
@pytest.mark.parametrize(("written", "blocks"), [(200, False), (10**6, True), (None, True)])
def test_ssh_command_that_waits_for_its_client_blocks_only_once_it_is_used(system, command, written, blocks):
    log_in(system, command)
    system.written[12] = written
    assert bool(system.blockers()) == blocks


@pytest.mark.parametrize(
    ("written", "used_s", "blocks"), [(100, 0.01, False), (10**5, 0, True), (0, 2, True)]
)
def test_ssh_command_blocks_until_it_has_been_idle_for_five_minutes(system, clock, written, used_s, blocks):
    for minute in range(10):
        log_in(system, "tar", used_s=minute * used_s)
        system.written[12] = minute * written
        assert bool(system.blockers()) == (blocks or minute < 5)
        clock.advance(61)


def test_terminal_and_output_of_a_process_are_read_from_proc():
    pid = int(subprocess.run(["sh", "-c", "echo $$"], capture_output=True, check=True).stdout)
    own = Process(os.getpid(), *[0] * 7, None, None)
    before = written_bytes([own, own._replace(pid=pid)])
    subprocess.run(["head", "-c", "100000", "/dev/zero"], stdout=subprocess.DEVNULL, check=True)
    assert written_bytes([own]) >= before + 100_000
    assert has_terminal(os.getpid()) == (psutil.Process().terminal() is not None)
    assert not has_terminal(pid)


def test_command_of_qd_run_blocks_unless_it_runs_the_rollout(system):
    system.monitors = [20, None]
    system.spawn(20, 1, "python command_monitor.py")
    system.spawn(21, 20, "pg_dump --password secret")
    system.spawn(30, 1, "python command_monitor.py")
    system.spawn(31, 30, "command of no operator")
    assert system.blockers() == ["pg_dump (qd run, pid 21)"]
    system.spawn(21, 20, "qd reboot web-1")
    assert system.blockers() == []


@pytest.mark.parametrize(("written", "used_s"), [(0, 50), (10**6, 0), (10**6, 60)])
def test_ssh_command_whose_child_worked_or_exited_gets_another_five_minutes(system, clock, written, used_s):
    log_in(system, "bash backup")
    system.spawn(13, 12, "tar", used_s=50)
    system.written[12] = 10**6
    system.blockers()
    clock.advance(301)
    system.spawn(13, 12, "tar", used_s=used_s)
    system.written[12] = written
    assert system.blockers()
    clock.advance(299)
    assert system.blockers()
    clock.advance(2)
    assert system.blockers() == []


def test_busy_ssh_tunnel_does_not_block(system):
    system.spawn(10, 1, "sshd: listener")
    system.spawn(11, 10, "sshd: ann")
    system.written[11] = 10**9
    assert system.blockers() == []


def test_output_is_summed_past_an_exited_process_and_unknown_without_permission(monkeypatch):
    counters = ["rchar: 9\nwchar: 1", ProcessLookupError(), "rchar: 9\nwchar: 2", PermissionError()]
    monkeypatch.setattr(ssh_commands, "read_text", Mock(side_effect=counters))
    assert written_bytes([Fake(pid=1), Fake(pid=2), Fake(pid=3)]) == 3
    assert written_bytes([Fake(pid=1)]) is None


@pytest.mark.parametrize("terminal", [0, 34816])
def test_terminal_is_found_behind_a_program_name_with_parentheses(monkeypatch, terminal):
    monkeypatch.setattr(ssh_commands, "read_text", lambda path: f"12 (a) b) S 11 12 12 {terminal} -1")
    assert has_terminal(12) == bool(terminal)


def test_later_cron_job_with_other_arguments_also_blocks(system):
    system.spawn(3, 2, "cron")
    system.spawn(4, 3, "backup home")
    system.blockers()
    system.spawn(5, 3, "backup mail")
    assert len(system.blockers()) == 2


@pytest.mark.parametrize(
    ("task", "blockers"),
    [
        ("vzdump:", ["backup (Proxmox task, pid 50)"]),
        ("qmigrate:100", ["migration (Proxmox task, pid 50)"]),
        ("vzrestore:101", ["restore (Proxmox task, pid 50)"]),
        ("vncproxy:100", []),
    ],
)
def test_proxmox_task_blocks_if_it_copies_data(system, task, blockers):
    title = f"task UPID:pve1:00000032:0001E240:69A53C73:{task}:root@pam:"
    system.spawn(50, 1, title)
    system.spawn(51, 50, title)
    assert system.blockers() == blockers
