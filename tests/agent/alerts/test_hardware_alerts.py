"""Messages about failing hardware."""

from tests.agent.alerts.one_sender import Mesh, about


def test_failing_drive_is_one_message_with_its_cause_and_a_warning_is_none() -> None:
    mesh = Mesh("", contacts="a")
    mesh.run(5)
    drive = {
        "kind": "drive",
        "name": "/dev/sda",
        "state": "failing",
        "model": "Disk 4000",
        "serial": "S1",
        "machine": "m",
    }
    drive["reason"] = "the drive itself reports a failure"
    mesh.hardware = [
        about(2) | drive,
        about(3) | drive,
        about(2) | {"kind": "raid", "name": "md0", "state": "warning"},
    ]
    assert mesh.titles(55) == []
    ((_, message),) = mesh.notifications()
    assert message.title.startswith("hardware failing: drive /dev/sda on n")
    assert "is failing\nReason: the drive itself reports a failure (Disk 4000, serial S1)" in message.text
    assert "More: qd hardware n" in message.text
    assert "doesn't matter" not in message.text
    mesh.hardware = [about(2) | drive | {"name": "/dev/sdb"}]  # as after a boot
    assert mesh.titles(400) == []
    mesh.hardware = [about(2) | drive | {"state": "ok"}]
    ((_, state, text),) = mesh.messages(400)
    assert state == "over" and "is no longer failing after " in text


def test_renamed_array_keeps_its_alert_and_an_end_by_time_alone_is_unrecovered() -> None:
    mesh = Mesh("", contacts="a")
    array = about(2) | {"kind": "raid", "name": "md0", "state": "failing", "serial": "u1"}
    mesh.hardware = [array]
    assert len(mesh.titles(100)) == 1
    mesh.hardware = [array := array | {"name": "md127", "first_name": "md0"}]
    assert mesh.titles(400) == []
    mesh.hardware = [array | {"state": "ok", "lapse": "no new errors for a week"}]
    ((_, end),) = mesh.notifications(400)
    assert end.title.startswith("over:") and "removed" not in end.title and end.is_unrecovered
    assert end.text.startswith("RAID array md127 on n2: no new errors for a week")


def test_btrfs_that_errors_have_made_read_only_is_one_message() -> None:
    mesh = Mesh("", contacts="a")
    mesh.hardware = [about(2) | {"kind": "pool", "name": "data", "state": "failing", "read_only_at": "/srv"}]
    mesh.disks = [about(2) | {"mount": "/srv", "state": "read_only"}]
    assert len(mesh.titles(400)) == 1
