"""Which operations a mesh refuses, and which still work, while a host of the latest release waits for its upgrade."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from tests.fleet.test_upgrade import released_agent, run_released_qd
from tests.stored.releases import released_code
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = '[[host]]\nignore_services = ["noisy"]\n'
WINDOW = """
[[patch]]
name = "night"
schedule = "{opens:%S %M %H} * * *"
timezone = "UTC"
on = "node=absent"

[[alert]]
name = "report"
when = "jobs report:yes"
run = ["sh", "-c", "cat >> {notified}; echo >> {notified}"]
"""


@pytest.fixture
def code(tmp_path):
    return released_code()


@pytest.fixture
def old(fleet, code):
    agent = released_agent(fleet, "old", code).start()
    agent.wait("node.ready")
    return agent


@pytest.fixture
def spec(tmp_path):
    path = tmp_path / "spec.toml"
    path.write_text(SPEC)
    return path


def add_new_host(fleet, old):
    fleet.converged([old, fleet.agent("new", join=old).start()])


def succeeds(done):
    assert done.returncode == 0, done.stdout + done.stderr


def test_specs_and_jobs_are_refused_until_the_other_version_is_gone(fleet, old, spec):
    add_new_host(fleet, old)
    for line in (f"apply {spec} --yes --via new", "run --rolling new --yes --via new -- true"):
        done = fleet.qd(*line.split())
        assert done.returncode == 1
        assert "old runs another version" in done.stdout + done.stderr
    for line in ("cordon old", "uncordon old", "drain old", "resume old", "silence old --for 1h"):
        succeeds(fleet.qd(*line.split(), "--yes", "--via", "new"))
    succeeds(fleet.qd("ports", "old", "--via", "new"))
    old.stop()
    wait_until(lambda: fleet.qd("apply", str(spec), "--yes").returncode == 0, "the spec is accepted")


@pytest.mark.parametrize("via", ["old", "new"])
def test_spec_on_trial_is_confirmed(fleet, code, old, spec, via):
    succeeds(run_released_qd(code, fleet, "apply", str(spec), "--yes", "--confirm", "10m"))
    add_new_host(fleet, old)
    wait_until(lambda: fleet.agents["new"].of("spec.applied"), "the new host has the spec")
    assert {row["result"] for row in fleet.qd_json("confirm", "--via", via)} == {"done"}
    wait_until(
        lambda: fleet.qd_json("confirm", "--dry-run", "--via", via) == [], "nothing awaits a confirmation"
    )


def test_running_job_is_paused_and_cancelled_but_not_resumed(fleet, code, old, tmp_path):
    done_file = tmp_path / "done"
    script = f"until test -e {done_file}; do sleep 0.1; done"
    with ThreadPoolExecutor(1) as background:
        background.submit(
            run_released_qd, code, fleet, "run", "--rolling", "old", "--yes", "--", "sh", "-c", script
        )
        try:
            wait_until(lambda: old.of("job.run"), "the job runs")
            add_new_host(fleet, old)
            (job,) = wait_until(lambda: fleet.qd_json("jobs", "--via", "new"), "the new host knows the job")
            assert job["state"] == "running"
            succeeds(fleet.qd("jobs", "pause", job["id"], "--via", "new"))
            resumed = fleet.qd("jobs", "resume", job["id"], "--via", "new")
            assert "old runs another version" in resumed.stdout + resumed.stderr
            succeeds(fleet.qd("jobs", "cancel", job["id"], "--via", "new"))
        finally:
            done_file.touch()


def test_blocked_patch_window_is_listed_by_both_versions_and_notifies(fleet, code, old, spec, tmp_path):
    notified = tmp_path / "notified"
    spec.write_text(WINDOW.format(opens=datetime.fromtimestamp(time.time() + 50, UTC), notified=notified))
    succeeds(run_released_qd(code, fleet, "apply", str(spec), "--yes"))
    add_new_host(fleet, old)
    wait_until(lambda: notified.exists() and notified.read_text().endswith("\n"), "it notifies", 90)
    (line,) = notified.read_text().strip().splitlines()
    assert "runs another version" in line
    for via in ("old", "new"):
        assert [job["missed"] for job in fleet.qd_json("jobs", "--via", via)] == [True]
