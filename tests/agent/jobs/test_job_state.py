"""Tests which hosts of a job may begin, who coordinates it, and what its state is."""

import random
from typing import Any

import msgspec
import pytest

from agent.chain.admin.admin_state import Job
from agent.chain.hlc import Position
from agent.jobs.job_rows import MeshView, job_rows
from agent.jobs.job_state import (
    HostStep,
    KnownJobs,
    Progress,
    Quorum,
    abandoned_hosts,
    done_hosts,
    is_overdue,
    next_hosts,
    pick_coordinator,
    quorum_of,
    state_of,
    turn_ms,
)
from agent.protocol.lists.jobs import JOBS
from agent.protocol.ops.job_args import JobArgs

ID = "01K5RZ2M000000000000000000"
A, B, C, D, E = (f"{number:016x}" for number in range(1, 6))
UNTIL_MS = 1_000_000
ALL = Quorum(5, 5)


def job(*batches: list[str], others: tuple[str, ...] = (), **more: Any) -> Job:
    args = JobArgs(batches=list(batches), others=list(others), argv=["true"], until_ms=UNTIL_MS)
    return Job(args, "root", 0, b"", **more)


def step(host: str, stage: str, **more: Any) -> dict[str, Any]:
    return {"job": ID, "host": host, "stage": stage, "turn_ms": 0, "began_ms": 1, "at_ms": 2, **more}


def known_jobs(*steps: dict[str, Any], by: str | None = None) -> KnownJobs:
    found = KnownJobs()
    for number, each in enumerate(steps, 1):
        found.apply(Position(number, 0, int(by or each["host"], 16), number), each)
    return found


def progress(*steps: dict[str, Any]) -> Progress:
    return known_jobs(*steps).progress(ID)


@pytest.mark.parametrize(
    ("steps", "state", "begins"),
    [
        ([], "running", [A, B]),
        ([(A, "run")], "running", [B]),
        ([(A, "run"), (B, "drain")], "running", []),
        ([(A, "done"), (B, "check")], "running", []),
        ([(A, "done"), (B, "done")], "running", [C]),
        ([(A, "done"), (B, "failed")], "failed", []),
        ([(A, "failed")], "failed", []),
        ([(A, "done"), (B, "done"), (C, "done")], "done", []),
    ],
)
def test_batch_begins_when_all_hosts_before_it_are_done(
    steps: list[tuple[str, str]], state: str, begins: list[str]
) -> None:
    so_far = progress(*(step(host, stage) for host, stage in steps))
    assert next_hosts(job([A, B], [C]), so_far, 5) == begins
    assert state_of(job([A, B], [C]), so_far, ALL, 5)[0] == state


def test_job_goes_on_without_failed_hosts_after_a_resume() -> None:
    failed = progress(step(A, "done"), step(B, "failed"))
    resumed = job([A], [B], [C], skipped=(B,))
    assert next_hosts(resumed, failed, 5) == [C]
    assert state_of(resumed, failed, ALL, 5)[0] == "running"


@pytest.mark.parametrize(
    ("wanted", "quorum", "now_ms", "state"),
    [
        ("paused", ALL, 5, "paused"),
        ("cancelled", ALL, 5, "cancelled"),
        ("running", Quorum(2, 4), 5, "paused"),
        ("running", Quorum(3, 4), 5, "running"),
        ("running", ALL, UNTIL_MS, "failed"),
    ],
)
def test_job_is_paused_by_an_operator_or_without_most_of_the_mesh(
    wanted: Any, quorum: Quorum, now_ms: int, state: str
) -> None:
    found, reason = state_of(job([A], wanted=wanted, wanted_by="ops"), Progress(), quorum, now_ms)
    assert found == state
    assert (reason is None) == (state == "running")


def test_host_that_is_away_for_the_job_counts_as_seen() -> None:
    two = job([A], [B])
    assert not quorum_of(two, Progress(), {B}).is_reached
    assert quorum_of(two, progress(step(A, "reboot")), {B}).is_reached
    assert not quorum_of(two, progress(step(A, "done")), {B}).is_reached


def test_host_that_tries_again_counts_by_its_last_attempt_also_after_the_time_of_the_job() -> None:
    found = known_jobs(step(A, "done"), step(B, "failed"))
    again = job([A], [B], [C], retries={B: 1}, retried_at_ms=UNTIL_MS)
    assert next_hosts(again, found.progress(ID, again.retries), 5) == [B]
    assert next_hosts(again, found.progress(ID, again.retries), UNTIL_MS + 5) == [B]
    found.apply(Position(9, 0, int(B, 16), 9), step(B, "done", attempt=1))
    later = found.progress(ID, again.retries)
    assert (later.failed, done_hosts(again, later)) == ({}, [A, B])
    assert next_hosts(again, later, 5) == [C]
    assert next_hosts(again, later, UNTIL_MS + 5) == []


def test_host_that_tries_again_waits_for_a_later_batch_at_work() -> None:
    found = known_jobs(step(A, "failed"), step(B, "run")).progress(ID, {A: 1})
    assert next_hosts(job([A], [B], retries={A: 1}), found, 5) == []


def test_forgotten_host_has_no_turn_and_does_not_count_for_the_majority() -> None:
    two, so_far = job([A], [B], forgotten=(A,)), Progress()
    assert quorum_of(two, so_far, {B}).is_reached
    assert next_hosts(two, so_far, 5) == [B]
    assert state_of(two, progress(step(B, "done")), ALL, 5)[0] == "done"


def rows_of(*jobs: tuple[Job, Progress]) -> list[dict[str, Any]]:
    view = MeshView("lab", {A, B, C}, {B}, {A: "a", B: "b", C: "c"}.__getitem__, 5)
    return job_rows({f"job-{at}": each for at, each in enumerate(jobs)}, view)


def test_row_of_a_job_that_is_done_names_the_hosts_that_it_left_out() -> None:
    ended = progress(step(A, "done"), step(B, "failed", drained=True, output="E: no space"))
    (row,) = rows_of((job([A], [B], [C], skipped=(B,), forgotten=(C,)), ended))
    assert row["state"] == "done"
    assert row["reason"] == "failed and left out: b; still drained: b; forgotten and left out: c"
    for role, output in (("admin", "E: no space"), ("operate", None)):
        assert JOBS.for_role([row], role)[0]["hosts"][1]["output"] == output


def test_row_of_a_job_says_for_which_one_it_waits() -> None:
    newer, _ = rows_of((job([A], wanted="cancelled"), progress(step(A, "run"))), (job([B]), Progress()))
    assert (newer["state"], newer["reason"]) == ("running", "waiting for job job-0 to finish")


def test_coordinator_is_the_first_node_that_is_not_busy() -> None:
    assert pick_coordinator([C, A, B], Progress()) == A
    assert pick_coordinator([C, A, B], progress(step(A, "reboot"), step(B, "done"))) == B
    assert pick_coordinator([A], progress(step(A, "run"))) is None


def test_only_a_failure_may_be_reported_by_another_node() -> None:
    assert known_jobs(step(A, "done"), by=B).progress(ID).steps == {}
    lost = known_jobs(step(A, "failed", reason="not back"), by=B).progress(ID)
    assert lost.has_ended(A) and lost.failed == {A: "not back"}


@pytest.mark.parametrize("order", [1, -1], ids=["in order", "the other node's record is read first"])
def test_another_node_cannot_fail_a_host_that_is_done(order: int) -> None:
    done = Position(1, 0, int(A, 16), 1), step(A, "done", result="done", status=0)
    claim = Position(2, 0, int(B, 16), 1), step(A, "failed", result="unreachable")
    found = KnownJobs()
    for position, body in [done, claim][::order]:
        found.apply(position, body)
    assert found.progress(ID).steps[A].status == 0
    assert next_hosts(job([A], [B]), found.progress(ID), 5) == [B]


def test_another_node_cannot_give_a_host_an_exit_status() -> None:
    found = KnownJobs()
    found.apply(Position(1, 0, int(B, 16), 1), step(A, "failed", result="done", status=3))
    claimed = found.progress(ID).steps[A]
    assert (claimed.result, claimed.status) == ("unreachable", None)


def test_host_that_comes_back_late_does_not_start_a_failed_job_again() -> None:
    found = known_jobs(step(A, "reboot"))
    found.apply(Position(5, 0, int(B, 16), 1), step(A, "failed", result="unreachable"))
    found.apply(Position(6, 0, int(A, 16), 2), step(A, "done", result="done"))
    late = found.progress(ID)
    assert late.steps[A].stage == "done"
    assert next_hosts(job([A], [B]), late, 9) == []
    assert state_of(job([A], [B]), late, ALL, 9)[0] == "failed"


def test_record_of_another_form_changes_nothing() -> None:
    found = KnownJobs()
    assert not found.apply(Position(1, 0, 1, 1), {"job": ID, "host": A, "stage": "dance"})
    assert not found.apply(Position(1, 0, 1, 1), {})
    assert found.jobs == {}


@pytest.mark.parametrize("seed", range(200))
def test_hosts_of_two_batches_never_work_at_the_same_time(seed: int) -> None:
    """Nodes with only some of the records tell hosts to begin. A host begins if its own records allow that."""
    chance = random.Random(seed)
    hosts = [f"{number:016x}" for number in range(1, chance.randint(2, 9))]
    batches, left = [], hosts[:]
    while left:
        size = chance.randint(1, 3)
        batches.append(left[:size])
        left = left[size:]
    plan = job(*batches)
    records: list[tuple[Position, dict[str, Any]]] = []
    begun: list[str] = []
    stages = {"drain": "run", "run": "reboot", "reboot": "check", "check": "done"}
    now: dict[str, str] = {}
    for tick in range(400):
        host = chance.choice(hosts)
        if host in now:
            if now[host] not in ("done", "failed"):
                now[host] = "failed" if chance.random() < 0.02 else stages[now[host]]
                records.append((Position(tick, 0, int(host, 16), tick), step(host, now[host])))
            continue
        view = KnownJobs()
        for position, body in records:
            if chance.random() < 0.9:
                view.apply(position, body)
        if host in next_hosts(plan, view.progress(ID), tick):
            now[host] = "drain"
            begun.append(host)
            records.append((Position(tick, 0, int(host, 16), tick), step(host, "drain")))
        busy = {number for number, batch in enumerate(batches) for each in batch if now.get(each) in stages}
        assert len(busy) <= 1, (seed, busy)
        failed = {
            number for number, batch in enumerate(batches) for each in batch if now.get(each) == "failed"
        }
        started = {number for number, batch in enumerate(batches) for each in batch if each in now}
        assert not failed or max(started) == min(failed), (seed, failed, started)
    assert len(begun) == len(set(begun))


def test_step_is_short_in_the_chain() -> None:
    plain = HostStep(job=ID, host=A, stage="drain", turn_ms=0, began_ms=1, at_ms=2)
    assert set(msgspec.to_builtins(plain)) == {"job", "host", "stage", "turn_ms", "began_ms", "at_ms"}


def test_forget_drops_unlisted_jobs_and_knows_which_it_may_lack() -> None:
    older, newer = ID[:-4] + "0000", ID[:-1] + "2"
    dropped = ID[:-1] + "1"
    known = known_jobs(step(A, "done", job=older), step(A, "done", job=dropped))
    known.forget([older])
    assert list(known.jobs) == [older]
    assert not known.may_have_dropped([older, newer])
    assert known.may_have_dropped([dropped])
    known.forget([older, dropped])
    assert known.may_have_dropped([dropped]), "its steps are still missing"


@pytest.mark.parametrize(
    ("fields", "expected_ms"),
    [
        ({"turn_ms": 3000, "at_ms": 4000}, 59_000),
        ({"turn_ms": 0, "at_ms": 4000}, 56_000),
        ({"turn_ms": 7, "at_ms": 180_000}, 7),
        ({"turn_ms": 7, "at_ms": 180_001}, 10_000),
        ({"turn_ms": 11_000, "at_ms": 180_001}, 11_000),
    ],
)
def test_turn_counts_from_the_retry_if_the_clock_of_the_host_is_far_ahead(fields, expected_ms):
    reports = progress(step(A, "run", **fields))
    assert turn_ms(job([A], retried_at_ms=50_000), reports, A, 60_000) == expected_ms


def test_failed_host_is_never_overdue():
    assert not is_overdue(job([A]), progress(step(A, "failed")), A, 10**9)


@pytest.mark.parametrize(("after_ms", "hosts"), [(86_399_999, [A]), (86_400_000, [])])
def test_retry_expires_after_a_day(after_ms, hosts):
    retried = job([B], [A], retries={A: 1}, retried_at_ms=UNTIL_MS)
    assert next_hosts(retried, Progress(), UNTIL_MS + after_ms) == hosts
    assert state_of(retried, Progress(), ALL, UNTIL_MS + after_ms)[0] == ("running" if hosts else "failed")


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("writer", "shown", "recorded"), [(A, "second", {A: 20}), (B, "first", {})])
def test_earliest_failure_decides_in_any_reading_order(order, writer, shown, recorded):
    known = KnownJobs()
    for at_ms, reason in [(10, "first"), (20, "second")][::order]:
        assert known.apply(Position(at_ms, 0, int(writer, 16), at_ms), step(A, "failed", reason=reason))
    found = known.progress(ID)
    assert (found.failed, found.steps[A].reason, found.recorded_ms) == ({A: "first"}, shown, recorded)


@pytest.mark.parametrize("stage", ["check", "done"])
def test_failed_host_that_reports_again_is_neither_busy_nor_done(stage):
    late = progress(step(A, stage))
    late.failed[A] = "not back"
    assert (late.has_ended(A), late.busy(), done_hosts(job([A]), late)) == (True, set(), [])


def test_reports_of_an_unknown_retry_are_ignored():
    assert progress(step(A, "done", attempt=1)) == Progress()


def test_manual_job_waits_for_an_offline_host_and_for_a_busy_forgotten_host():
    assert next_hosts(job([A], [B]), Progress(away={A}), 5) == [A]
    assert state_of(job([A], forgotten=(A,)), progress(step(A, "run")), ALL, 5)[0] == "running"


def test_node_outside_the_job_does_not_count_for_the_quorum():
    assert quorum_of(job([A], others=(B, C)), Progress(), {B, D, E}) == Quorum(1, 3)


def test_cancel_abandons_only_failed_and_drained_hosts():
    reports = progress(step(A, "failed", drained=True), step(B, "failed"), step(C, "run", drained=True))
    assert abandoned_hosts([(job([A, B, C], wanted="cancelled"), reports)]) == {A}
