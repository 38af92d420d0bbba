"""Messages about failing hardware."""

from __future__ import annotations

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
    assert "is failing: the drive itself reports a failure (Disk 4000, serial S1)" in message.text
    assert "More: qd hardware n" in message.text
    assert 'ignore_hardware = ["S1"]' in message.text
    mesh.hardware = [about(2) | drive | {"name": "/dev/sdb"}]  # as after a boot
    assert mesh.titles(400) == []
    mesh.hardware = [about(2) | drive | {"state": "ok"}]
    ((_, state, text),) = mesh.messages(400)
    assert state == "over" and "is no longer failing, after " in text
