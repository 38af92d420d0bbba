"""Failed backup tasks, from Proxmox's task log to their service rows."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from agent.host.services.expectations import Expectations
from agent.host.services.guests.guest_services import Guests
from discovery.errors import Refused


def back_up(host, guest_id="", status="OK", *, saved=(), failed=(), log=""):
    task = host.node.begin_task("vzdump", guest_id)
    lines = [f"INFO: Finished Backup of VM {id_} (00:00:07)\n" for id_ in saved]
    lines += [f"ERROR: Backup of VM {id_} failed - no space left on device\n" for id_ in failed]
    host.node.write_task_log(task, "".join(lines) + log)
    host.node.end_task(task, status)


def failures(host):
    host.run()
    return {row.name: row.reason for row in host.watch.backups.rows() if row.bad}


@pytest.fixture(autouse=True)
def guests(host):
    return [host.add(100), host.add(101, "lxc")]


@pytest.mark.parametrize(("guest_id", "name"), [("", "vzdump"), ("100", "vzdump-100")])
@pytest.mark.parametrize("status", ["could not activate storage 'nas'", "unexpected status"])
def test_failure_outlasts_reboots_and_the_task_log_until_a_backup_succeeds(host, guest_id, name, status):
    back_up(host, guest_id, status)
    assert failures(host)[name].endswith(f"failed: {status}")
    host.node.rotate_tasks()
    host.node.rotate_tasks()
    host.reboot()
    back_up(host, "101", saved=[101])
    assert list(failures(host)) == [name]
    back_up(host, guest_id, "WARNINGS: 1")
    assert failures(host) == {}
    assert [(row.name, row.last_run) for row in host.watch.backups.rows()] == [(name, "succeeded")]
    host.run(2 * 3600)
    assert host.watch.backups.rows() == []


def test_only_a_backup_of_the_missed_guest_is_a_recovery(host):
    back_up(host, status="job errors", saved=[101], failed=[100])
    back_up(host, saved=[101])
    assert failures(host) == {"vzdump": "the backup of guest 100 failed: no space left on device"}
    back_up(host, "100")
    assert failures(host) == {}


def test_failure_before_the_first_start_is_ignored_but_not_one_during_a_restart(host):
    back_up(host, "100", "job errors")
    back_up(host, "", "job errors")
    host.restart_agent(is_first_start=True)
    assert failures(host) == {}
    back_up(host, "101", "job errors")
    host.restart_agent()
    assert list(failures(host)) == ["vzdump-101"]


@pytest.mark.parametrize(
    ("status", "log"),
    [
        ("interrupted by signal", ""),
        ("received interrupt", ""),
        ("unexpected status", "ERROR: Backup of VM 100 failed - interrupted by signal\n"),
    ],
)
def test_aborted_task_is_neither_a_failure_nor_a_recovery(host, status, log):
    back_up(host, "100", status, log=log)
    assert failures(host) == {}
    back_up(host, "100", "job errors")
    back_up(host, "100", status, log=log)
    assert list(failures(host)) == ["vzdump-100"]


def test_abort_hides_no_earlier_failure_of_its_task(host):
    log = "ERROR: Backup of VM 101 failed - interrupted by signal\n"
    back_up(host, status="interrupted by signal", failed=[100], log=log)
    assert failures(host) == {"vzdump": "the backup of guest 100 failed: no space left on device"}


def test_failure_ends_when_its_guest_leaves_the_host(host, guests):
    back_up(host, status="job errors", failed=[100])
    assert list(failures(host)) == ["vzdump"]
    host.node.move(guests[0], "pve2")
    assert failures(host) == {}


def test_failure_is_a_failed_service_that_a_stop_dismisses(host, monkeypatch):
    monkeypatch.setattr(Guests, "_detect", AsyncMock())
    services = Guests(Expectations())
    services._watches["proxmox"] = host.watch
    back_up(host, "100", "job errors")
    assert [(row.name, row.state) for row in asyncio.run(services.failed())] == [("vzdump-100", "failed")]
    found = asyncio.run(services.find("vzdump-100", "pve1"))
    with pytest.raises(Refused, match="is a backup task"):
        asyncio.run(services.control("start", found.name))
    assert asyncio.run(services.control("stop", found.name))[0] == "done"
    host.restart_agent()
    assert failures(host) == {}
