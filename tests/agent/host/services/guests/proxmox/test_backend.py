"""Proxmox guests from the node's files to their service rows: a single node, a cluster, a migration, HA and backups."""

import os

import pytest

from agent.host.services.guests.guest import Guest
from agent.host.services.guests.proxmox import Proxmox

both_types = pytest.mark.parametrize("type_", ["qemu", "lxc"])


@pytest.mark.parametrize("release", [8, 9])
def test_single_node_lists_its_guests_without_templates(host, release):
    host.node.release = release
    host.node.create(900, "base", template=1)
    host.node.create(102, "spare", onboot=None)
    host.node.write("etc/pve/nodes/pve1/config", "startall-onboot-delay: 15\n")
    host.add(100, startup="order=1,up=30,down=60")
    host.add(101, "lxc")
    assert {id_: (row.name, row.guest_type, row.state, row.enabled) for id_, row in host.rows.items()} == {
        "100": ("guest-100", "vm", "running", True),
        "101": ("guest-101", "container", "running", True),
        "102": ("spare", "vm", "stopped", False),
    }
    vm = host.rows["100"]
    assert vm.cpu == round(0.5 / os.cpu_count(), 4)
    assert (vm.mem_bytes >> 20, vm.since_ms // 60_000, vm.start_delay_ms) == (1024, 60, 45_000)


@both_types
def test_crash_alerts_although_the_pid_file_and_the_sample_remain(host, type_):
    guest = host.add(type_=type_)
    host.is_sampling = False
    host.node.kill(guest)
    host.run()
    assert host.alerts == ["100"]
    assert "shutdown inside the guest" in host.rows["100"].reason


@both_types
def test_requested_stop_names_its_user_and_outlasts_the_task_log(host, type_):
    host.node.shut_down(host.add(type_=type_), "ops@pve!token")
    host.node.rotate_tasks()
    host.run()
    assert host.rows["100"].reason == "stopped by ops@pve!token"
    host.node.rotate_tasks()
    host.restart_agent()
    host.run(7200)
    assert host.alerts == []


@both_types
@pytest.mark.parametrize("start", ["start", "launch"])
def test_old_stop_task_does_not_excuse_a_later_crash(host, type_, start):
    guest = host.add(type_=type_)
    host.node.shut_down(guest)
    host.run(10)
    getattr(host.node, start)(guest)
    host.run(10)
    host.node.kill(guest)
    host.run()
    assert host.failed == {"100"}
    host.restart_agent()
    host.run()
    assert host.failed == {"100"}


@both_types
@pytest.mark.parametrize("down_s", [0, 30])
@pytest.mark.parametrize(("end", "alerts"), [("kill", ["100"]), ("shut_down", [])])
def test_restarted_agent_remembers_a_start_without_a_task(host, type_, down_s, end, alerts):
    guest = host.add(type_=type_)
    host.node.shut_down(guest)
    host.run(down_s)
    host.node.launch(guest)
    host.run()
    host.restart_agent()
    getattr(host.node, end)(guest)
    host.run()
    assert host.alerts == alerts


@pytest.mark.parametrize(
    ("task", "guest_id", "status", "alerts"),
    [
        ("qmstop", "100", "OK", False),
        ("qmshutdown", "100", "WARNINGS: 1", False),
        ("qmshutdown", "100", None, False),
        ("hastop", "100", "OK", False),
        ("qmrollback", "100", "OK", False),
        ("stopall", "", "OK", False),
        ("qmshutdown", "100", "VM quit/powerdown failed - got timeout", True),
        ("qmigrate", "100", "migration aborted", True),
        ("qmreboot", "100", "OK", True),
        ("qmstop", "1000", "OK", True),
        ("vncproxy", "100", None, True),
        ("vzdump", "", None, True),
        ("vzdump", "", "job errors", True),
    ],
)
def test_guest_that_ends_during_a_task_alerts_unless_the_task_stops_it(host, task, guest_id, status, alerts):
    guest = host.add()
    upid = host.node.begin_task(task, guest_id)
    host.node.kill(guest)
    if status is not None:
        host.node.end_task(upid, status)
    host.run()
    assert bool(host.alerts) == alerts


def test_task_that_never_ends_delays_an_alert_for_an_hour(host):
    host.node.kill(host.add())
    host.node.begin_task("qmshutdown", "100")
    host.run(3500)
    assert host.alerts == []
    host.run(300)
    assert host.alerts == ["100"]


def test_bulk_stop_of_other_guests_excuses_no_crash(host):
    crashing = host.add(100)
    selected = host.add(101)
    task = host.node.begin_task("stopall")
    host.node.shut_down(selected)
    host.node.kill(crashing)
    host.node.end_task(task)
    host.run()
    assert host.alerts == ["100"]


def test_bulk_start_after_a_boot_is_awaited_and_a_failed_start_is_quoted(host):
    slow = host.add(100)
    host.add(101)
    host.reboot()
    task = host.node.begin_task("startall")
    host.run(900)
    host.node.start(slow)
    host.node.end_task(host.node.begin_task("qmstart", "101"), "storage 'nas' is not online")
    host.node.end_task(task)
    host.run()
    assert host.alerts == ["101"]
    assert host.rows["101"].reason == "can't start: storage 'nas' is not online"


def test_lost_quorum_alerts_only_for_guests_that_cannot_start(host):
    host.add()
    host.node.join_cluster(has_quorum=False)
    host.run()
    assert (host.alerts, host.watch.reading.unread()) == ([], [])
    host.reboot()
    host.node.begin_task("startall")
    host.run(400)
    assert host.rows["100"].reason == "not running since the boot: the cluster has no quorum"


@both_types
def test_migrated_guest_leaves_the_list_without_an_alert(host, type_):
    host.node.join_cluster()
    guest = host.add(type_=type_)
    host.node.begin_task("qmigrate" if type_ == "qemu" else "vzmigrate", guest.id)
    host.node.configure(guest, lock="migrate")
    host.node.kill(guest)
    host.run(600)
    host.node.move(guest, "pve2")
    host.run()
    assert (host.rows, host.alerts, host.watch.moved) == ({}, [], {"100"})


@pytest.mark.parametrize(
    ("onboot", "wanted", "state", "alerts"),
    [
        (0, "started", "started", True),
        (0, "started", "error", True),
        (0, "started", "relocate", False),
        (1, "stopped", "stopped", False),
        (1, "disabled", "error", False),
        (1, "ignored", "", True),
        (0, "ignored", "", False),
    ],
)
def test_ha_decides_instead_of_onboot(host, onboot, wanted, state, alerts):
    host.node.join_cluster()
    guest = host.add(onboot=onboot)
    host.node.set_ha(guest, "started", "started")
    host.run()
    host.node.set_ha(guest, wanted, state)
    host.node.kill(guest)
    host.run()
    assert bool(host.alerts) == alerts


@pytest.mark.parametrize("status", ["prelaunch", "paused"])
def test_stopped_vm_stays_stopped_while_a_backup_runs_its_process(host, status):
    guest = host.add()
    host.node.shut_down(guest)
    host.run()
    host.node.configure(guest, lock="backup")
    host.node.launch(guest, status)
    host.poll()
    host.run(900)
    assert host.rows["100"].state == "stopped"
    host.node.kill(guest)
    host.node.configure(guest, lock=None)
    host.run()
    assert host.alerts == []


@pytest.mark.parametrize(("step", "alerts"), [("stopping virtual guest", True), ("creating archive", False)])
def test_shutdown_during_a_backup_is_a_request_unless_the_backup_made_it(host, step, alerts):
    guest = host.add()
    backup = host.node.begin_task("vzdump")
    host.node.write_task_log(backup, f"INFO: Starting Backup of VM 100 (qemu)\nINFO: {step}\n")
    host.node.shut_down(guest)
    host.node.end_task(backup, "job errors")
    host.node.end_task(host.node.begin_task("qmshutdown", "100"), "got timeout")
    host.restart_agent()
    host.run()
    assert bool(host.alerts) == alerts


@pytest.mark.parametrize(
    ("lock", "task", "guest_id"),
    [("backup", "vzdump", "100"), ("backup", "vzdump", ""), ("snapshot", "qmsnapshot", "100")],
)
@pytest.mark.parametrize("end", ["task ends", "power cut", "task hangs"])
def test_lock_mutes_only_while_its_task_runs(host, lock, task, guest_id, end):
    guest = host.add()
    upid = host.node.begin_task(task, guest_id)
    host.node.configure(guest, lock=lock)
    host.node.kill(guest)
    host.run(12 * 3600)
    assert host.alerts == []
    if end == "task ends":
        host.node.end_task(upid, "unexpected status")
    elif end == "power cut":
        host.reboot()
    host.run(24 * 3600 if end == "task hangs" else 600)
    assert host.alerts == ["100"]
    assert ("run `qm unlock 100`" in host.rows["100"].reason) == (end == "power cut")


def test_hibernated_guest_raises_no_alert(host):
    guest = host.add()
    host.node.configure(guest, lock="suspended")
    host.node.kill(guest)
    host.run(48 * 3600)
    assert (host.alerts, host.rows["100"].reason) == ([], "hibernated")


def test_stale_samples_are_a_gap_and_no_recovery(host):
    host.add().status = "io-error"
    host.run()
    assert "I/O error" in host.rows["100"].reason and not host.watch.backend.gap
    host.is_sampling = False
    host.run(120)
    assert "pvestatd" in host.watch.backend.gap and host.rows["100"].cpu is None
    host.node.write("etc/pve/.rrd", "")  # the lines expire after five minutes
    host.run()
    assert host.watch.backend.gap and host.failed == {"100"}


def test_restarted_vm_does_not_inherit_the_uptime_of_its_last_sample(host):
    guest = host.add()
    host.node.shut_down(guest)
    host.node.start(guest)
    host.poll()
    assert host.rows["100"].since_ms < 1000


@pytest.mark.parametrize(
    ("content", "reason"), [(None, "not mounted"), ("", "invalid"), ('{"ids": {', "invalid")]
)
def test_unreadable_guest_list_keeps_the_last_rows_as_stale(host, content, reason):
    host.add()
    (host.node.root / "etc/pve/.vmlist").unlink()
    if content is not None:
        host.node.write("etc/pve/.vmlist", content)
    host.run()
    (gap,) = host.watch.reading.unread()
    assert reason in gap.reason and not gap.is_absent
    assert host.rows["100"].ago_ms and host.alerts == []


def test_node_without_samples_or_tasks_still_reports_a_crash(host):
    host.is_sampling = False
    (host.node.root / "etc/pve/.rrd").unlink()
    (host.node.root / "var/log/pve/tasks").rmdir()
    guest = host.node.create(100, "web")
    host.node.launch(guest)
    host.run(900)
    host.node.kill(guest)
    host.run()
    assert host.alerts == ["100"]


def test_configuration_with_odd_bytes_is_reread_without_a_new_version(host):
    guest = host.add()
    (host.node.root / guest.config_path).write_bytes(b"\xef\xbb\xbfname: caf\xe9\r\nonboot: 1\r\n")
    host.run()
    assert (host.rows["100"].name, host.rows["100"].enabled) == ("caf\\xe9", True)


@pytest.mark.parametrize(
    ("verb", "type_", "state", "commands"),
    [
        ("start", "vm", "stopped", "qm start 7"),
        ("stop", "vm", "running", "qm shutdown 7"),
        ("restart", "container", "running", "pct reboot 7"),
        ("start", "vm", "paused", "qm resume 7"),
        ("stop", "vm", "paused", "qm resume 7; qm shutdown 7"),
    ],
)
def test_commands_go_through_qm_and_pct(tmp_path, verb, type_, state, commands):
    guest = Guest(id="7", name="web", type=type_, state=state, pid=1)
    assert "; ".join(map(" ".join, Proxmox(tmp_path).commands(verb, guest))) == commands


def test_next_poll_is_skipped_only_while_nothing_needs_a_decision(host, clock):
    guest = host.add()
    clock.advance(9)
    assert not host.watch.is_due
    clock.advance(10)
    assert host.watch.is_due
    host.node.kill(guest)
    host.poll()
    assert host.watch.is_due


@pytest.mark.parametrize(
    ("status", "delay_s", "is_backup", "alerts"),
    [
        ("VM quit/powerdown failed - got timeout", 200, False, False),
        ("container did not stop", 200, False, False),
        ("VM quit/powerdown failed - got timeout", 400, False, True),
        ("VM quit/powerdown failed - got timeout", 200, True, True),
        ("can't lock file 'lock-100.conf' - got timeout", 200, False, True),
    ],
)
def test_slow_shutdown_is_a_request_although_its_task_timed_out(host, status, delay_s, is_backup, alerts):
    guest = host.add()
    outer = host.node.begin_task("vzdump" if is_backup else "vncshell")
    shutdown = host.node.begin_task("qmshutdown", "100")
    host.run(60)
    host.node.end_task(shutdown, status)
    host.node.end_task(outer)
    host.run(delay_s)
    host.node.kill(guest)
    host.run()
    host.restart_agent()
    host.run()
    assert bool(host.alerts) == alerts


@pytest.mark.parametrize("onboot", [0, 1])
def test_run_between_two_polls_alerts_only_if_the_guest_already_had_autostart(host, onboot):
    guest = host.node.create(100, "web", onboot=onboot)
    host.run()
    host.node.start(guest)
    host.node.kill(guest)
    host.run()
    host.node.configure(guest, onboot=1)
    host.run()
    assert len(host.alerts) == onboot


@pytest.mark.parametrize("had_guest", [False, True])
def test_unmounted_folder_is_a_leftover_only_if_no_guest_was_known(host, had_guest):
    if had_guest:
        host.add()
    (host.node.root / "etc/pve/.vmlist").unlink()
    host.restart_agent()
    host.run()
    assert [gap.is_absent for gap in host.watch.unread()] == [not had_guest]
