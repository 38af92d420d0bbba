"""Tests that `qd logs` prints the log of the node itself, in any mesh."""

import json
import signal
import subprocess

import pytest

from tests.fleet.harness import BIN, Fleet
from tests.fleet.test_chains import apply_spec_bytes
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def log_events(fleet: Fleet, node: str, via: str) -> list[tuple[str, str]]:
    done = fleet.qd("logs", node, "--via", via, "--json")
    assert done.returncode == 0, done.stderr
    return [(e["kind"], e["node"]) for e in map(json.loads, done.stdout.splitlines())]


def test_logs_are_those_of_the_node_itself_and_its_daemons_in_any_mesh(fleet: Fleet) -> None:
    fleet.init("beta")
    (gate,) = fleet.boot("gate", kind="gateway")
    (bee,) = fleet.boot("bee", mesh="beta", kind="gateway")
    (dee,) = fleet.boot("dee", mesh="beta")
    fleet.converged([bee, dee])
    wait_until(lambda: "dee" in fleet.rows(gate), "gate sees beta's nodes")
    for node, via in (("gate", "gate"), ("dee", "bee"), ("dee", "gate")):
        found = log_events(fleet, node, via)
        assert ("node.ready", node) in found
        assert found[0] == ("node.state_changed", node)
    argv = [
        str(BIN / "qd"),
        "logs",
        "--home",
        str(fleet.home),
        "dee",
        "--via",
        "gate",
        "--follow",
        "--limit",
        "1",
    ]
    with subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=fleet.env
    ) as following:
        try:
            assert following.stdout is not None and following.stdout.readline(), "nothing is followed"
            (answer,) = fleet.qd_json("drain", "dee", "--via", "gate")
            assert (answer["result"], answer["route"]) == ("done", "direct")
            (again,) = fleet.qd_json("resume", "dee", "--via", "gate")
            assert again["result"] == "done"
            while "alive" not in (line := following.stdout.readline()):
                assert line, "the stream has ended"
        finally:
            following.terminate()
    assert fleet.qd("logs", "nobody", "--via", "gate").returncode == 2
    done = fleet.qd("logs", "dee/web", "--via", "gate")
    assert done.returncode == 4 and "needs role operate" in done.stderr, "another mesh only observes"
    done = fleet.qd("logs", "dee/web", "--via", "bee")
    assert done.returncode == 2 and "dee/web: no such daemon, unit or container" in done.stderr
    spec = b'[[daemon]]\nname = "web"\ncommand = ["sh", "-c", "echo here on $QD_NODE"]\non = "node=dee"\n'
    assert apply_spec_bytes(fleet, bee, spec)["result"] == "done"
    wait_until(
        lambda: "here on" in fleet.qd("logs", "dee/web").stdout,
        "what a daemon of another mesh wrote",
        step_s=0.1,
    )


@pytest.mark.main_path
def test_logs_are_merged_and_searched_on_the_disk(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    fleet.converged([a, b])
    script = 'i=0; while test $i -lt 4000; do i=$((i+1)); echo "$QD_NODE_NAME $i"; done; exec sleep 1000'
    spec = f'[[daemon]]\nname = "counter"\ncommand = ["sh", "-c", """{script}"""]\nall = true\n'
    assert apply_spec_bytes(fleet, a, spec.encode())["result"] == "done"
    wait_until(lambda: "a 4000" in fleet.qd("logs", "a/counter", "--limit", "1").stdout, "all is written")
    wait_until(lambda: "b 4000" in fleet.qd("logs", "b/counter", "--limit", "1").stdout, "b has written all")
    assert "/counter` prints" in fleet.qd("logs", "counter").stderr, "named without its node"

    def lines(*words: str) -> list[str]:
        done = fleet.qd("logs", *words)
        assert done.returncode == 0, done.stderr
        return [line.split("  ", 1)[1] for line in done.stdout.splitlines()]

    assert len(lines("a/counter")) == 2048 and lines("a/counter", "--limit", "4000")[0] == "a 1"
    assert lines("a/counter", "--grep", "A 77") == [] and lines("a/counter", "--grep", "a 77")[0] == "a 77"
    assert len(lines("a/counter", "--since", "10m")) == 4000 and lines("a/counter", "--until", "10m") == []
    assert sorted(lines("--grep", " 1234")) == ["a/counter  a 1234", "b/counter  b 1234"]
    assert lines("kind:compute/counter", "--limit", "3", "--grep", "b") == [
        f"b/counter  b {number}" for number in (3998, 3999, 4000)
    ]
    assert (
        fleet.qd("run", "b", "--via", "a", "--", "sh", "-c", "echo no such file >&2; exit 7").returncode == 1
    )

    def failed_commands() -> list[str]:
        return [
            row["op_id"] for row in fleet.qd_json("audit", "--via", "a") if "exit 7" in str(row["reason"])
        ]

    (op_id,) = wait_until(failed_commands, "the result of the command is on record")
    assert "no such file" in fleet.qd("logs", f"b/run:{op_id}", "--via", "a").stdout


def test_log_of_a_dead_host_is_read_from_the_copies_of_others(fleet: Fleet) -> None:
    a, _, c = fleet.boot("a", "b", "c")
    script = 'echo "first words"; sleep 1; echo "disk sda1 is failing" >&2; exec sleep 1000'
    spec = f"[[daemon]]\nname = \"web\"\ncommand = ['sh', '-c', '''{script}''']\non = \"node=a\"\n"
    spec += f"[[daemon]]\nname = \"safe\"\ncommand = ['sh', '-c', '''{script}''']\non = \"node=a\"\ncopy_log = false\n"
    assert apply_spec_bytes(fleet, a, spec.encode())["result"] == "done"

    def copies() -> list[bytes]:
        return [path.read_bytes() for path in (fleet.home / "state").glob("**/last_copies/*/log,*")]

    wait_until(
        lambda: sum(b"sda1 is failing" in copy for copy in copies()) == 2, "two nodes have the last line"
    )
    assert len(copies()) == 2, "the other log stays on its host"
    a.signal(signal.SIGKILL)
    c.wait("node.changed", node="a", to="dead")
    done = fleet.qd("logs", "a/web", "--via", "c")
    assert done.returncode == 0, done.stderr
    assert [line.partition("  ")[2] for line in done.stdout.splitlines()] == [
        "first words",
        "disk sda1 is failing",
    ]
    assert "a is away; " in done.stderr and done.stderr.endswith(" kept these lines\n")
    found = fleet.qd("logs", "a/web", "--via", "c", "--grep", "SDA1", "--json")
    assert found.stdout == ""
    found = fleet.qd("logs", "a/web", "--via", "c", "--grep", "sda1", "--json")
    (line,) = map(json.loads, found.stdout.splitlines())
    assert (line["node"], line["daemon"], line["line"]) == ("a", "web", "disk sda1 is failing")
    assert line["kept_by"] in ("b", "c")
    assert ("node.changed", "a") in log_events(fleet, "a", "c")
    (hit,) = [
        row for row in fleet.qd_json("search", "sda1 is failing", "--via", "b") if row["where"] == "log"
    ]
    assert (hit["node"], hit["subject"]) == ("a", "web")
    missing = fleet.qd("logs", "a/safe", "--via", "b")
    assert missing.returncode == 3 and "no other node has logs of safe" in missing.stderr
