"""Tests `qd heartbeat` with real agents, and the page for phones."""

import signal
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.checks import CHECKS
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[check]]
name = "backup"
heartbeat = "1d"
good = [24]

[[check]]
name = "dump"
heartbeat = "0 3 * * *"
on = "node=b"

[[alert]]
name = "check failed"
to = ["{receiver}"]
"""
FAILS = ("--", "sh", "-c", "echo copying; echo no space left; exit 3")


@dataclass
class Site:
    fleet: Fleet
    a: Agent
    b: Agent
    receiver: AlertReceiver

    def wait(self, name: str, state: str) -> dict[str, Any]:
        def rows() -> list[dict[str, Any]]:
            found = self.fleet.ask(self.a, lambda client: client.fetch(CHECKS)).wire_form().rows
            return [row for row in found if (row["name"], row["state"]) == (name, state)]

        return wait_until(rows, f"{name} is {state}")[0]

    def wait_for_socket(self, node: str) -> None:
        wait_until((self.fleet.home / "state/alpha" / node / "heartbeats/socket").exists, "it takes reports")

    def refusal(self, *words: str) -> Any:
        """Repeats the command until the agent answers in time, which a busy one may not."""
        return wait_until(lambda: (done := self.fleet.qd("heartbeat", *words)).stderr and done, "a refusal")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("heartbeats")
    with Fleet(folder / "home") as fleet, AlertReceiver() as receiver:
        fleet.init()
        a = fleet.agent("a", "--metrics", "0").start()
        b = fleet.agent("b", "--max-role", "observe").start()
        fleet.converged([a, b])
        (fleet.home / "state/alpha/a/heartbeats").mkdir()  # as by a report while the agent was away
        early = fleet.qd("heartbeat", "backup")
        assert early.returncode == 2 and "no heartbeat" in early.stderr
        (folder / "spec.toml").write_text(SPEC.format(receiver=receiver.url))
        assert fleet.qd("apply", str(folder / "spec.toml"), "--yes").returncode == 0
        made = Site(fleet, a, b, receiver)
        made.wait_for_socket("a")
        made.wait_for_socket("b")
        yield made


def test_unknown_name_and_wrong_host_are_one_line_and_the_job_runs(site: Site) -> None:
    done = site.refusal("bakup", "echo", "-e", "ran")
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (
        0,
        "ran\n",
        1,
    ) and "bakup" in done.stderr
    assert site.refusal("bakup").returncode == 2
    done = site.refusal("dump", "--via", "a")
    assert done.returncode == 4 and 'on = "node=b"' in done.stderr and "your key" not in done.stderr
    site.wait("dump", "pending")


@pytest.mark.main_path
def test_failed_run_alerts_with_its_lines_until_a_good_one(site: Site) -> None:
    site.wait("backup", "pending")
    done = site.fleet.qd("heartbeat", "backup", "--via", "a", *FAILS)
    assert (done.returncode, done.stdout, done.stderr) == (3, "copying\nno space left\n", "")
    assert site.wait("backup", "down")["reason"] == "on a: exit status 3: no space left"
    assert "copying" in str(site.receiver.wait("no space left"))

    def page() -> str:
        with urllib.request.urlopen(f"http://{site.a.wait('metrics.ready')['addr']}/", timeout=60) as answer:
            assert answer.headers["Content-Type"] == "text/html; charset=utf-8"
            return str(answer.read().decode())

    wait_until(lambda: "check failed: backup" in page(), "the alert on the page")
    assert '<b>backup</b> <span class="state">down' in page() and "no space" not in page()
    assert site.fleet.qd("heartbeat", "backup", "--via", "a").returncode == 0
    site.wait("backup", "up")
    site.receiver.wait("backup", "over")


def test_run_that_hangs_stays_named_after_a_good_one(site: Site, tmp_path: Path) -> None:
    def reason_after_good_run() -> str:
        assert (
            site.fleet.qd("heartbeat", "backup", "--via", "a", "--", "sh", "-c", "exit 24").returncode == 24
        )
        return site.wait("backup", "up")["reason"] or ""

    began, over = tmp_path / "began", tmp_path / "over"
    job = f"touch {began}; until [ -e {over} ]; do sleep 0.1; done; exit 24"
    with ThreadPoolExecutor() as pool:
        pool.submit(site.fleet.qd, "heartbeat", "backup", "--via", "a", "--", "sh", "-c", job)
        try:
            wait_until(began.exists, "the job runs")
            wait_until(lambda: reason_after_good_run().endswith("has not ended"), "it is named")
            assert "has not ended" in site.fleet.qd("status").stdout
        finally:
            over.touch()
    wait_until(lambda: not site.wait("backup", "up")["reason"], "its end is known")


def test_token_gives_a_warning_while_the_port_is_closed_or_the_secret_missing(tmp_path: Path) -> None:
    spec = tmp_path / "spec.toml"
    spec.write_text('[[check]]\nname = "nas"\nheartbeat = "1d"\ntoken = "nas-ping"\n')
    with Fleet(tmp_path / "home") as fleet:
        fleet.init()
        fleet.boot("a", flags=("--metrics", "0"))
        said = fleet.qd("apply", str(spec), "--dry-run")
        assert "! check nas: no reachable host exposes its --metrics port" in said.stdout + said.stderr
        assert "`qd secrets set nas-ping`" in said.stdout + said.stderr


def test_report_waits_for_an_agent_that_hangs_or_is_gone(site: Site) -> None:
    site.b.signal(signal.SIGSTOP)
    try:
        assert site.fleet.qd("heartbeat", "dump", "--via", "b", "--", "true").stderr == ""
    finally:
        site.b.signal(signal.SIGCONT)
    site.wait("dump", "up")
    site.b.signal(signal.SIGKILL)
    site.b.wait_exit()
    done = site.fleet.qd("heartbeat", "dump", *FAILS)
    assert (done.returncode, done.stderr) == (3, "")
    spool = site.fleet.home / "state/alpha/b/heartbeats/reports"
    (spool / "damaged").write_bytes(b"\xff{")
    (spool / "link").symlink_to(site.fleet.home / "config")
    site.b.start()
    row = site.wait("dump", "down")
    assert (row["reason"], list(row["last_lines"])) == ("on b: exit status 3", []), "b gives no logs"
    wait_until(lambda: not any(spool.iterdir()), "the spool is empty")
