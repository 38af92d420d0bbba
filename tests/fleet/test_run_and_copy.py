"""Tests of `qd run` and `qd copy` on many hosts: the result of each host, the audit, and that nothing is left
behind."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.fleet.harness import BIN, Fleet
from tests.needs import need
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Returns a fleet with three agents and a console, which all tests in this file share."""
    with Fleet(tmp_path_factory.mktemp("three") / "home") as fleet:
        fleet.init()
        agents = [fleet.agent(name, "--tag", f"zone={name}").start() for name in ("a", "b", "c")]
        fleet.converged([*agents, fleet.agent("screen", kind="console").start()])
        yield fleet


def start_qd(fleet: Fleet, *words: str) -> subprocess.Popen[bytes]:
    argv = [str(BIN / "qd"), words[0], "--home", str(fleet.home), *words[1:]]
    return subprocess.Popen(argv, env=fleet.env, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def sleeping_pids(seconds: str) -> list[int]:
    """Returns the pids of the processes `sleep SECONDS`."""
    found = psutil.process_iter(["cmdline"])
    return [p.pid for p in found if (p.info["cmdline"] or [])[:2] == ["sleep", seconds]]


def audit_rows(fleet: Fleet, verb: str) -> list[dict[str, Any]]:
    return [row for row in fleet.qd_json("audit", "--via", "a") if row["op"] == verb]


@pytest.mark.main_path
def test_program_runs_on_all_targets_and_is_audited_without_its_output(three: Fleet) -> None:
    script = 'echo "$QD_NODE said"; echo oh >&2; test $QD_NODE != b'
    rows = json.loads(three.qd("run", "--json", "kind:compute", "--", "sh", "-c", script).stdout)
    assert [(r["node"], r["result"], r["status"], r["stdout"], r["stderr"]) for r in rows] == [
        ("a", "done", 0, "a said\n", "oh\n"),
        ("b", "done", 1, "b said\n", "oh\n"),
        ("c", "done", 0, "c said\n", "oh\n"),
    ]
    reported = three.qd("run", "a", "--", "sh", "-c", 'echo "$QD_NODE_NAME $QD_NODE_ID"').stdout
    assert f"a {three.rows('a')['a']['id']}" in reported
    done = three.qd("run", "a", "b", "tag.zone=b", "--", "sh", "-c", script)
    assert done.returncode == 1
    assert done.stdout.splitlines() == ["b:", "  b said", "! oh", "b: exit 1"]
    whole = three.qd("run", "state:alive", "--", "true")
    assert whole.returncode == 0 and "3 hosts: exit 0" in whole.stderr
    wait_until(
        lambda: (
            {(row["target"], row["result"], row["verified"]) for row in audit_rows(three, "run")}
            == {(name, "done", True) for name in ("a", "b", "c")}
        ),
        "the audit has the results of all nodes",
    )
    asked = audit_rows(three, "run")
    events = [event for event in three.qd_json("events", "--via", "a") if event.get("op") == "run"]
    assert events and {event["status"] for event in events} <= {row["status"] for row in asked} - {None}
    text = json.dumps(asked)
    assert "QD_NODE said" in text and "exit 1" in text and "b said" not in text


def test_program_ends_everywhere_with_who_asked_for_it(three: Fleet) -> None:
    for number, how in enumerate((signal.SIGINT, signal.SIGKILL)):
        seconds = f"{os.getpid()}{number}"
        asking = start_qd(
            three, "run", "kind:compute", "--", "sh", "-c", f"sleep {seconds} & sleep {seconds}"
        )
        wait_until(lambda: len(sleeping_pids(seconds)) == 6, "two processes on each of three nodes")  # noqa: B023
        asking.send_signal(how)
        asking.wait(60)
        wait_until(lambda: not sleeping_pids(seconds), "they have ended")  # noqa: B023


@pytest.mark.parametrize(
    ("restarted", "via", "how"),
    [
        ("b", "a", signal.SIGKILL),
        ("b", "b", signal.SIGTERM),
        ("a", "a", signal.SIGTERM),
        pytest.param("b", "a", None, marks=pytest.mark.soak),
    ],
)
def test_command_goes_on_while_an_agent_on_its_way_is_restarted(
    three: Fleet, tmp_path: Path, restarted: str, via: str, how: signal.Signals | None
) -> None:
    """Without a signal the agent is updated: the same process runs the code anew."""
    go, out = tmp_path / "go", tmp_path / "out"
    script = f"echo one; until test -e {go}; do sleep 0.05; done; echo two; exit 3"
    with out.open("wb") as to:
        argv = [str(BIN / "qd"), "run", "--home", str(three.home), "--via", via, "b"]
        asking = subprocess.Popen(
            [*argv, "--", "sh", "-c", script], env=three.env, stdin=subprocess.DEVNULL, stdout=to
        )
    # The command starts before `qd` hears of it, and only from then on can `qd` find it again.
    wait_until(lambda: "one" in out.read_text(), "`qd` has its first line")
    agent = three.agents[restarted]
    if how is None:
        assert three.qd("update", restarted, "--wait", "alive").returncode == 0
    else:
        agent.signal(how)
        agent.wait_exit()
        agent.start()
    go.touch()
    assert asking.wait(60) == 1, out.read_text()
    assert out.read_text() == "b:\n  one\n  two\nb: exit 3\n"
    agent.wait("node.ready")
    for one in three.agents.values():
        wait_until(
            lambda one=one: {row["state"] for row in three.rows(one).values()} == {"alive"},
            f"{one.name} shows all alive, for the next test",
        )
    wait_until(
        lambda: any(
            str(tmp_path) in row["reason"] and row["reason"].endswith(": exit 3") and row["result"] == "done"
            for row in audit_rows(three, "run")
        ),
        "its end is on record",
    )


@pytest.mark.soak
def test_command_continues_through_another_agent_if_the_first_one_hangs(tmp_path: Path) -> None:
    with Fleet(tmp_path / "home") as fleet:
        fleet.init()
        agents = [fleet.agent(name).start() for name in ("a", "b", "c")]
        fleet.converged(agents)
        entry = re.search(r"using agent (\w+)", fleet.qd("-v", "nodes").stderr)[1]
        target = next(name for name in fleet.agents if name != entry)
        pid = fleet.agents[entry].pid
        script = f"echo one; sleep 1; kill -STOP {pid}; sleep 40; echo two"
        try:
            done = fleet.qd("run", target, "--", "sh", "-c", script, timeout_s=120)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert (done.returncode, done.stdout) == (0, f"{target}:\n  one\n  two\n"), done.stderr


def test_who_may_not_run_or_copy_is_refused_and_on_record(three: Fleet) -> None:
    key = three.home / "ops2"
    need("ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "ops2", "-f", key], check=True)
    assert three.qd("operators", "grant", f"{key}.pub", "--role", "operate").returncode == 0
    ops2 = ("--operator-key", str(key))
    done = three.qd("run", *ops2, "b", "--", "touch", str(three.home / "made"))
    assert done.returncode == 4 and "role" in done.stdout
    done = three.qd("copy", *ops2, str(key), f"b:{three.home}/")
    assert done.returncode == 4 and "role" in done.stderr
    assert not (three.home / "made").exists()
    for verb in ("run", "copy"):
        (row,) = wait_until(
            lambda: [row for row in audit_rows(three, verb) if row["operator"] == "ops2" and row["result"]],  # noqa: B023
            f"the refused {verb} is on record",
        )
        assert (row["target"], row["result"]) == ("b", "refused") and "command: " in row["reason"]


def test_file_is_copied_to_all_targets_and_an_interrupted_copy_leaves_nothing(three: Fleet) -> None:
    place = three.home / "srv"
    place.mkdir()
    small, large = three.home / "small.conf", three.home / "large"
    small.write_text("listen 80;\n")
    small.chmod(0o640)
    large.write_bytes(os.urandom(2**20) * 96)
    rows = three.qd_json("copy", str(small), f"b c:{place}/", "--mode", "600")
    assert [(row["node"], row["result"], row["path"]) for row in rows] == [
        (name, "done", f"{place}/small.conf") for name in ("b", "c")
    ]
    assert (place / "small.conf").read_text() == "listen 80;\n"
    assert (place / "small.conf").stat().st_mode & 0o777 == 0o600
    rows = three.qd_json("copy", str(small), f"b:{place}/new.conf")
    assert [(row["path"], row["created"]) for row in rows] == [(f"{place}/new.conf", True)]
    assert (place / "new.conf").stat().st_mode & 0o777 == 0o640
    (place / "link").symlink_to("small.conf")
    done = three.qd("copy", str(small), f"b:{place}/link")
    assert "it is a link to small.conf, which was replaced" in done.stdout
    assert (place / "small.conf").stat().st_mode & 0o777 == 0o600
    for name in ("new.conf", "link"):
        (place / name).unlink()
    done = three.qd("copy", str(small), f"kind:compute:{place}/nowhere/")
    assert done.returncode == 1 and done.stderr.count("no_directory") == 3

    copying = start_qd(three, "copy", "--via", "a", str(large), f"b:{place}")
    taken = f"/proc/{three.agents['b'].pid}/fd"
    wait_until(lambda: any(_size(f"{taken}/{fd}", place) > 2**20 for fd in os.listdir(taken)), "it comes")  # noqa: PTH208
    copying.send_signal(signal.SIGINT)
    copying.wait(60)
    wait_until(
        lambda: "stopped: the client disconnected" in str(audit_rows(three, "copy")[-1]["reason"]),
        "its end is on record",
    )
    assert [path.name for path in place.iterdir()] == ["small.conf"]


def _size(fd: str, place: Path) -> int:
    """Returns the size of an open file below `place`, or 0 for any other file."""
    try:
        return os.stat(fd).st_size if os.readlink(fd).startswith(str(place)) else 0  # noqa: PTH115, PTH116
    except OSError:
        return 0


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_fifty_hosts_answer_despite_two_stopped_ones_and_a_flood_of_output(tmp_path: Path) -> None:
    with Fleet(tmp_path / "home") as fleet:
        fleet.init()
        patient = ("--suspicion-ms", "600000", "--profile", "wan")
        agents = [fleet.agent(f"n{number:02}", *patient).start() for number in range(50)]
        fleet.converged(agents, timeout_s=300)
        first, flooding, *rest = agents
        attached = ("nodes", "--json", "--via", first.name)
        wait_until(lambda: all(fleet.qd(*attached).returncode == 0 for _ in range(3)), "calm", 200, step_s=2)
        stopped = [agent.name for agent in rest[:2]]
        for name in stopped:
            fleet.agents[name].signal(signal.SIGSTOP)
        script = 'test "$QD_NODE" = n01 && yes | head -c 100000000; echo end'
        before = psutil.Process(flooding.pid).memory_info().rss, psutil.Process(first.pid).memory_info().rss
        began = time.monotonic()
        out = tmp_path / "out"
        with out.open("wb") as to:
            argv = [str(BIN / "qd"), "run", "--home", str(fleet.home), "--via", first.name, "--json"]
            running = subprocess.Popen(
                [*argv, "kind:compute", "--", "sh", "-c", script],
                stdout=to,
                stdin=subprocess.DEVNULL,
                env=fleet.env,
            )
            peak = 0
            while running.poll() is None:
                with contextlib.suppress(psutil.NoSuchProcess):
                    peak = max(peak, psutil.Process(running.pid).memory_info().rss)
                time.sleep(0.2)
        took_s = time.monotonic() - began
        after = psutil.Process(flooding.pid).memory_info().rss, psutil.Process(first.pid).memory_info().rss
        rows = {row["node"]: row for row in json.loads(out.read_text())}
        times = sorted(row["took_ms"] for row in rows.values())
        print(times)
        print(f"50 hosts in {took_s:.1f} s; qd {peak >> 20} MiB at most; agents {before} → {after}")
        assert running.returncode == 3 and len(rows) == 50
        failed = {name: row["reason"] for name, row in rows.items() if row["result"] != "done"}
        assert failed.keys() == set(stopped), failed
        assert {rows[name]["result"] for name in stopped} == {"unreachable"}
        assert len(rows["n01"]["stdout"]) == 100_000_004
        assert {row["stdout"] for name, row in rows.items() if name not in ("n01", *stopped)} == {"end\n"}
        assert peak < 200 * 2**20 and all(b - a < 64 * 2**20 for a, b in zip(before, after, strict=True))


def test_name_that_is_not_utf8_works_or_is_refused_in_one_line(three: Fleet, tmp_path: Path) -> None:
    file, there = tmp_path / "caf\udce9", tmp_path / "there"
    file.write_text("new")
    there.mkdir()
    assert three.qd("run", "a", "--", "ls", str(tmp_path)).stdout.count("caf\\xe9") == 1
    for words in (("run", "a", "--", "ls", str(file)), ("copy", str(file), f"a:{there}/")):
        refused = three.qd(*words)
        assert refused.returncode == 2 and refused.stderr.count("\n") == 1
        assert "caf\\xe9: not UTF-8" in refused.stderr
    assert "caf\\xe9: not UTF-8" in three.qd("copy", str(file), f"a:{there}").stderr

    (there / "gr\udcfcn").write_text("old")
    (there / "link").symlink_to("gr\udcfcn")
    (row,) = three.qd_json("copy", str(file), f"a:{there}/link", "--confirm", "5m")
    assert (row["result"], row["file"], row["link_to"]) == ("done", f"{tmp_path}/caf\\xe9", "gr\\xfcn")
    assert (there / "gr\udcfcn").read_text() == "new"
    assert three.qd("confirm", row["confirm_id"]).returncode == 0
