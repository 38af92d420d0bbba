"""The event loop of an agent waits for no path that a user named, and a mount that hangs fails only what uses it."""

import json
import signal
import sys
from pathlib import Path

import psutil
import pytest

from tests.fleet.harness import ROOT, Agent, Fleet
from tests.fleet.watched_agent import NO_MOUNT
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

IN_MEMORY = ("/proc", "/sys", "/dev", "/run", "/var/run")
"""Folders that are on no disk."""


def start_watched(fleet: Fleet, notes: Path, *options: str) -> Agent:
    fleet.init()
    agent = fleet.agent("a")
    agent.argv[:1] = [sys.executable, "-m", "tests.fleet.watched_agent", str(notes), *options]
    agent.env["PYTHONPATH"] = str(ROOT)
    agent.start()
    wait_until(lambda: agent.of("node.ready") or not agent.running, "the agent is ready")
    if not agent.running and agent.wait_exit() == NO_MOUNT:
        pytest.skip("may not mount a file system here")
    return agent


def apply(fleet: Fleet, file: Path, spec: str) -> None:
    file.write_text(spec)
    done = fleet.qd("apply", str(file), "--yes")
    assert done.returncode == 0, done.stderr


def crash_reason(agent: Agent, daemon: str) -> str:
    return str(agent.wait("daemon.crashed", daemon=daemon)["reason"])


def test_event_loop_touches_no_file_outside_the_agents_own(tmp_path: Path) -> None:
    user, notes = tmp_path / "user", tmp_path / "notes"
    user.mkdir()
    for name, text in {
        "works": "#!/bin/sh\n",
        "fails": "#!/bin/sh\nexit 1\n",
        "broken": "#!/no/sh\n",
    }.items():
        (user / name).write_text(text)
        (user / name).chmod(0o755)
    spec = f"""
        [[daemon]]
        name = "steady"
        command = ["sleep", "600"]
        cwd = "{user}"
        health = {{ exec = ["touch", "checked"], interval_s = 0.2 }}
        control = {{ drain_start = ["touch", "drained"] }}
        [[daemon]]
        name = "fails"
        command = ["fails", "{user}/data"]
        env = {{ PATH = "{user}" }}
        [[daemon]]
        name = "broken"
        command = ["{user}/broken"]
        [[daemon]]
        name = "lost"
        command = ["true"]
        cwd = "{user}/missing"
        [[alert]]
        name = "down"
        when = "fleet state:dead"
        run = ["{user}/works"]
    """
    with Fleet(tmp_path / "home", HOME=str(user)) as fleet:
        fleet.env["PATH"] = f"{user}:{fleet.env['PATH']}"
        agent = start_watched(fleet, notes)
        apply(fleet, tmp_path / "spec.toml", spec)
        assert "exit status 1" in crash_reason(agent, "fails")
        assert "/no/sh is missing" in crash_reason(agent, "broken")
        assert "no such directory" in crash_reason(agent, "lost")
        wait_until((user / "checked").exists, "the health check has run")
        source = str(user / "works")
        commands = {
            ("run", "a", "--", "works"): True,
            ("run", "a", "--", "broken"): False,
            ("copy", source, f"a:{user}/copied", "--confirm", "10m", "--yes"): True,
            ("copy", source, f"a:{user}/missing/copied", "--yes"): False,
            ("alerts", "--test", "down"): True,
            **{(view,): None for view in ("doctor", "services", "changes", "failures")},
            ("node", "a"): None,
        }
        for words, succeeds in commands.items():
            done = fleet.qd(*words)
            assert succeeds in (None, done.returncode == 0) and "Usage" not in done.stderr, (
                words,
                done.stderr,
            )
        wait_until(lambda: list(fleet.home.glob("state/*/host.state")), "the host's folders were looked at")
        assert fleet.qd("drain", "a", "--yes").returncode == 0
        wait_until((user / "drained").exists, "the hook has run")
    own = (*IN_MEMORY, fleet.home, ROOT, sys.prefix, sys.base_prefix, Path(sys.base_prefix).resolve())
    own += (Path(sys.executable).resolve(),)
    noted = [line.split("\t") for line in notes.read_text().splitlines()]
    assert any(Path(path).is_relative_to(fleet.home) for path, _ in noted)
    foreign = [
        f"{path} by {caller}"
        for path, caller in noted
        if path.startswith(("/", "program "))
        and not any(Path(path).is_relative_to(each) or Path(each).is_relative_to(path) for each in own)
    ]
    assert not foreign, "use agent.system.files.path_calls for:\n" + "\n".join(foreign)


@needs(root=True)
def test_mount_that_hangs_fails_only_what_uses_it(tmp_path: Path) -> None:
    dead, script = tmp_path / "dead", tmp_path / "script"
    dead.mkdir()
    script.write_text(f"#!{dead}/sh\n")
    script.chmod(0o755)
    spec = f"""
        [[daemon]]
        name = "in-cwd"
        command = ["sleep", "600"]
        cwd = "{dead}"
        [[daemon]]
        name = "in-path"
        command = ["sleep", "600"]
        env = {{ PATH = "{dead}/bin:/usr/bin:/bin" }}
        [[daemon]]
        name = "interpreter"
        command = ["{script}"]
        [[daemon]]
        name = "steady"
        command = ["sleep", "600"]
    """
    with Fleet(tmp_path / "home") as fleet:
        agent = start_watched(fleet, tmp_path / "notes", "--hang", str(dead))
        apply(fleet, tmp_path / "spec.toml", spec)
        agent.wait("daemon.started", daemon="steady")
        assert f"{dead} does not respond" in crash_reason(agent, "in-cwd")
        assert f"{dead}/bin does not respond" in crash_reason(agent, "in-path")
        assert f"{script} or its interpreter does not respond" in crash_reason(agent, "interpreter")

        process = psutil.Process(agent.pid)
        threads = process.num_threads()
        tries = [("copy", "--json", str(script), f"a:{dead}/{number}", "--yes") for number in range(6)]
        tries += [("run", "--json", "a", "--", f"{dead}/program")]
        for words in tries:
            (row,) = json.loads(fleet.qd(*words).stdout)
            assert f"{dead}/" in row["reason"] and "does not respond" in row["reason"]
        wait_until(lambda: process.num_threads() <= threads + 2, "no thread is left of these")
        assert "ready" in fleet.qd("run", "a", "--", "echo", "ready").stdout
        assert not agent.of("daemon.crashed", daemon="steady") and not agent.of("node.defect")

        agent.signal(signal.SIGTERM)
        assert agent.wait_exit() == 0


@needs(root=True)
def test_mount_that_hangs_in_a_watched_folder_holds_up_no_other_change(tmp_path: Path) -> None:
    units = tmp_path / "user/.config/systemd/user"
    (units / "share").mkdir(parents=True)
    with Fleet(tmp_path / "home", HOME=str(tmp_path / "user")) as fleet:
        start_watched(fleet, tmp_path / "notes", "--hang", str(units / "share"))
        (units / "backup.service").write_text("[Service]\n")
        wait_until(
            lambda: any("backup.service" in row["subject"] for row in fleet.qd_json("changes")),
            "the new unit is listed",
            60,
        )


@needs(root=True)
def test_mount_that_begins_to_hang_during_a_copy_fails_only_that_copy(tmp_path: Path) -> None:
    share, file = tmp_path / "share", tmp_path / "file"
    share.mkdir()
    file.write_text("content")
    with Fleet(tmp_path / "home") as fleet:
        agent = start_watched(fleet, tmp_path / "notes", "--hang-at-write", str(share))
        (row,) = json.loads(fleet.qd("copy", "--json", str(file), f"a:{share}/file", "--yes").stdout)
        assert "does not respond; check its mount" in row["reason"]
        assert "ready" in fleet.qd("run", "a", "--", "echo", "ready").stdout
        assert fleet.qd("copy", str(file), f"a:{tmp_path}/other", "--yes").returncode == 0
        assert not agent.of("node.defect")
        agent.signal(signal.SIGTERM)
        assert agent.wait_exit() == 0
