"""Tests of released versions: their agents run beside the ones of this version, and are replaced by it while they
run."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest

from agent.process.home import Home
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import NO_ARCHIVE, Agent, Fleet, closed_port, copy_code
from tests.fleet.test_ssh_console import run_over_ssh
from tests.needs import find
from tests.stored.releases import COMMITS, argv, code_of, environment, is_since, releases_to_run
from tests.stored.test_started_modules import install_daemon
from tests.waiting import wait_until
from tui.client.any_host import attach_any
from tui.client.console_source import ConsoleSource
from tui.keys.known_hosts import KnownHost, KnownHosts

pytestmark = pytest.mark.fleet


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Returns the folder with the code of each version. The tests share them, so that each module is compiled once."""
    return {version: code_of(version, tmp_path_factory.mktemp("code")) for version in COMMITS}


def released_agent(fleet: Fleet, name: str, code: Path, join: Agent | None = None) -> Agent:
    """Prepares an agent that runs the code in that folder."""
    agent = fleet.agent(name, join=join)
    agent.argv = [*argv("agent.cli"), *agent.argv[1:]]
    settings = {name: value for name, value in fleet.env.items() if name.startswith("QD_")}
    agent.env = environment(code, fleet.home) | settings
    return agent


def run_released_qd(code: Path, fleet: Fleet, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs the `qd` of that code in the fleet's home."""
    return subprocess.run(
        argv("tui.cli", *words),
        env=environment(code, fleet.home),
        cwd="/",
        capture_output=True,
        text=True,
        timeout=60,
    )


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
    (code / "asyncssh").rename(old / "asyncssh")  # today's version is further down the import path
    agent.signal(signal.SIGCONT)
    shutil.rmtree(old)


def use_started_modules(fleet: Fleet, agent: Agent, folder: Path) -> None:
    """Has an agent start a reader, a daemon class and, if ssh is installed, the process behind a login."""
    folder.mkdir()
    install_daemon(folder)
    assert str(folder / "counter.py") in [
        row["path"] for row in fleet.qd_json("du", f"{agent.name}:{folder}")
    ]

    spec = folder / "spec.toml"
    spec.write_text(
        f'[[daemon]]\nname = "counter"\nentry_point = "counter"\nenv = {{ PYTHONPATH = "{folder}" }}\n'
    )
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0
    wait_until(lambda: [row["state"] for row in fleet.qd_json("daemons")] == ["running"], "the class runs")

    if find("ssh"):
        status, output, errors = run_over_ssh(agent, "nodes", "--json")
        assert status == 0, errors
        assert [row["name"] for row in json.loads(output)] == [agent.name]


def test_agents_of_all_releases_in_one_mesh_see_and_command_each_other(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path]
) -> None:
    new = fleet.agent("new").start()
    old = {
        version: released_agent(fleet, f"old-{version}", folder, join=new).start()
        for version, folder in released.items()
    }
    everybody = [new, *old.values()]
    for one in everybody:
        wait_until(
            lambda one=one: (
                {name for name, row in fleet.rows(one).items() if row["state"] in ("alive", "degraded")}
                == {agent.name for agent in everybody}
            ),
            f"{one.name} sees all",
        )

    spec = tmp_path / "spec.toml"
    spec.write_text('[[daemon]]\nname = "everywhere"\ncommand = ["sleep", "1000"]\nall = true\n')
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0
    wait_until(
        lambda: [d["state"] for d in fleet.qd_json("daemons")] == ["running"] * len(everybody),
        "all run the spec that the new one took",
    )
    searched = fleet.qd("search", "everywhere", "--via", "new")
    (note,) = [line for line in searched.stderr.splitlines() if "older version" in line]
    assert [version for version in old if version in note] == [
        "0.1.0",
        "0.2.0",
    ] and "everywhere" in searched.stdout
    for version, agent in old.items():
        drained = fleet.qd_json("drain", agent.name, "--wait", "draining")
        assert [row["state"] for row in drained] == ["draining"], version
        answer = run_released_qd(released[version], fleet, "cordon", "new", "--yes", "--json")
        assert answer.returncode == 0, answer.stderr
        assert json.loads(answer.stdout)[0]["result"] == "done", f"by `qd` of {version}"
        assert fleet.rows(new)["new"]["cordoned"]
        assert fleet.qd("uncordon", "new").returncode == 0

    secret, place = tmp_path / "secret", tmp_path / "place"
    secret.touch(mode=0o600)
    copied = fleet.qd("copy", str(secret), f"old-0.2.0:{place}")
    assert copied.returncode == 0 and place.stat().st_mode & 0o777 == 0o644
    assert "an older version that can't keep mode and owner (now 644" in copied.stderr
    assert "not world-readable here" in copied.stderr
    place.chmod(0o600)
    assert fleet.qd("copy", str(secret), f"new:{place}").returncode == 0
    assert place.stat().st_mode & 0o777 == 0o600
    assert (
        run_released_qd(released["0.2.0"], fleet, "copy", str(spec), f"new:{tmp_path}/", "--yes").returncode
        == 0
    )
    with_run = [version for version in released if is_since(version, "0.2.0")]
    pairs = [(f"old-{version}", fleet.qd) for version in with_run]
    pairs += [("new", partial(run_released_qd, released[version], fleet)) for version in with_run]
    for target, qd in pairs:
        ran = qd("run", target, "--yes", "--", "sh", "-c", "echo $QD_NODE; exit 3")
        assert (ran.returncode, ran.stdout) == (1, f"{target}:\n  {target}\n{target}: exit 3\n")


@pytest.mark.parametrize("version", releases_to_run("0.3.0"))
def test_lists_have_the_same_rows_for_clients_and_agents_of_a_release_and_of_today(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path], version: str
) -> None:
    agents = [fleet.agent("new").start(), released_agent(fleet, "old", released[version]).start()]
    fleet.converged(agents)
    spec = '[[daemon]]\nname = "web"\ncommand = ["sleep", "1000"]\nall = true\n'
    (tmp_path / "spec.toml").write_text(spec + '[[alert]]\nname = "there"\nwhen = "fleet"\n')
    assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
    assert fleet.qd("run", "--rolling", "old", "--", "true").returncode == 0
    wait_until(lambda: [row["state"] for row in fleet.qd_json("alerts")].count("firing") == 2, "the alerts")

    def same_for_all(command: str) -> bool:
        found = []
        for via in ("new", "old"):
            rows = json.loads(
                run_released_qd(released[version], fleet, command, "--json", "--via", via).stdout
            )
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


def test_old_workstation_leaves_commands_to_a_newer_host(fleet: Fleet, released: dict[str, Path]) -> None:
    host = fleet.agent("web-1").start()
    mine = released_agent(fleet, "a-laptop", released["0.3.0"], join=host)
    mine.argv.append("--workstation")
    fleet.converged([host, mine.start()])
    home, entry = Home.open(fleet.home), fleet.entry(host)
    KnownHosts(home).add(KnownHost(mesh=entry.mesh, name=entry.name, id=entry.id, addr=entry.host_port))
    for path in home.run.glob(
        "*.json"
    ):  # as on the operator's machine, only the workstation runs in this home
        if json.loads(path.read_text())["name"] == host.name:
            path.rename(path.with_suffix(".elsewhere"))
    for command in ("patches", "disks", "contacts"):
        done = fleet.qd(command)
        assert done.returncode == 0 and "older version" not in done.stderr, done.stderr


@pytest.mark.soak
def test_missing_hosts_and_workstations_beside_an_agent_of_0_2_0(fleet: Fleet, tmp_path: Path) -> None:
    """All daemons run, and none on the workstation. A host that doesn't come back counts as dead for the new agents."""
    soon = ("--back-within", "5s")
    a, b = fleet.boot("a", "b", flags=soon)
    mine = fleet.agent("mine", "--workstation").start()
    code = code_of("0.2.0", tmp_path / "code")
    old = released_agent(fleet, "old", code, join=a).start()
    fleet.converged([a, b, mine, old])
    spec = tmp_path / "spec.toml"
    names = [f"d{number}" for number in range(12)]
    spec.write_text("".join(f'[[daemon]]\nname = "{name}"\ncommand = ["sleep", "1000"]\n' for name in names))
    assert fleet.qd("apply", str(spec), "--via", "a", "--yes").returncode == 0

    def running() -> dict[str, str]:
        rows = fleet.qd_json("daemons", "--via", "a")
        return {row["name"]: row["node"] for row in rows if row["state"] == "running"}

    wait_until(lambda: len(running()) == len(names), "each daemon runs")
    assert set(running().values()) == {"a", "b", "old"}

    old.stop(), b.stop()
    a.wait("node.changed", node="b", to="dead", source="left")
    away = {row["name"]: row["state"] for row in fleet.qd_json("nodes", "--all", "--via", "a") if row["away"]}
    assert away == {"b": "dead", "old": "leaving"}
    mine.signal(signal.SIGKILL)
    for words in (["node", "mine"], ["nodes", "--all"], ["services", "mine"], ["drain", "mine", "--dry-run"]):
        done = run_released_qd(code, fleet, *words, "--via", "a")
        assert "Traceback" not in done.stderr and "bug" not in done.stderr, done.stderr
    wait_until(lambda: set(running().values()) == {"a"} and len(running()) == len(names), "they moved")


def test_agent_of_0_2_0_whose_files_were_replaced_can_be_updated(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path]
) -> None:
    """Until its update the agent can't import the modules that it had not loaded yet. So `qd run`, new alerts and the
    console over plain ssh fail with a message that says so. Everything else works."""
    code = shutil.copytree(released["0.2.0"], tmp_path / "code", ignore=NO_ARCHIVE)
    agent = released_agent(fleet, "n1", code).start()
    agent.wait("node.ready")
    build = fleet.rows(agent)["n1"]["build"]
    replace_code(code, agent)

    refused = fleet.qd("run", "n1", "--", "true")
    assert refused.returncode == 1 and "ModuleNotFoundError" in refused.stdout
    assert [row["state"] for row in fleet.rows(agent).values()] == ["alive"]
    assert fleet.qd("update", "n1").returncode == 0
    wait_until(lambda: fleet.rows(agent)["n1"]["build"] != build, "it runs the new build")
    assert fleet.qd("run", "n1", "--", "true").returncode == 0


@pytest.mark.parametrize("version", releases_to_run("0.3.0"))
def test_agent_with_an_archive_whose_files_were_replaced_works_on_and_can_be_updated(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path], version: str
) -> None:
    """Its modules have moved since. It imports them from its archive, and starts today's helper programs by name."""
    code = shutil.copytree(released[version], tmp_path / "code", ignore=NO_ARCHIVE)
    agent = released_agent(fleet, "n1", code).start()
    agent.wait("node.ready")
    archive = f"agent/**/__pycache__/modules.{sys.implementation.cache_tag}"  # while it is written, its name is longer
    wait_until(lambda: list(code.glob(archive)), "it has archived its modules")
    # An import that has found its file before that is deleted would fail. This is the last one of its start.
    wait_until(lambda: list(fleet.home.glob("state/*/host.state")), "it has looked for changes")
    build = fleet.rows(agent)["n1"]["build"]
    replace_code(code, agent)

    assert fleet.qd("run", "n1", "--", "echo", "before").stdout == "n1:\n  before\n"
    if is_since(version, "0.4.0"):
        use_started_modules(fleet, agent, tmp_path / "work")
    assert fleet.qd("update", "n1").returncode == 0
    wait_until(lambda: fleet.rows(agent)["n1"]["build"] != build, "it runs the new build")
    assert fleet.qd("run", "n1", "--", "echo", "after").stdout == "n1:\n  after\n"


def test_host_of_0_4_0_shares_plain_checks_and_is_refused_newer_keys(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path]
) -> None:
    new, old = fleet.agent("new").start(), released_agent(fleet, "old", released["0.4.0"]).start()
    fleet.converged([new, old])
    spec = tmp_path / "spec.toml"
    spec.write_text(f'[[check]]\nname = "port"\nurl = "tcp://127.0.0.1:{closed_port()}"\nevery = "2s"\n')
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0

    def reasons(via: str) -> set[str]:
        return {
            str(row["reason"]).partition(":")[0].removesuffix(" hosts")
            for row in fleet.qd_json("checks", "--via", via)
        }

    wait_until(lambda: reasons("new") == reasons("old") == {"down from 2 of 2"}, "both count both results")
    spec.write_text(spec.read_text() + "failures = 1\n")
    refused = fleet.qd("apply", str(spec), "--yes", "--via", "new", "--json")
    assert "old_build" in refused.stdout and "`failures` of a check" in refused.stdout + refused.stderr


def test_alerts_that_fire_during_an_upgrade_from_0_4_0_keep_their_ids_and_ring_once(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path]
) -> None:
    codes = {
        name: shutil.copytree(released["0.4.0"], tmp_path / name, ignore=NO_ARCHIVE) for name in ("a", "b")
    }
    agents = [released_agent(fleet, name, code).start() for name, code in codes.items()]
    fleet.converged(agents)

    def firing() -> dict[str, str]:
        return {row["id"]: row["title"] for row in fleet.qd_json("alerts") if row["state"] == "firing"}

    def apply(spec: str) -> None:
        (tmp_path / "spec.toml").write_text(spec)
        done = run_released_qd(released["0.4.0"], fleet, "apply", str(tmp_path / "spec.toml"), "--yes")
        assert done.returncode == 0, done.stderr

    with AlertReceiver() as phone:
        spec = '[[daemon]]\nname = "broken"\ncommand = ["false"]\non = "node=b"\n'
        spec += f'[[check]]\nname = "port"\nurl = "tcp://127.0.0.1:{closed_port()}"\nevery = "2s"\n'
        for name in ("service failed", "check failed", "job failed"):
            spec += f'[[alert]]\nname = "{name}"\nfor = 1\nto = ["{phone.url}"]\n'
        apply(spec)
        fleet.qd("run", "--rolling", "--settle", "0", "a", "--", "false")
        wait_until(lambda: len(phone.received) == 3 and len(firing()) == 3, "all three ring", 120)
        before = firing()
        for agent in agents:
            build = fleet.rows(agent)[agent.name]["build"]
            replace_code(codes[agent.name], agent)
            assert fleet.qd("update", agent.name).returncode == 0
            wait_until(lambda a=agent, old=build: fleet.rows(a)[a.name]["build"] != old, "the new build", 120)
        wait_until(lambda: firing() == before, "the updates no longer mute them", 120)
        apply(spec + '[[check]]\nname = "nightly"\nheartbeat = "5s"\ngrace = "1s"\n')
        later = phone.wait("nightly", timeout_s=120)
        assert phone.received[3:] == [later]


@pytest.mark.soak
def test_host_of_0_3_0_takes_plain_jobs_and_changes_and_is_refused_the_new_options(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path]
) -> None:
    fleet.converged([fleet.agent("new").start(), released_agent(fleet, "old", released["0.3.0"]).start()])
    (tmp_path / "file").write_text("new")

    def qd(line: str, via: str = "new") -> tuple[int, bool]:
        """Returns the exit status, and True if the command was refused for the version of a host."""
        verb, *words = line.split()
        done = fleet.qd(verb, "--via", via, *words)
        return done.returncode, "older version that can't" in done.stderr

    for via in ("new", "old"):
        assert qd("run --rolling old new -- true", via) == (0, False)
        assert qd("run --rolling --settle 5s old new -- true", via) == (1, True)
        assert qd("run new old --confirm 5m --undo true -- true", via) == (0, False)
        assert qd("confirm --force" if via == "new" else "confirm", via) == (0, False)
    assert qd("run --rolling --settle 0 old -- true") == (0, False)
    assert qd("run --rolling --settle 0 new -- true") == (0, False)
    assert qd(f"copy {tmp_path}/file old:{tmp_path}/copy --then true") == (1, True)
    assert qd("run --rolling old -- false") == (1, False)
    done = fleet.qd(
        "jobs", "resume", fleet.qd_json("jobs", "--via", "new")[0]["id"], "--retry", "--via", "new"
    )
    assert done.returncode == 1 and "old runs an older version" in done.stderr


def test_old_host_that_came_after_a_spec_that_it_cannot_read_is_trouble(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path]
) -> None:
    new = fleet.agent("new").start()
    new.wait("node.ready")
    (tmp_path / "spec.toml").write_text('[[check]]\nname = "backup"\nheartbeat = "1d"\n')
    assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
    fleet.converged(
        [new, *(released_agent(fleet, f"v{n}", released[f"0.{n}.0"], new).start() for n in (3, 4))]
    )
    status = {}

    def troubles() -> list[tuple[str | None, str]]:
        status.update(fleet.qd_json("status", "--via", "new"))
        return [(each["node"], each["subject"]) for each in status["trouble"]]

    # an old agent compiles its modules at the first question, and may answer that too late
    wait_until(lambda: troubles() == [("v3", "spec")], lambda: f"only this trouble: {status['trouble']}")
    old = {(row["node"], row["lost"]) for row in status["unwatched"] if row["subject"] == "agent"}
    assert old == {("v3", False), ("v4", False)}


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
def test_old_host_that_cannot_read_the_spec_leaves_commands_and_alerts_to_a_newer_one(
    fleet: Fleet, tmp_path: Path, released: dict[str, Path], version: str
) -> None:
    new = fleet.agent("new").start()
    new.wait("node.ready")
    with AlertReceiver() as phone:
        (tmp_path / "spec.toml").write_text(
            f'[[check]]\nname = "port"\nurl = "tcp://127.0.0.1:{closed_port()}"\nevery = "2s"\nfailures = 1\n'
            f'[[alert]]\nname = "check failed"\nfor = 5\nto = ["{phone.url}"]\n'
        )
        assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
        old = released_agent(fleet, "a-old", released[version], new).start()
        fleet.converged([new, old])
        phone.wait("port", timeout_s=120)

    def asked() -> tuple[object, object]:
        trouble = {each["subject"] for each in fleet.qd_json("status")["trouble"]}
        return trouble >= {"port", "spec"}, [(row["name"], row["state"]) for row in fleet.qd_json("checks")]

    wait_until(lambda: asked() == (True, [("port", "down")]), "the newer agent of this home answers")
    if is_since(version, "0.4.0"):
        said = fleet.qd("status", "--via", "a-old").stdout
        assert "but not watched: newer checks" in said and "use --via new" in said, said

    home, entries = Home.open(fleet.home), [fleet.entry(old), fleet.entry(new)]
    for entry in entries:  # as on the operator's machine, where the old host has answered last
        KnownHosts(home).add(KnownHost(mesh=entry.mesh, name=entry.name, id=entry.id, addr=entry.host_port))
    for path in home.run.glob("*.json"):
        path.rename(path.with_suffix(".elsewhere"))
    assert [row["name"] for row in fleet.qd_json("checks")] == ["port"]

    async def host_of_console() -> str:
        await (await attach_any(home, [KnownHosts(home).with_id(entries[0].id)], None)).close()
        assert KnownHosts(home).of("alpha")[0].name == "a-old"
        source = ConsoleSource(home, None, [], ["alpha"])
        source._may_join = False  # as on a Mac, which has no node of its own
        async with await source.connect() as client:
            return client.name

    assert asyncio.run(host_of_console()) == "new"

    new.stop()
    wait_until(lambda: fleet.qd("nodes").returncode == 0, "the old one answers when it is alone")


def test_new_key_sent_to_an_old_agent_is_refused_as_old_build(
    fleet: Fleet, released: dict[str, Path]
) -> None:
    released_agent(fleet, "old", released["0.5.0"]).start().wait("node.ready")
    assert fleet.qd("checks", "add", "port", f"tcp://127.0.0.1:{closed_port()}").returncode == 0
    [result] = fleet.qd_json("checks", "pause", "port")
    assert result["code"] == "old_build" and "qd deploy" in result["reason"]
