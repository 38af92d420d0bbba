"""Tests which earlier turn a job takes its baseline from."""

import pytest

from agent.chain.admin.admin_state import Job
from agent.core.ops.job_args import JobArgs, PatchArgs
from agent.jobs.failed_baseline import find_failed_turn
from agent.jobs.turn_state import TurnState

WORK = {
    "patch": {"patch": PatchArgs()},
    "security": {"patch": PatchArgs(security=True)},
    "reboot": {"reboot": "always"},
    "deploy": {"argv": ["deploy"]},
    "repair": {"argv": ["repair"]},
}


@pytest.mark.parametrize(
    ("history", "work", "found"),
    [
        ("patch:failed", "security", "0"),
        ("patch:reboot", "patch", "0"),
        ("patch:failed repair:done patch:skipped", "patch", "0"),
        ("patch:failed patch:failed", "patch", "1"),
        ("patch:failed patch:done", "patch", None),
        ("patch:failed", "reboot", None),
        ("deploy:failed", "deploy", "0"),
        ("deploy:failed", "repair", None),
        ("unlisted:failed", "patch", None),
    ],
)
def test_job_takes_over_the_last_unsuccessful_turn_with_the_same_work(history, work, found):
    def job(name):
        return Job(JobArgs(batches=[], until_ms=0, **WORK[name]), "ops", 0, b"key")

    jobs = {"new": job(work)}
    turns = []
    for number, entry in enumerate(history.split()):
        name, stage = entry.split(":")
        if name in WORK:
            jobs[str(number)] = job(name)
        progress = {"stage": "done"} if stage == "skipped" else {"stage": stage, "services": []}
        turns.append(TurnState(job=str(number), began_ms=0, **progress))
    turn = find_failed_turn("new", jobs, turns)
    assert (turn and turn.job) == found
