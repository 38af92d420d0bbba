"""Pairs troubles with circumstances: each is named in time, ends only when it is over, and rings once."""

import pytest

from agent.alerts.group import inhibitor
from agent.alerts.records.alert_record import KnownAlerts
from agent.alerts.route import deadlines, deduplicator
from agent.alerts.silence.muting import Muting
from agent.alerts.track import resolver, tracker
from agent.protocol.lists.problem import Problem
from agent.protocol.reading import Reading
from tests.sim.alerts.pairs import CIRCUMSTANCES, Pairs

MAIN_CIRCUMSTANCES = ("calm", "another host dead", "sender changes")


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize(
    "circumstance",
    [
        name if name in MAIN_CIRCUMSTANCES else pytest.param(name, marks=pytest.mark.slow)
        for name in CIRCUMSTANCES
    ],
)
def test_messages_tell_the_truth_in_any_circumstance(circumstance, seed):
    number = seed * len(CIRCUMSTANCES) + CIRCUMSTANCES.index(circumstance)
    history = Pairs(number)
    faults = history.play()
    assert not faults, f"history {number}: {faults[0]}\n{history.story()}"


def let_a_lost_host_explain_everything(patch):
    patch.setattr(inhibitor, "_outlasts", lambda match, absent, now: False)


def mute_a_turn_for_ever(patch):
    patch.setattr(Muting, "is_planned", lambda self, node_id: node_id in self._planned_until)


def mute_no_updated_service(patch):
    patch.setattr(Muting, "is_in_image_job", lambda self, node_id, service: False)


def mute_all_updated_services_after_a_failure(patch):
    patch.setattr("agent.jobs.image_jobs._covered_services", lambda step: step.images.affected)


def say_nothing_of_worse(patch):
    patch.setattr(Problem, "steps", property(lambda self: []))


def believe_alerts_from_the_future(patch):
    patch.setattr(KnownAlerts, "prune", lambda self, now_ms: None)
    patch.setattr(deadlines, "FUTURE_MS", 2**50)
    patch.setattr(deduplicator, "FUTURE_MS", 2**50)


def take_no_answer_for_an_empty_list(patch):
    patch.setattr(Reading, "fail", lambda self, reason: self.succeed([]))


def take_a_removal_for_a_cure(patch):
    patch.setattr(resolver, "_ends_unlisted", lambda view, alert: True)


def take_a_late_answer_for_trouble(patch):
    add_match = tracker.AlertTimers.add_match
    patch.setattr(
        tracker.AlertTimers,
        "add_match",
        lambda self, key, match, now: add_match(
            self, key, match._replace(is_urgent=match.is_blind_spot), now
        ),
    )


def ring_for_a_unit_and_for_its_check(patch):
    patch.setattr(deduplicator.Deduplicator, "_hold_for_service", lambda self, alert, receiver: None)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("break_it", "circumstance", "fault"),
    [
        (let_a_lost_host_explain_everything, "agent stopped", "lost"),
        (mute_a_turn_for_ever, "hanging job", "lost"),
        (mute_no_updated_service, "image job", "not muted"),
        (mute_all_updated_services_after_a_failure, "failed image job", "lost"),
        (say_nothing_of_worse, "ack", "lost"),
        (believe_alerts_from_the_future, "wrong clock", "lost"),
        (take_no_answer_for_an_empty_list, "slow host", "not over"),
        (take_a_removal_for_a_cure, "calm", "wrong end"),
        (take_a_late_answer_for_trouble, "slow host", "false"),
        (ring_for_a_unit_and_for_its_check, "calm", "too many"),
    ],
)
def test_each_promise_breaks_without_its_cure(monkeypatch, break_it, circumstance, fault):
    break_it(monkeypatch)
    numbers = range(CIRCUMSTANCES.index(circumstance), 100 * len(CIRCUMSTANCES), len(CIRCUMSTANCES))
    assert any(found.startswith(fault) for number in numbers for found in Pairs(number).play())
