"""A read-only host beside an ordinary one: what it refuses, what skips it, and what still works through it."""

import asyncio
import json
import os
import pwd
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.protocol.api.jobs import JOB_BEGIN
from agent.protocol.ops.job_args import JobArgs
from agent.protocol.ops.message import VERBS
from agent.protocol.restrictions import METHOD_EFFECTS, READ_ONLY, allows
from agent.system.home import Home
from agent.system.runtime.event_log import wall_ms
from tests.agent.node.test_permissions import OPS
from tests.agent.protocol.test_restrictions import VERBS_WITHOUT_EFFECT, names_in
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_ssh_console import ssh_command
from tests.needs import needs
from tests.waiting import wait_until
from tui.keys.signers import find_signer
from tui.ops.exec_many import METHODS, exec_on
from tui.ops.sender import OpSender, Target

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "everywhere"
command = ["sleep", "1000"]
on = "all"
all = true

[[daemon]]
name = "only-there"
command = ["sleep", "1000"]
on = "node=nas"

[[daemon]]
name = "adopted"
unit = "only-on-the-nas.service"
on = "all"

[[check]]
name = "plugin"
command = ["sh", "-c", "echo OK"]
user = "{user}"
on = "all"
every = "2s"

[[check]]
name = "local-plugin"
command = ["touch", "{home}/written"]
user = "{user}"
on = "node=nas"

[[patch]]
name = "yearly"
schedule = "0 3 29 2 *"
timezone = "UTC"
on = "all"

[[host]]
ignore_services = ["noisy"]

[[alert]]
name = "program"
when = "fleet tag.alarm=on"
for = "0s"
run = ["touch", "{home}/alarm"]
"""
REFUSED_VERBS = {
    "run",
    "copy",
    "compare",
    "start",
    "stop",
    "restart",
    "reload",
    "enable",
    "disable",
    "stop_process",
}
JOB_KINDS = {
    "argv": ["true"],
    "reboot": "always",
    "drain": True,
    "patch": {"security": False},
    "images": {"patterns": ["shop"]},
}
"""A value for each argument that gives a job work to do."""
JOB_SCHEDULING = {"force", "batches", "others", "timeout_ms", "until_ms", "settle_ms"}


def qd(fleet: Fleet, line: str, via: str = "nas") -> subprocess.CompletedProcess[str]:
    """Runs a command line in which HOME stands for the fleet's folder."""
    return fleet.qd(*line.replace("HOME", str(fleet.home)).split(), QD_VIA=via)


def succeed(fleet: Fleet, line: str) -> str:
    done = qd(fleet, line)
    assert done.returncode == 0, (line, done.stdout, done.stderr)
    return done.stdout


def refusal_code(agent: Agent, verb: str, fields: dict) -> str | None:
    """Sends an op straight to an agent, without the checks that a command makes first."""

    async def send(client):
        signer = await find_signer(Home.open(agent.fleet.home), None)
        if verb in METHODS:
            return await exec_on(verb, Target.agent(client), signer, fields, AsyncMock(), asyncio.Semaphore())
        return await OpSender(client, signer).attempt(verb, client.id, fields, 30)

    result = agent.fleet.ask(agent, send)
    assert result["result"] in ("done", "accepted", "refused"), result
    return result["code"]


@pytest.fixture(scope="module")
def mixed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """`nas` starts first, which makes it the preferred alert sender. The console's setting must not affect `web`."""
    with Fleet(tmp_path_factory.mktemp("home"), QD_READ_ONLY="1") as fleet:
        fleet.init()
        (fleet.home / "config/config.toml").write_text("read_only = true\n")
        (nas,) = fleet.boot("nas", flags=("--read-only",))
        fleet.converged([nas, fleet.agent("web").start()])
        user = pwd.getpwuid(os.geteuid()).pw_name
        (fleet.home / "spec.toml").write_text(SPEC.format(home=fleet.home, user=user))
        succeed(fleet, "apply HOME/spec.toml --yes")
        yield fleet


def test_only_the_flag_makes_a_host_read_only_and_it_is_not_cordoned(mixed: Fleet) -> None:
    rows = {row["name"]: (row["read_only"], row["cordoned"]) for row in mixed.qd_json("nodes")}
    assert rows == {"nas": (True, False), "web": (False, False)}
    assert [row["name"] for row in mixed.qd_json("nodes", "read_only:yes")] == ["nas"]
    for line in ("nodes", "node nas"):
        shown = succeed(mixed, line)
        assert "read-only" in shown and "cordoned" not in shown


@pytest.mark.parametrize(
    "line",
    [
        "run nas -- touch HOME/written",
        "run all nas -- true",
        "copy HOME/spec.toml nas:HOME/written",
        "patch nas",
        "reboot nas",
        "start nas/only-there",
        "stop nas/project:shop",
        "restart nas/no-such-service",
        "reload nas/no-such-service",
        "stop nas/pid:4194304",
        "connect nas",
        "images update nas",
        "images rollback nas/shop/web",
    ],
)
def test_command_that_changes_the_host_is_refused(mixed: Fleet, line: str) -> None:
    done = qd(mixed, line, via="web")
    assert done.returncode == 4, done.stderr
    assert "nas is read-only" in done.stdout + done.stderr
    assert "read_only" in done.stdout + done.stderr
    assert not (mixed.home / "written").exists()


def test_refused_job_has_a_json_row_for_each_host(mixed: Fleet) -> None:
    done = qd(mixed, "run --json --rolling web nas -- touch HOME/written")
    rows = [(row["node"], row["result"], row["code"]) for row in json.loads(done.stdout)]
    assert rows == [("web", "not_tried", None), ("nas", "refused", READ_ONLY)]
    assert done.returncode == 4
    assert not (mixed.home / "written").exists()


def test_every_op_is_refused_or_is_classified_as_harmless(fleet: Fleet) -> None:
    """A new op fails here until it is in REFUSED_VERBS or VERBS_WITHOUT_EFFECT."""
    assert VERBS.keys() - names_in(VERBS_WITHOUT_EFFECT) == REFUSED_VERBS
    (nas,) = fleet.boot("nas", flags=("--read-only",))
    ending = ["update", "kill"]
    codes = {}
    for verb in [*(verb for verb in OPS if verb not in ending), *ending]:
        if verb == "kill":
            wait_until(lambda: len(nas.of("node.ready")) == 2, "the update has finished")
        codes[verb] = refusal_code(nas, verb, OPS[verb].fields or {})
    assert {verb for verb, code in codes.items() if code == READ_ONLY} == REFUSED_VERBS, codes


def test_every_kind_of_job_is_refused(mixed: Fleet) -> None:
    assert set(JobArgs.__struct_fields__) == JOB_KINDS.keys() | JOB_SCHEDULING
    assert not allows(READ_ONLY, METHOD_EFFECTS[JOB_BEGIN.name])
    job = {"batches": [[mixed.rows("nas")["nas"]["id"]]], "until_ms": wall_ms() + 60_000}
    for receiver in mixed.agents.values():
        for key, value in JOB_KINDS.items():
            assert refusal_code(receiver, "job", {**job, key: value}) == READ_ONLY, key


@pytest.mark.parametrize(
    "line",
    [
        "run --json all -- true",
        "run --json --rolling --settle 0 kind:compute -- true",
        "copy --json HOME/spec.toml all:HOME/copied",
        "reboot --json --dry-run all",
        "restart --json all/everywhere",
    ],
)
def test_filter_skips_the_host_and_names_it(mixed: Fleet, line: str) -> None:
    mixed.agents["web"].wait("daemon.started", daemon="everywhere")
    done = qd(mixed, line)
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)) == 1
    assert "skips read-only hosts: nas" in done.stderr


def test_spec_skips_the_host_and_names_it(mixed: Fleet) -> None:
    preview = qd(mixed, "apply HOME/spec.toml --dry-run")
    for entry in ("daemon everywhere", "daemon adopted", "check plugin", "patch yearly"):
        assert f"{entry}: skips read-only hosts: nas" in preview.stdout + preview.stderr
    assert "all upgrades on web;" in preview.stdout + preview.stderr

    mixed.agents["web"].wait("daemon.started", daemon="everywhere")
    daemons = {(row["name"], row["node"], row["held_for"]) for row in mixed.qd_json("daemons", "--all")}
    assert daemons == {
        ("everywhere", "web", None),
        ("only-there", None, None),
        ("adopted", None, None),
    }

    def states() -> dict[str, str]:
        return {row["name"]: row["state"] for row in mixed.qd_json("checks")}

    wait_until(lambda: states() == {"plugin": "up", "local-plugin": "unknown"}, lambda: str(states()))
    gaps = [row for row in mixed.qd_json("unwatched") if "plugin" in row["subject"]]
    assert ("nas", "check plugin") in {(row["node"], row["subject"]) for row in gaps}
    assert {row["subject"] for row in gaps if row["lost"]} == {"local-plugin"}
    assert not (mixed.home / "written").exists()


def test_program_of_an_alert_runs_on_the_ordinary_host(mixed: Fleet) -> None:
    succeed(mixed, "tag nas alarm=on")
    wait_until((mixed.home / "alarm").exists, "the alert's program has run")
    assert "by web" in succeed(mixed, "alerts --test program")


def test_package_lists_are_not_refreshed(mixed: Fleet) -> None:
    assert "because the host is read-only" in qd(mixed, "patches nas --refresh").stderr


@needs("ssh")
def test_console_over_ssh_works(mixed: Fleet) -> None:
    command = [*ssh_command(mixed.agents["nas"]), "nodes"]
    assert "web" in subprocess.run(command, input="", capture_output=True, text=True, timeout=60).stdout


def test_host_accepts_changes_to_its_agent_and_stays_read_only(mixed: Fleet) -> None:
    assert "noisy" in succeed(mixed, "config nas")
    for line in (
        "top nas",
        "drain nas",
        "resume nas",
        "update nas --wait alive",
        "maintenance enter nas --wait maintenance",
        "maintenance exit nas",
    ):
        succeed(mixed, line)
    assert qd(mixed, "run nas -- true").returncode == 4


def test_leftovers_from_before_a_conversion_run_nothing(fleet: Fleet) -> None:
    (nas,) = fleet.boot("nas")
    (fleet.home / "spec.toml").write_text(
        '[[daemon]]\nname = "left"\ncommand = ["sleep", "1000"]\n'
        f'control.drain_start = ["touch", "{fleet.home}/written"]\n'
        f'health = {{ exec = ["cp", "{fleet.home}/converted", "{fleet.home}/written"], interval_s = 60 }}\n'
    )
    succeed(fleet, "apply HOME/spec.toml --yes")
    nas.wait("daemon.started")
    undo = f"touch {fleet.home}/written"
    assert fleet.qd("run", "--confirm", "5s", "--undo", undo, "nas", "--", "true").returncode == 0
    nas.process.kill()
    nas.wait_exit()

    (fleet.home / "converted").touch()
    nas = fleet.agent("nas", "--read-only").start()
    assert "was not undone: nas is read-only" in nas.wait("unconfirmed.failed")["reason"]
    wait_until(lambda: not any(row["pid"] for row in fleet.qd_json("daemons")), "the daemon has stopped")
    assert not (fleet.home / "written").exists()


def test_job_that_an_agent_can_never_do_is_refused_before_it_starts(fleet: Fleet, tmp_path: Path) -> None:
    bare = fleet.agent("bare")
    bare.env |= {"QD_REBOOT_COMMAND": "", "PATH": str(tmp_path / "no-programs")}
    fleet.converged([bare.start(), fleet.agent("web").start()])
    for line, via, reason in (
        ("reboot all --json", "web", "may not reboot"),
        ("patch bare --json", "bare", "neither apt nor dnf"),
    ):
        done = qd(fleet, line, via)
        assert done.returncode == 1
        assert "qd: bare: " in done.stderr and reason in done.stderr
        assert reason in json.loads(done.stdout)[0]["reason"]
    dry_run = qd(fleet, "reboot all --dry-run", "web")
    assert dry_run.returncode == 0 and "would be refused: bare" in dry_run.stderr
    assert fleet.qd_json("jobs") == []
