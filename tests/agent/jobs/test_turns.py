"""How long a turn mutes its host, and when its job alerts."""

import pytest

from agent.chain.admin.admin_state import Job
from agent.jobs.job_rows import MeshView, job_rows
from agent.jobs.job_state import HostStep, Progress, turns_of
from agent.protocol.lists.jobs import JOBS
from agent.protocol.lists.problem import Rank
from agent.protocol.ops.job_args import JobArgs, PatchArgs, Window

HOST, START_MS, MINUTE_MS = "0" * 15 + "1", 1_800_000_000_000, 60_000


def turn(*, args={}, job={}, **step):  # noqa: B006
    args = JobArgs(**{"batches": [[HOST]], "argv": ["work"], "until_ms": START_MS + 600 * MINUTE_MS} | args)
    step = {"stage": "run", "drained": True, "turn_ms": 0, "began_ms": START_MS, "at_ms": START_MS} | step
    progress = Progress({HOST: HostStep(job="job", host=HOST, **step)}, recorded_ms={HOST: START_MS})
    return Job(args, "ops", START_MS, b"", **job), progress


def minutes_until(given):
    """Returns the minutes until the turn mutes no longer, and until its job alerts."""

    def problem(minute):
        (row,) = job_rows(
            {"job": given}, MeshView("lab", {HOST}, (), lambda host: "web-1", START_MS + minute * MINUTE_MS)
        )
        return JOBS.problems(row)[0]

    unmuted = next((m for m in range(300) if turns_of([given], START_MS + m * MINUTE_MS).unmuted), None)
    late = next((m for m in range(300) if problem(m).rank == Rank.FAILING), None)
    assert late is None or "still runs on web-1" in problem(late).text
    return unmuted, late


WINDOW = {
    "args": {"patch": PatchArgs(), "until_ms": START_MS + 20 * MINUTE_MS},
    "job": {"window": Window("w", START_MS)},
}


@pytest.mark.parametrize(
    ("given", "minutes"),
    [
        (turn(), (60, 60)),
        (turn(job={"wanted": "cancelled"}), (60, 60)),
        (turn(**WINDOW), (20, 20)),
        (turn(args={"timeout_ms": 120 * MINUTE_MS}), (60, 120)),
        (turn(turn_ms=50 * MINUTE_MS), (10, 10)),
        (turn(turn_ms=50 * MINUTE_MS, waits=True), (None, None)),
        (turn(stage="begin"), (None, None)),
        (turn(at_ms=START_MS - 10**10), (60, 60)),
        (turn(at_ms=START_MS + 10**10), (60, 60)),
    ],
    ids=[
        "plain",
        "cancelled",
        "window",
        "timeout",
        "later stage",
        "lock",
        "download",
        "clock behind",
        "clock ahead",
    ],
)
def test_turn_has_an_end(given, minutes):
    assert minutes_until(given) == minutes


def test_download_mutes_no_check():
    assert [turns_of([turn(stage=stage)], START_MS).muted for stage in ("begin", "run")] == [set(), {HOST}]


def test_host_that_the_job_did_not_drain_is_neither_muted_nor_unmuted_after_an_hour():
    assert turns_of([turn(drained=False)], START_MS + 60 * MINUTE_MS) == (set(), set(), set())


def test_long_window_mutes_for_an_hour_at_most():
    assert minutes_until(turn(job=WINDOW["job"])) == (60, 60)


def test_only_the_newest_turn_of_a_host_counts():
    assert not turns_of([turn(stage="failed"), turn(stage="done")], START_MS + 90 * MINUTE_MS).unmuted


@pytest.mark.parametrize(
    "args", [{"timeout_ms": MINUTE_MS}, {"timeout_ms": 120 * MINUTE_MS, "patch": PatchArgs()}]
)
def test_short_timeout_or_timeout_of_a_patch_does_not_move_the_alert(args):
    assert minutes_until(turn(args=args)) == (60, 60)
