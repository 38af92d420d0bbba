"""Roles and a host's `max_role`, with real agents and commands."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests import needs
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "everywhere"
command = ["sh", "-c", "echo QUOTED$(echo LOG); exec sleep 1000"]
all = true

[[daemon]]
name = "three"
command = ["sleep", "1000"]
count = 3

[[alert]]
name = "host down"
when = "fleet state:dead"
run = ["true"]

[[alert]]
name = "job over"
when = "jobs state:done"
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Three nodes with the spec above, each named after its `max_role`. The last test kills one."""
    with Fleet(tmp_path_factory.mktemp("home")) as fleet:
        fleet.init()
        agents = [fleet.agent(role, "--max-role", role).start() for role in ("observe", "operate", "admin")]
        fleet.converged(agents)
        (fleet.home / "spec.toml").write_text(SPEC)
        done = fleet.qd("apply", str(fleet.home / "spec.toml"), "--yes", "--via", "observe")
        assert done.returncode == 0, done.stderr
        for daemon in ("everywhere", "three"):
            fleet.agents["admin"].wait("daemon.started", daemon=daemon)
        yield fleet


def qd(fleet: Fleet, line: str, *more: str, home: Path | None = None) -> subprocess.CompletedProcess[str]:
    command, *words = line.split()
    return fleet.qd(command, *more, *words, home=home)


@pytest.mark.parametrize(
    ("line", "via"),
    [
        ("run operate -- true", "admin"),
        ("run --rolling operate -- true", "admin"),
        ("reboot observe", "observe"),
        ("logs operate/run:01MAM7R11Z77GB30KFB4BMS3XZ", "admin"),
        ("cordon observe", "observe"),
        ("put /etc/passwd --replicas 0", "observe"),
        ("logs observe/everywhere", "admin"),
        ("logs name:observe/everywhere", "admin"),
        ("top observe", "admin"),
        ("top observe", "observe"),
        ("reach ADDR observe", "admin"),
        ("reach ADDR observe", "observe"),
    ],
)
def test_host_refuses_what_is_above_its_max_role(mesh: Fleet, line: str, via: str) -> None:
    done = qd(mesh, line.replace("ADDR", mesh.addr(mesh.agents["admin"])), "--via", via)
    assert done.returncode == 4 and "max_role" in done.stdout + done.stderr, done.stderr
    assert "operators grant" not in done.stderr


def test_spec_leaves_limited_hosts_out_and_misses_nothing_there(mesh: Fleet) -> None:
    rows = mesh.ask(mesh.agents["operate"], lambda client: client.nodes())
    assert {row.name: (row.max_role, row.cordoned) for row in rows} == {
        name: (name, False) for name in mesh.agents
    }
    daemons = mesh.qd_json("daemons", "--all", "--via", "admin")
    assert {(row["name"], row["node"]) for row in daemons} == {
        ("everywhere", "admin"),
        ("three", "admin"),
        ("three", None),
    }
    assert 'observe has max_role = "observe"' in next(row["reason"] for row in daemons if row["node"] is None)
    assert "daemon three runs on 1 of 3 nodes" in qd(mesh, "services --via admin").stderr
    assert 'will refuse: has max_role = "observe"' in qd(mesh, "drain observe --dry-run").stdout


def test_view_of_processes_says_that_it_is_cut_and_filters_more_than_it_shows(mesh: Fleet) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(25):
            sleeper = stack.enter_context(subprocess.Popen(["sleep", "1000"]))
            stack.callback(sleeper.kill)
        assert "has more processes than the 20" in qd(mesh, "view processes --via admin").stderr
        assert "has more" not in qd(mesh, "top --via admin").stderr
        assert len(mesh.qd_json("view", "processes node:admin", "--via", "admin")) > 25


def test_limited_host_still_does_what_it_allows_and_passes_calls_on(mesh: Fleet) -> None:
    assert qd(mesh, "cordon observe").returncode == 4
    assert qd(mesh, "cordon operate").returncode == 0
    assert mesh.rows("operate")["operate"]["cordoned"] is True
    assert "QUOTEDLOG" in qd(mesh, "logs admin/everywhere --via observe").stdout
    qd(mesh, f"reach {mesh.addr(mesh.agents['admin'])} operate")

    def audit() -> set[tuple[str, str, str]]:
        return {(row["op"], row["target"], row["result"]) for row in mesh.qd_json("audit", "--via", "admin")}

    wait_until(
        lambda: {("reach", "operate", "done"), ("cordon", "observe", "refused")} <= audit(),
        "both ops in the audit",
    )


def test_filter_of_a_job_leaves_limited_hosts_out_and_names_them(mesh: Fleet) -> None:
    done = qd(mesh, "run --rolling --json kind:compute -- true QUOTEDJOB")
    assert done.returncode == 0 and [row["node"] for row in json.loads(done.stdout)] == ["admin"], done.stderr
    assert "observe, operate" in done.stderr and "max_role" in done.stderr


def test_observer_gets_no_log_and_no_command_line_and_is_told_the_missing_role(
    mesh: Fleet, tmp_path: Path
) -> None:
    needs.need("ssh-keygen")
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "eye", "-f", key], check=True)
    assert mesh.qd("operators", "grant", f"{key}.pub", "--role", "observe", "--via", "admin").returncode == 0
    assert qd(mesh, "cordon operate").returncode == 0
    assert qd(mesh, "run --rolling --settle 0 admin -- true QUOTEDJOB").returncode == 0
    waiting = mesh.qd(
        "run", "--json", "--confirm", "1h", "--undo", "true", "admin", "--", "true", "QUOTEDRUN"
    )
    assert mesh.qd("confirm", json.loads(waiting.stdout)[0]["confirm_id"], "--yes").returncode == 0
    mesh.qd("run", "--confirm", "1h", "--undo", "true", "admin", "--", "true", "QUOTEDWAITING")
    login = ("--via", mesh.addr(mesh.agents["admin"]), "--operator-key", str(key))
    wait_until(
        lambda: any(row["state"] != "pending" for row in mesh.qd_json("alerts", "--via", "admin")),
        "the alert about the job is recorded",
    )
    for line in (
        "alerts",
        "audit",
        "events",
        "node admin",
        "changes",
        "jobs",
        "search QUOTED",
        "confirm --dry-run",
    ):
        assert "QUOTED" in qd(mesh, line, "--json", "--via", "admin").stdout, line
        done = qd(mesh, line, "--json", *login, home=tmp_path / "home")
        shown = done.stdout.replace("QUOTED$(echo LOG)", "")  # the spec
        assert done.returncode == 0 and "QUOTED" not in shown, (line, shown, done.stderr)
    assert mesh.qd("run", "admin", "--", "false").returncode == 1
    for line, key, value in (("audit", "status", 1), ("changes", "text", "cordon")):
        rows = json.loads(qd(mesh, line, "--json", *login, home=tmp_path / "home").stdout)
        assert value in [row[key] for row in rows], line
    for line, role in (
        ("logs admin/everywhere", "operate"),
        ("logs admin/run:01MAM7R11Z77GB30KFB4BMS3XZ", "admin"),
        (f"audit --export {tmp_path / 'export'}", "operate"),
        ("reboot admin", "admin"),
    ):
        done = qd(mesh, line, *login, home=tmp_path / "home")
        assert done.returncode == 4 and f"needs role {role}" in done.stderr, done.stderr
        assert role == "operate" or "operate" not in done.stderr


def test_following_a_job_ends_when_the_key_is_revoked(mesh: Fleet, tmp_path: Path) -> None:
    needs.need("ssh-keygen")
    key, hold = tmp_path / "key", tmp_path / "hold"
    hold.touch()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "second", "-f", key], check=True)
    assert mesh.qd("operators", "grant", f"{key}.pub", "--role", "admin", "--via", "admin").returncode == 0
    login = ("--via", mesh.addr(mesh.agents["admin"]), "--operator-key", str(key))
    script = f"while test -e {hold}; do sleep 0.1; done"
    words = ("run", *login, "--rolling", "admin", "--", "sh", "-c", script)
    with ThreadPoolExecutor() as pool:
        following = pool.submit(mesh.qd, *words, home=tmp_path / "home")
        try:
            mesh.agents["admin"].wait("job.run", by="second")
            assert mesh.qd("operators", "revoke", "second", "--yes", "--via", "admin").returncode == 0
            done = following.result()
        finally:
            hold.unlink()
    assert done.returncode == 4 and "revoked" in done.stderr, done.stderr


def test_dead_host_at_observe_has_left_no_processes_and_takes_no_order(mesh: Fleet) -> None:
    mesh.agents["observe"].signal(signal.SIGKILL)
    mesh.agents["admin"].wait("alert.told", subject="observe")
    seen = wait_until(
        lambda: mesh.qd_json("node", "observe", "--via", "admin").get("last_seen"), "its last report"
    )
    assert not seen["processes"] and not seen["lines"]
    for line in ("logs observe/everywhere", "cordon observe --when-back"):
        done = qd(mesh, line, "--via", "admin")
        assert done.returncode == 4 and "max_role" in done.stderr, done.stderr
    assert not mesh.agents["operate"].of("alert.told") and not mesh.agents["operate"].of("daemon.started")
