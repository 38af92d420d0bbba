"""Tests reading libvirt's status files and logs."""

import pytest

from agent.host.services.guests.libvirt import Libvirt, last_stop

START = "2026-03-02 07:30:11.364+0000: starting up libvirt version: 9.0.0\n-name guest=db \\\n"
SIGNAL = "2026-03-02T07:32:18.721144Z qemu-system-x86_64: terminating on signal 15 from pid 1549 ({})\n"
END = "2026-03-02 07:32:18.923+0000: shutting down, reason={}\n"


@pytest.mark.parametrize("line_end", ["\n", "\r\n", " \n"])
@pytest.mark.parametrize(
    ("log", "cause"),
    [
        (START + SIGNAL.format("/usr/sbin/libvirtd") + END.format("shutdown"), "requested"),
        (START + SIGNAL.format("<unknown process>") + END.format("shutdown"), "unclear"),
        (START + SIGNAL.format("") + END.format("shutdown"), "unclear"),
        (START + "qemu: terminating on signal 15\n" + END.format("shutdown"), "unclear"),
        (START + SIGNAL.format("/opt/virtualenv/bin/python") + END.format("shutdown"), "crashed"),
        (START + SIGNAL.format("earlyoom") + END.format("shutdown"), "crashed"),
        (SIGNAL.format("bash") + END.format("shutdown") + START + END.format("shutdown"), "requested"),
        (START + END.format("saved") + SIGNAL.format("/usr/sbin/virtqemud"), "requested"),
        (START + END.format("destroyed"), "requested"),
        (START + END.format("crashed"), "crashed"),
        (START + END.format("failed"), "crashed"),
        (START + END.format("unknown"), "unclear"),
        (END.format("destroyed") + START, "unclear"),
    ],
)
def test_log_gives_the_cause_of_the_latest_stop(log, cause, line_end):
    assert last_stop(log.replace("\n", line_end)).cause == cause


@pytest.mark.parametrize(
    ("state", "reason", "expected"),
    [
        ("running", "booted", ("running", "")),
        ("paused", "user", ("paused", "")),
        ("paused", "migration", ("paused", "migration")),
        ("paused", "ioerror", ("failed", "")),
        ("crashed", "panicked", ("failed", "")),
    ],
)
def test_status_file_gives_the_state(host, state, reason, expected):
    host.run_vm("db", state, reason)
    (guest,) = Libvirt(host.root).read()
    assert (guest.state, guest.busy) == expected


def test_status_file_without_its_process_is_a_stopped_guest(host):
    host.write("run/libvirt/qemu/db.xml", '<domstatus pid="4194305" state="running">')
    assert [guest.state for guest in Libvirt(host.root).read()] == ["stopped"]


def test_rotated_log_still_explains_the_stop(host):
    host.write("etc/libvirt/qemu/db.xml", "")
    host.write("var/log/libvirt/qemu/db.log", "")
    host.write("var/log/libvirt/qemu/db.log.1", "\udcff\n" + END.format("destroyed"))
    (guest,) = Libvirt(host.root).read()
    assert (guest.stop.cause, guest.stop.at_ms) == ("requested", 1772436738923)


@pytest.mark.parametrize(("daemon_pid", "cause"), [("1549", "requested"), ("800", "unclear")])
def test_unnamed_sender_is_recognized_by_the_pid_of_a_daemon_that_has_since_exited(host, daemon_pid, cause):
    host.write("etc/libvirt/qemu/db.xml", "")
    pid_file = host.write("run/virtqemud.pid", daemon_pid)
    libvirt = Libvirt(host.root)
    libvirt.read()
    pid_file.unlink()
    host.write("var/log/libvirt/qemu/db.log", SIGNAL.format("<unknown process>") + END.format("shutdown"))
    assert [guest.stop.cause for guest in libvirt.read()] == [cause]
