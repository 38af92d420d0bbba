"""Tests the upgrade from the latest release: its agents run beside today's, and `qd update` replaces them."""

import json
import shutil
import signal
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.fleet import preloaded
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import NO_ARCHIVE, Agent, Fleet, closed_port, copy_code
from tests.fleet.test_ssh_console import run_over_ssh
from tests.needs import find
from tests.stored.releases import argv, environment, released_code
from tests.stored.test_started_modules import install_daemon
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


@pytest.fixture(scope="module")
def released() -> Path:
    return released_code()


def released_agent(fleet: Fleet, name: str, code: Path, join: Agent | None = None) -> Agent:
    """Prepares an agent that runs the code in that folder."""
    agent = fleet.agent(name, join=join)
    agent.argv = [*argv("agent.cli"), *agent.argv[1:]]
    settings = {name: value for name, value in fleet.env.items() if name.startswith("QD_")}
    agent.env = environment(code, fleet.home) | settings
    return agent


def run_released_qd(code: Path, fleet: Fleet, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs the `qd` of that code in the fleet's home."""
    return preloaded.run(argv("tui.cli", *words), environment(code, fleet.home), 60)


def replace_code(code: Path, agent: Agent) -> None:
    """Puts today's code in place of the one that an agent runs. The agent is stopped meanwhile: if it imported a module
    between two steps, Python would create the missing folders again for the compiled file. The files are copied before
    that, or on a busy machine the others would find it dead."""
    new, old = copy_code(code.with_suffix(".new")), code.with_suffix(".old")
    old.mkdir()
    with (new / "agent/__init__.py").open("a") as module:
        module.write("# Changes the build id, even if no code has changed since the release.\n")
    agent.signal(signal.SIGSTOP)
    process = psutil.Process(agent.pid)
    wait_until(lambda: process.status() == psutil.STATUS_STOPPED, "it is stopped")
    for package in ("agent", "discovery", "tui"):
        (code / package).rename(old / package)
        (new / package).rename(code / package)
    agent.signal(signal.SIGCONT)
    shutil.rmtree(old)


def wait_until_modules_are_copied(fleet: Fleet) -> None:
    """Waits until a released agent no longer needs its files."""
    wait_until(lambda: list(fleet.home.glob("state/*/*/code/agent")), "it has copied its modules")
    # An import that has found its file before that is deleted would fail. This is the last one of its start.
    wait_until(lambda: list(fleet.home.glob("state/*/host.state")), "it has looked for changes")


def use_started_modules(fleet: Fleet, agent: Agent, code: Path, folder: Path) -> None:
    """Has an agent start a daemon class and, if ssh is installed, the process behind a login."""
    folder.mkdir()
    install_daemon(folder)

    spec = folder / "spec.toml"
    spec.write_text(
        f'[[daemon]]\nname = "counter"\nentry_point = "counter"\nenv = {{ PYTHONPATH = "{folder}" }}\n'
    )
    assert run_released_qd(code, fleet, "apply", str(spec), "--yes").returncode == 0
    wait_until(lambda: [row["state"] for row in fleet.qd_json("daemons")] == ["running"], "the class runs")

    if find("ssh"):
        status, output, errors = run_over_ssh(agent, "nodes", "--json")
        assert status == 0, errors
        assert [row["name"] for row in json.loads(output)] == [agent.name]


def test_both_versions_command_each_other(fleet: Fleet, tmp_path: Path, released: Path) -> None:
    fleet.converged([fleet.agent("new").start(), released_agent(fleet, "old", released).start()])
    source = tmp_path / "source"
    source.write_text("text")

    for target, qd in (("old", fleet.qd), ("new", partial(run_released_qd, released, fleet))):
        for via in ("old", "new"):
            for command in ("cordon", "uncordon"):
                done = qd(command, target, "--yes", "--json", "--via", via)
                assert [row["result"] for row in json.loads(done.stdout)] == ["done"], done.stderr
            ran = qd("run", target, "--yes", "--via", via, "--", "sh", "-c", "echo $QD_NODE; exit 3")
            assert (ran.returncode, ran.stdout) == (1, f"{target}:\n  {target}\n{target}: exit 3\n")
    assert fleet.qd("copy", str(source), f"old:{tmp_path / 'copied'}", "--via", "new").returncode == 0
    assert (tmp_path / "copied").read_text() == "text"


def test_spec_and_jobs_are_refused_until_the_other_version_is_gone(
    fleet: Fleet, tmp_path: Path, released: Path
) -> None:
    old = released_agent(fleet, "old", released).start()
    fleet.converged([fleet.agent("new").start(), old])
    spec = tmp_path / "spec.toml"
    spec.write_text('[[check]]\nname = "backup"\nheartbeat = "1d"\n')
    commands = (("apply", str(spec)), ("run", "--rolling", "--settle", "0", "new", "--", "true"))

    def run(command: tuple[str, ...], via: str) -> subprocess.CompletedProcess[str]:
        return fleet.qd(command[0], "--yes", "--json", "--via", via, *command[1:])

    for command in commands:
        for via in ("old", "new"):
            refused = run(command, via)
            assert refused.returncode == 1
            assert "old_build" in refused.stdout + refused.stderr
            assert "old runs another version" in refused.stdout + refused.stderr
    assert fleet.qd_json("jobs") == fleet.qd_json("specs") == []

    old.stop()
    for command in commands:
        wait_until(lambda command=command: run(command, "new").returncode == 0, f"{command[0]} is accepted")


def test_lists_have_the_same_rows_for_clients_and_agents_of_both_versions(
    fleet: Fleet, tmp_path: Path, released: Path
) -> None:
    [new] = fleet.boot("new")
    spec = '[[daemon]]\nname = "web"\ncommand = ["sleep", "1000"]\nall = true\n'
    (tmp_path / "spec.toml").write_text(spec + '[[alert]]\nname = "there"\nwhen = "fleet"\n')
    assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
    assert fleet.qd("run", "--rolling", "--settle", "0", "new", "--", "true").returncode == 0
    fleet.converged([new, released_agent(fleet, "old", released).start()])
    wait_until(lambda: [row["state"] for row in fleet.qd_json("alerts")].count("firing") == 2, "the alerts")

    def same_for_all(command: str) -> bool:
        found = []
        for via in ("new", "old"):
            rows = json.loads(run_released_qd(released, fleet, command, "--json", "--via", via).stdout)
            today = fleet.qd_json(command, "--via", via)
            made_by_old = [row for row in rows if via == "old" and row.get("node") != "new"]
            for row in made_by_old[:1] if command != "alerts" else ():  # either node can make an alert's row
                assert list(today[0])[: len(row)] == list(row), f"{command}: new keys belong at the end"
            keys = [
                key for key in ("node", "name", "id", "subject", "fingerprint") if rows and key in rows[0]
            ]
            found += [sorted(str([row.get(key) for key in keys]) for row in each) for each in (rows, today)]
        return bool(found[0]) and all(each == found[0] for each in found)

    for command in ("daemons", "services", "changes", "chains", "jobs", "specs", "operators", "alerts"):
        wait_until(partial(same_for_all, command), f"the same {command}")


def test_agent_whose_files_were_replaced_works_on_and_can_be_updated(
    fleet: Fleet, tmp_path: Path, released: Path
) -> None:
    """It imports its modules from its own copy, and starts today's helper programs by name."""
    code = shutil.copytree(released, tmp_path / "code", ignore=NO_ARCHIVE)
    agent = released_agent(fleet, "n1", code).start()
    agent.wait("node.ready")
    wait_until_modules_are_copied(fleet)
    build = fleet.rows(agent)["n1"]["build"]
    replace_code(code, agent)

    assert fleet.qd("run", "n1", "--", "echo", "before").stdout == "n1:\n  before\n"
    use_started_modules(fleet, agent, released, tmp_path / "work")
    assert fleet.qd("update", "n1").returncode == 0
    wait_until(lambda: fleet.rows(agent)["n1"]["build"] != build, "it runs the new build")
    assert fleet.qd("run", "n1", "--", "echo", "after").stdout == "n1:\n  after\n"


def test_alerts_that_fire_during_an_upgrade_keep_their_ids_and_ring_once(
    fleet: Fleet, tmp_path: Path, released: Path
) -> None:
    codes = {name: shutil.copytree(released, tmp_path / name, ignore=NO_ARCHIVE) for name in ("a", "b")}
    agents = [released_agent(fleet, name, code).start() for name, code in codes.items()]
    fleet.converged(agents)

    def firing() -> dict[str, str]:
        return {row["id"]: row["title"] for row in fleet.qd_json("alerts") if row["state"] == "firing"}

    def apply(spec: str, qd: Callable[..., subprocess.CompletedProcess[str]]) -> None:
        (tmp_path / "spec.toml").write_text(spec)
        done = qd("apply", str(tmp_path / "spec.toml"), "--yes")
        assert done.returncode == 0, done.stderr

    with AlertReceiver() as phone:
        spec = '[[daemon]]\nname = "broken"\ncommand = ["false"]\non = "node=b"\n'
        spec += f'[[check]]\nname = "port"\nurl = "tcp://127.0.0.1:{closed_port()}"\nevery = "2s"\n'
        for name in ("service failed", "check failed", "job failed"):
            spec += f'[[alert]]\nname = "{name}"\nfor = 1\nto = ["{phone.url}"]\n'
        apply(spec, partial(run_released_qd, released, fleet))
        run_released_qd(released, fleet, "run", "--yes", "--rolling", "--settle", "0", "a", "--", "false")
        wait_until(lambda: len(phone.received) == 3 and len(firing()) == 3, "all three ring", 120)
        before = firing()
        for agent in agents:
            build = fleet.rows(agent)[agent.name]["build"]
            replace_code(codes[agent.name], agent)
            assert fleet.qd("update", agent.name).returncode == 0
            wait_until(lambda a=agent, old=build: fleet.rows(a)[a.name]["build"] != old, "the new build", 120)
        wait_until(lambda: firing() == before, "the updates no longer mute them", 120)
        apply(spec + '[[check]]\nname = "nightly"\nheartbeat = "5s"\ngrace = "1s"\n', fleet.qd)
        later = phone.wait("nightly", timeout_s=120)
        assert phone.received[3:] == [later]
