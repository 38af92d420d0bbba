"""Whatever operators do, a problem reaches its contacts, and nobody is paged for what is healthy or not theirs."""

from collections.abc import Callable

import msgspec
import pytest
from msgspec.structs import replace

from agent.alerts.route import routing_pass
from agent.alerts.route.deduplicator import Deduplicator
from agent.alerts.route.routing_pass import RoutingPass
from agent.alerts.route.timetable import Slot, Timetable
from agent.alerts.track.spec_changes import SpecChanges
from agent.alerts.track.tracker import AlertTracker
from agent.alerts.wiring import alert_doctor
from agent.operations.commit_checks import CommitChecks
from agent.protocol.ops.message import VERBS
from agent.spec import routing, spec_file
from agent.spec.alert_rules import Routing
from agent.spec.daily_hours import DailyHours
from tests.sim.alerts.on_call.history import History

HISTORIES = 20
"""Number for each seed."""
REGRESSIONS = (5605, 6309, 6386, 6535)
"""Histories that have found a lost page. A change to the steps or their weights changes every history."""
TABLES = {
    "alert": spec_file.AlertSpec,
    "route": spec_file.RouteSpec,
    "silence": spec_file.SilenceSpec,
    "check": spec_file.CheckSpec,
    "host": spec_file.HostSpec,
}
NOT_GENERATED = {
    "decides only the state of a check, which the histories set directly; see test_check_histories.py": """
        check.contains check.absent check.status check.method check.body check.headers check.redirects check.failures
        check.every check.timeout check.on check.count check.secrets check.verify check.tls_name check.ca
        set_secret remove_secret
    """,
    "see test_heartbeat_alerts.py": "check.heartbeat check.grace check.timezone check.good check.token",
    "see test_command_checks.py": "check.command check.user",
    "decides only the state of a service, which the histories set directly": """
        daemon start stop restart reload enable disable stop_process restart_daemons clear_avoid cordon uncordon
    """,
    "a job's turn and its alerts; see test_troubles_in_circumstances.py": "patch job job_pause job_resume job_cancel",
    "ends a node as `forget` does": "kill remove",
    "delays another operation": "order withdraw_order confirm",
    "needs a second mesh; see tests/agent/alerts/collect/test_mesh_source.py": "forget_mesh",
    "doesn't affect alerts": """
        chain artifact host.never_restart host.check_images append put run copy compare drop_replicas invalidate_placement
        invite join claim_name admit rotate_key lock_out finish_lock_out grant_operator revoke_operator
    """,
}
"""The tables, keys and operations that the histories leave out, by the reason."""


def faults_of(numbers: range) -> list[str]:
    return [f"history {number}: {fault}" for number in numbers for fault in History(number).play()]


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow), *range(2, 50)])
def test_each_contact_gets_what_the_manual_promises(seed: int) -> None:
    """`python -m tests.sim.alerts.on_call.history NUMBER` prints the story of a history."""
    assert faults_of(range(seed * HISTORIES, (seed + 1) * HISTORIES)) == []


@pytest.mark.parametrize("number", REGRESSIONS)
def test_history_that_has_failed_loses_no_page(number: int) -> None:
    assert History(number).play() == []


@pytest.mark.slow
def test_histories_generate_every_key_and_operation_that_affects_alerts() -> None:
    existing = {*VERBS, "restore"}
    for table in msgspec.structs.fields(spec_file.FleetSpec):
        if table.name in TABLES:
            existing.update(
                f"{table.name}.{key.encode_name}" for key in msgspec.structs.fields(TABLES[table.name])
            )
        else:
            existing.add(table.name)
    excused = {name for names in NOT_GENERATED.values() for name in names.split()}
    assert excused <= existing
    missing = existing - excused
    for number in range(400):
        history = History(number)
        history.play()
        missing -= history.steps.used
        if not missing:
            break
    assert not missing, "generate these in tests/sim/alerts/on_call, or give the reason in NOT_GENERATED"


def let_any_earlier_notification_cover(patch: pytest.MonkeyPatch) -> None:
    def has_reported(self, other, alert, receiver):
        return self._is_same_incident(other, alert) and self._router.was_notified(other, receiver)

    patch.setattr(Deduplicator, "_has_reported_cause", has_reported)


def let_any_ack_stop_a_covered_escalation(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Deduplicator, "escalates_with", lambda self, alert, receiver: self._sent_instead(alert))


def hide_broken_routes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(alert_doctor, "check_routes", lambda spec, contacts: [])


def refuse_a_restore(patch: pytest.MonkeyPatch) -> None:
    original = CommitChecks._check_route_contacts
    patch.setattr(
        CommitChecks, "_check_route_contacts", lambda self, spec, _, held: original(self, spec, "", held)
    )


def route_a_removed_check(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SpecChanges, "settled_ms", lambda self, alert: 0)


def escalate_a_warning_from_its_start(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Timetable, "_escalated_ms", lambda self, timing, unhandled_ms: unhandled_ms + timing.after_ms
    )


def drop_the_fallback(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing, "Routing", lambda routes, always, unrouted: Routing(routes, always, []))


def count_a_removed_contact(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing, "is_url", lambda to: True)


def assume_days_of_24_hours(patch: pytest.MonkeyPatch) -> None:
    def next_open_ms(hours: DailyHours, from_ms: int) -> int:
        return from_ms if hours.is_open(from_ms) else hours.last_start_ms(from_ms) + 86_400_000

    patch.setattr(DailyHours, "next_open_ms", next_open_ms)


def restart_escalation_at_a_failover(patch: pytest.MonkeyPatch) -> None:
    first_seen_ms = {}
    original = RoutingPass._escalation_start

    def since_first_seen(self, alert, receiver):
        start_ms, obstacle = original(self, alert, receiver)
        seen_ms = first_seen_ms.setdefault((self._tracker, alert.id), self._now.ms)
        return start_ms and max(start_ms, seen_ms), obstacle

    patch.setattr(RoutingPass, "_escalation_start", since_first_seen)


def ignore_acks(patch: pytest.MonkeyPatch) -> None:
    original = AlertTracker.set_admin_state
    patch.setattr(
        AlertTracker, "set_admin_state", lambda self, state: original(self, replace(state, acks={}))
    )


def resolve_at_any_hour(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Timetable, "follow_up_slot", lambda self, receiver, now_ms: Slot(now_ms))


def drop_every_summary(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(routing_pass, "_was_reported_while_firing", lambda alert: True)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("plant_bug", "fault"),
    [
        (let_any_earlier_notification_cover, "lost"),
        (let_any_ack_stop_a_covered_escalation, "not escalated"),
        (hide_broken_routes, "doctor"),
        (refuse_a_restore, "refused"),
        (route_a_removed_check, "not theirs"),
        (escalate_a_warning_from_its_start, "not due"),
        (drop_the_fallback, "lost"),
        (count_a_removed_contact, "lost"),
        (assume_days_of_24_hours, "lost"),
        (restart_escalation_at_a_failover, "not escalated"),
        (ignore_acks, "not due"),
        (resolve_at_any_hour, "not due"),
        (drop_every_summary, "no summary"),
    ],
)
def test_histories_find_a_planted_bug(
    monkeypatch: pytest.MonkeyPatch, plant_bug: Callable[[pytest.MonkeyPatch], None], fault: str
) -> None:
    plant_bug(monkeypatch)
    assert any(found.startswith(fault) for number in range(3_000) for found in History(number).play())
