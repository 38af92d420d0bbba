"""Only a spec that may remove the subject of an alert pauses notifications, and never for long."""

import pytest

from agent.alerts.records.alert_record import Alert
from agent.alerts.records.moment import Now
from agent.alerts.track.spec_changes import SETTLE_MS, SpecChanges
from agent.spec.parser import read_spec
from tests.agent.alerts.one_sender import rule

CHECK = '[[check]]\nname = "blog"\nurl = "http://blog.test/"\n'
EARLY = rule("early", "disks used>75")
ALERT = Alert(id="x", name="early", row="r", subject="s", began_ms=1_000)


def settled_ms(*specs, alert=ALERT):
    """Applies one spec every ten seconds."""
    changes = SpecChanges()
    for number, text in enumerate(specs):
        changes.note(read_spec(text or "daemon = []"), Now(0, 100_000 + 10_000 * number))
    return changes.settled_ms(alert)


@pytest.mark.parametrize(
    ("old", "new", "pauses"),
    [
        ("", CHECK + EARLY + '[[route]]\nto = ["a"]\n', False),
        (EARLY, "", False),
        (CHECK, "", True),
        (CHECK, CHECK + "enabled = false\n", True),
        (EARLY, rule("early", "disks used>85"), True),
        ("", '[[alert]]\nname = "disk full"\nwhen = "disks state:missing"\n', True),
        ("", '[[host]]\nignore_disks = ["/srv"]\n', True),
    ],
)
def test_pause_follows_a_spec_that_may_remove_a_subject(old, new, pauses):
    assert settled_ms(old, new) == (110_000 + SETTLE_MS if pauses else 0)


def test_further_specs_do_not_extend_a_pause():
    assert settled_ms(CHECK, "", CHECK, "") == 110_000 + SETTLE_MS


@pytest.mark.parametrize(("old", "pauses"), [("", True), (EARLY, False)])
def test_alert_that_begins_during_the_pause_waits_only_if_its_rule_is_new(old, pauses):
    later = Alert(id="x", name="early", row="r", subject="s", began_ms=111_000)
    new = EARLY + '[[host]]\nignore_disks = ["/srv"]\n'
    assert settled_ms(old, new, alert=later) == (110_000 + SETTLE_MS if pauses else 0)


def test_removed_daemon_starts_a_pause():
    assert settled_ms('[[daemon]]\nname = "api"\ncommand = ["/bin/true"]\n', "") == 110_000 + SETTLE_MS


def test_removal_after_the_end_of_a_pause_starts_another():
    assert settled_ms(CHECK, "", "", CHECK, "") == 140_000 + SETTLE_MS
