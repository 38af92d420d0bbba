"""Tests jobs: hosts that work and reboot one batch after the other, carried on by the mesh.

No agent here can reboot this machine. The stand-in for that command leaves a note, upon which the test stops the agent and
starts it again.
"""

import json
import os
import pwd
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.harness import BIN, Agent, Fleet
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet


class Hosts:
    """Hosts of which each runs one agent. A reboot stops that agent and starts it again."""

    def __init__(self, fleet: Fleet, notes: Path) -> None:
        self.fleet, self.notes = fleet, notes
        self.rebooted: list[str] = []
        self.stay_down: set[str] = set()
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._background = ThreadPoolExecutor(2)

    def boot(self, *names: str) -> list[Agent]:
        agents = []
        for name in names:
            agent = self.fleet.agent(name, "--tag", f"rack={name}")
            agent.env["QD_REBOOT_COMMAND"] = f"touch {self.notes / name}"
            agents.append(agent.start())
        self.fleet.converged(agents)
        self._thread.start()
        return agents

    def _watch(self) -> None:
        while not self._end.wait(0.05):
            for name, agent in list(self.fleet.agents.items()):
                if (self.notes / name).exists():
                    agent.stop()
                    (self.notes / name).unlink()
                    self.rebooted.append(name)
                    if name not in self.stay_down:
                        agent.start()

    def close(self) -> None:
        self._end.set()
        if self._thread.is_alive():
            self._thread.join()
        self._background.shutdown()

    def start(self, *words: str) -> Future[subprocess.CompletedProcess[str]]:
        """Runs `qd` in the background."""
        return self._background.submit(self.fleet.qd, words[0], "--json", *words[1:], timeout_s=120)

    def job(self, via: str) -> dict[str, Any]:
        """Returns the newest job, as a node lists it."""
        return dict(self.fleet.qd_json("jobs", "--via", via)[0])


@pytest.fixture
def hosts(fleet: Fleet, tmp_path: Path) -> Iterator[Hosts]:
    found = Hosts(fleet, tmp_path)
    yield found
    found.close()


@pytest.mark.main_path
def test_hosts_run_a_command_and_reboot_one_after_the_other(hosts: Hosts) -> None:
    _, _, c = hosts.boot("a", "b", "c")
    plan = hosts.fleet.qd_json("reboot", "b", "a", "--dry-run")
    assert [(row["node"], row["batch"]) for row in plan] == [("b", 1), ("a", 2)]
    assert "nothing was started" in hosts.fleet.qd("run", "--rolling", "--dry-run", "a", "--", "true").stdout
    assert hosts.fleet.qd("run", "--dry-run", "a", "--", "true").returncode == 2
    assert hosts.fleet.qd_json("jobs") == []
    command = [
        "run",
        "--rolling",
        "--drain",
        "--reboot",
        "always",
        "b",
        "a",
        "--via",
        "b",
        "--",
        "echo",
        "hi",
    ]
    done = hosts.start(*command).result()
    assert done.returncode == 0, (done.stdout, done.stderr)
    rows = json.loads(done.stdout)
    assert [(row["node"], row["result"], row["status"], row["stdout"]) for row in rows] == [
        ("b", "done", 0, "hi\n"),
        ("a", "done", 0, "hi\n"),
    ]
    assert all(row["drained"] and row["rebooted"] for row in rows)
    assert hosts.rebooted == ["b", "a"], "the typed order, though the client uses b"
    assert not c.of("node.changed", to="dead"), "nobody misses a host that a job reboots"
    job = wait_until(lambda: (job := hosts.job("c"))["state"] == "done" and job, "c has the end of the job")
    assert (job["op"], job["state"], job["done"], job["total"], job["failed"]) == ("run", "done", 2, 2, 0)
    steps = ["drain", "echo hi", "reboot", "resume"]

    @eventually
    def _() -> None:
        changes = hosts.fleet.qd_json("changes", "a", "--via", "c")
        assert [row["subject"] for row in changes if row["kind"] == "command"] == steps


def test_job_stops_at_the_first_failure_and_is_resumed_without_that_host_or_with_it(hosts: Hosts) -> None:
    a, b, _ = hosts.boot("a", "b", "c")
    cure = hosts.notes / "cure"
    script = f"test $QD_NODE != b || cat {cure}"
    words = ("--rolling", "--settle", "0", "b", "c", "a", "--via", "a")
    done = hosts.start("run", *words, "--", "sh", "-c", script).result()
    assert done.returncode == 1, done.stderr
    results = {row["node"]: (row["result"], row["status"]) for row in json.loads(done.stdout)}
    assert results == {"a": ("not_tried", None), "b": ("done", 1), "c": ("not_tried", None)}
    job = hosts.job("b")
    assert (job["state"], job["failed"], job["reason"]) == ("failed", 1, "b: exit 1")
    assert str(cure) in job["hosts"][0]["output"]
    audit = hosts.fleet.qd_json("audit", "--via", "a")
    assert [(row["op"], row["target"], row["result"], row["status"], row["reason"]) for row in audit] == [
        ("job", "a", "failed", None, "b: exit 1"),
        ("run", "b", "done", 1, f"sh -c '{script}': exit 1"),
    ]
    assert audit[0]["subject"] == f"sh -c '{script}', on 3 hosts"
    assert sorted(audit[0]["affects"].split(", ")) == ["a", "b", "c"]
    hits = hosts.fleet.qd_json("search", "QD_NODE", "--via", "a")
    assert {("audit", "b"), ("change", "b")} <= {(hit["where"], hit["node"]) for hit in hits}

    assert hosts.fleet.qd("jobs", "resume", job["id"], "--via", "b").returncode == 0
    wait_until(lambda: hosts.job("a")["state"] == "done", "the job goes on without b")
    rows = {row["op"]: row for row in hosts.fleet.qd_json("audit", "--via", "a")}
    assert (rows["job"]["result"], rows["job_resume"]["subject"]) == ("done", f"job {job['id']}")
    assert len(b.of("job.run")) == 1 and len(a.of("job.done")) == 1
    assert not a.of("job.drain") and not a.of("job.reboot"), "only what was asked for is reported"
    assert hosts.fleet.qd("jobs", "cancel", job["id"], "--via", "a").returncode == 1, "it is over"

    wait_until(lambda: hosts.job("c")["reason"] == "failed and left out: b", "c has the end of the job")
    cure.write_text("cured\n")
    assert hosts.fleet.qd("jobs", "resume", job["id"], "--retry", "--via", "a").returncode == 0
    job = wait_until(lambda: (job := hosts.job("b"))["done"] == 3 and job, "b has tried again")
    assert (job["state"], job["failed"], job["hosts"][0]["output"]) == ("done", 0, "cured")


def test_drain_stops_a_daemon_only_when_its_new_copy_is_healthy(hosts: Hosts, tmp_path: Path) -> None:
    agents = {agent.name: agent for agent in hosts.boot("a", "b", "c")}
    fleet, spec = hosts.fleet, tmp_path / "spec.toml"
    spec.write_text(
        f"""[[daemon]]
name = "web"
count = 2
command = ["sleep", "1000"]
health = {{ exec = ["sh", "-c", "test ! -e {tmp_path}/sick-$QD_NODE_NAME"], interval_s = 0.2 }}
control = {{ drain_start = ["touch", "{tmp_path}/told"] }}
"""
    )

    def healths() -> dict[str, str]:
        rows = fleet.qd_json("daemons", "--via", "a")
        return {row["node"]: row["health"] for row in rows if row["state"] == "running"}

    assert fleet.qd("apply", str(spec), "--via", "a").returncode == 0
    old, other = wait_until(
        lambda: list((found := healths()).values()) == ["healthy"] * 2 and found, "it runs"
    )
    (new,) = agents.keys() - {old, other}
    (tmp_path / f"sick-{new}").touch()
    job = hosts.start("run", "--rolling", "--drain", "--settle", "0", old, "--via", new, "--", "true")
    wait_until(lambda: healths() == {old: "healthy", other: "healthy", new: "unhealthy"}, "all run")
    assert not (tmp_path / "told").exists() and not agents[old].of("job.run")
    (tmp_path / f"sick-{new}").unlink()
    assert job.result().returncode == 0
    assert healths() == {other: "healthy", new: "healthy"}


def test_job_does_not_wait_for_a_daemon_that_was_between_two_crashes(hosts: Hosts, tmp_path: Path) -> None:
    hosts.boot("a")
    fleet, spec, crashed, end = hosts.fleet, tmp_path / "spec.toml", tmp_path / "crashed", tmp_path / "end"
    script = f"mkdir {crashed} || until test -e {end}; do sleep 0.05; done; exit 3"
    spec.write_text(f'[[daemon]]\nname = "tired"\ncommand = ["sh", "-c", "{script}"]\n')
    assert fleet.qd("apply", str(spec)).returncode == 0
    wait_until(lambda: len(fleet.agents["a"].of("daemon.started")) == 2, "it runs again")
    job = hosts.start("run", "--rolling", "a", "--", "touch", str(end))
    assert job.result().returncode == 0


@pytest.mark.soak
def test_reboot_waits_for_qd_run_and_the_next_host_for_a_command_check(hosts: Hosts, tmp_path: Path) -> None:
    hosts.boot("a", "b")
    fleet = hosts.fleet
    spec = tmp_path / "spec.toml"
    started = tmp_path / "started"
    broken = tmp_path / "broken"
    user = pwd.getpwuid(os.geteuid()).pw_name
    spec.write_text(
        f'[[check]]\nname = "app"\ncommand = ["sh", "-c", "test ! -e {broken} || exit 2"]\n'
        f'on = "node=a"\nuser = "{user}"\nevery = "1h"\n'
    )
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0
    wait_until(lambda: [row["state"] for row in fleet.qd_json("checks")] == ["up"], "the check is up")
    script = f"touch {started}; until test -e {broken}; do sleep 0.05; done"
    command = hosts.start("run", "a", "--", "sh", "-c", script)
    wait_until(started.exists, "the command runs")

    job = hosts.start("reboot", "a", "b", "--yes", "--settle", "1s")
    wait_until(lambda: "(qd run, pid " in str(fleet.qd_json("jobs")), "the reboot waits")
    broken.touch()
    assert command.result().returncode == 0
    wait_until(lambda: "check app failing (exit status 2" in str(hosts.job("b")), "the gate waits", 90)
    assert hosts.rebooted == ["a"]
    broken.unlink()
    assert job.result().returncode == 0


@pytest.mark.soak
def test_job_goes_on_without_its_client_and_only_with_most_of_the_mesh(hosts: Hosts, tmp_path: Path) -> None:
    a, b, c = hosts.boot("a", "b", "c")
    go_on = tmp_path / "go on"
    script = f"until test -e '{go_on}'; do sleep 0.1; done"
    words = ["run", "--home", str(hosts.fleet.home), "--via", "c", "--rolling", "a", "b"]
    client = subprocess.Popen(
        [str(BIN / "qd"), *words, "--", "sh", "-c", script],
        env=hosts.fleet.env,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    a.wait("job.run")
    client.kill()
    client.wait()
    assert hosts.job("a")["state"] == "running"
    for agent in (b, c):
        agent.stop()
    job = wait_until(lambda: (job := hosts.job("a"))["state"] == "paused" and job, "a is alone")
    assert job["reason"] == "only 1 of 3 nodes are reachable"
    go_on.touch()
    a.wait("job.done")
    for agent in (b, c):
        agent.start().wait("node.ready")
    wait_until(lambda: hosts.job("c")["state"] == "done", "the job goes on in the whole mesh", 40)
    assert len(b.of("job.done")) == 1


WRITER = """
[[daemon]]
name = "writer"
count = 1
command = ["sh", "-c", "echo start >> LOG; trap 'sleep 1.5; echo end >> LOG; exit' TERM; while :; do sleep 0.1; done"]
"""


@pytest.mark.parametrize("words", [["drain"], ["maintenance", "enter"], ["reboot"]], ids=" ".join)
def test_single_daemon_stops_before_its_replacement_starts(
    hosts: Hosts, tmp_path: Path, words: list[str]
) -> None:
    hosts.boot("a", "b")
    log = tmp_path / "writes"
    (tmp_path / "spec.toml").write_text(WRITER.replace("LOG", str(log)))
    hosts.fleet.qd_json("apply", str(tmp_path / "spec.toml"), "--via", "a")

    def running_on() -> list[str]:
        return [
            row["node"] for row in hosts.fleet.qd_json("daemons", "--via", "a") if row["state"] == "running"
        ]

    (old,) = wait_until(lambda: log.exists() and running_on(), "the daemon runs")
    settle = ["--settle", "0"] if words == ["reboot"] else []
    hosts.fleet.qd_json(*words, old, *settle, "--via", "b" if old == "a" else "a")
    wait_until(lambda: log.read_text().count("\n") >= 3, "the daemon has moved")
    assert log.read_text().split() == ["start", "end", "start"]
