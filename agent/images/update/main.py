"""The program that changes a host's images: `python -m agent.images.update.main STEP JOB_FOLDER`.

It runs outside the agent's systemd unit, so that it finishes its step even if the agent is killed. It reads its request
from the job's folder, and writes the plan and any error there.
"""

import sys
from pathlib import Path

import msgspec

from agent.images.update.compose_command import wait_for_orphans
from agent.images.update.plan import PLAN_FILE, REQUEST_FILE, UpdateError, UpdatePlan, UpdateRequest
from agent.images.update.rollback_planner import RollbackPlanner
from agent.images.update.switch import confirm_images, switch_images
from agent.images.update.update_planner import UpdatePlanner
from agent.system.files.small_files import write_file
from discovery.errors import Refused, Unreachable
from discovery.text import error_text

_EXPECTED_ERRORS = (UpdateError, Refused, Unreachable, OSError)


def _plan(request: UpdateRequest, *, is_dry_run: bool) -> UpdatePlan:
    planner = RollbackPlanner if request.rollback else UpdatePlanner
    return planner(request, is_dry_run=is_dry_run).plan()


def preview(request: UpdateRequest) -> UpdatePlan:
    """Returns the update plan for a request without changing anything. Runs in a child process, through a `Reader`."""
    try:
        return _plan(request, is_dry_run=True)
    except _EXPECTED_ERRORS as error:
        return UpdatePlan(error=error_text(error))


def run_step(step: str, job_folder: Path) -> int:
    """Runs the step `prepare`, `switch` or `confirm`, and returns the exit status."""
    request = msgspec.json.decode((job_folder / REQUEST_FILE).read_bytes(), type=UpdateRequest)
    plan = UpdatePlan()
    if step != "prepare":
        plan = msgspec.json.decode((job_folder / PLAN_FILE).read_bytes(), type=UpdatePlan)
        plan.error = None

    def store_plan() -> None:
        write_file(job_folder / PLAN_FILE, msgspec.json.encode(plan), durable=True)

    wait_for_orphans()
    try:
        if step == "prepare":
            plan = _plan(request, is_dry_run=False)
        elif step == "switch":
            switch_images(Path(request.folder), plan, store_plan)
        else:
            confirm_images(Path(request.folder), plan)
    except _EXPECTED_ERRORS as error:
        plan.error = error_text(error)
    store_plan()
    return 0 if plan.error is None else 1


if __name__ == "__main__":
    try:
        sys.exit(run_step(sys.argv[1], Path(sys.argv[2])))
    except (OSError, msgspec.DecodeError) as failure:  # such as a full disk
        sys.exit(error_text(failure))
