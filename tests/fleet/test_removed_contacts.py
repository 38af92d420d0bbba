"""Removing a contact that the spec uses: the warnings, `qd doctor`, and the rollback to such a spec."""

import pytest

from tests.agent.alerts.route.test_timetable import route
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet, closed_port
from tests.fleet.test_alerts import add_contact
from tests.waiting import eventually

pytestmark = pytest.mark.fleet

BROKEN = "route 2 can't escalate to boss after 15 min without that contact"
ALERT = '[[alert]]\nname = "disk full"\nto = ["phone", "boss"]\n'


def test_removed_contact_of_a_route_is_reported_and_blocks_no_rollback(fleet: Fleet) -> None:
    def apply(text: str) -> int:
        path = fleet.home / "fleet.toml"
        path.write_text(text)
        return fleet.qd("apply", str(path), "--yes").returncode

    fleet.boot("a")
    for name in ("phone", "boss"):
        add_contact(fleet, name, f"json://127.0.0.1:{closed_port()}/{name}", "--no-test")
    spec = ALERT + route(["phone"]) + route(["boss"], after="15m")
    assert apply(spec) == 0
    assert fleet.qd("doctor").returncode == 0

    removed = fleet.qd("contacts", "remove", "boss", "--yes")
    assert (removed.returncode, removed.stdout) == (0, "contact boss: removed from mesh alpha\n")
    about_route, about_alert = removed.stderr.splitlines()
    assert BROKEN in about_route and "alert disk full can't notify boss" in about_alert

    @eventually
    def _() -> None:
        doctor = fleet.qd("doctor")
        assert doctor.returncode == 1 and BROKEN in " ".join(doctor.stdout.split())

    edited = fleet.qd("checks", "add", "port", f"tcp://127.0.0.1:{closed_port()}", "--yes")
    assert edited.returncode == 0 and BROKEN in edited.stderr
    assert apply(route(["phone"])) == 0
    assert apply(f"# a new file\n{spec}") == 2
    restored = fleet.qd("apply", "--restore", "previous", "--yes")
    assert restored.returncode == 0 and BROKEN in restored.stderr

    # Without --yes and a terminal. The route that is broken already isn't blamed on this contact.
    piped = fleet.qd("contacts", "remove", "phone")
    assert piped.returncode == 0 and "route 1 can't notify phone" in piped.stderr
    assert "boss" not in piped.stderr


def test_alert_of_a_removed_contact_goes_to_the_other_contacts(fleet: Fleet) -> None:
    fleet.boot("a")
    path = fleet.home / "fleet.toml"
    path.write_text('[[alert]]\nname = "night"\nwhen = "fleet tag.shift=night"\nto = ["boss"]\n')
    with AlertReceiver() as phone:
        add_contact(fleet, "phone", phone.url, "--no-test")
        add_contact(fleet, "boss", f"json://127.0.0.1:{closed_port()}/boss", "--no-test")
        assert fleet.qd("apply", str(path), "--yes").returncode == 0
        assert fleet.qd("contacts", "remove", "boss", "--yes").returncode == 0
        assert fleet.qd("tag", "a", "shift=night", "--yes").returncode == 0
        phone.wait("night")
        assert fleet.qd("tag", "a", "shift=day", "--yes").returncode == 0
        phone.wait("resolved after", "over")
        assert phone.duplicates() == []
