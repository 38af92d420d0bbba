"""Tests of contacts and secrets in a mesh: which hosts get a value, and that it shows nowhere."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import BIN, Agent, Fleet
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet

PASSWORD = "hunter2-7f3k"


def set_secret(fleet: Fleet, name: str, value: bytes, *more: str) -> subprocess.CompletedProcess[bytes]:
    argv = [str(BIN / "qd"), "secrets", "--home", str(fleet.home), "set", name, *more]
    return subprocess.run(argv, input=value, env=fleet.env, capture_output=True, timeout=60, check=False)


def values_on(agent: Agent) -> set[str]:
    return {
        path.name for path in (agent.fleet.home / "state" / agent.mesh / agent.name).glob("secrets/[!.]*")
    }


def files_with(folder: Path, text: str) -> list[str]:
    found = subprocess.run(
        ["grep", "-rlsF", "-D", "skip", text, folder], capture_output=True, text=True, check=False
    )
    return found.stdout.splitlines()


def apply_daemon(fleet: Fleet, folder: Path, more: str = "") -> subprocess.CompletedProcess[str]:
    """Applies a daemon that writes its secret into a file that has its node's name."""
    script = f'printf %s "$DB" >{folder}/$QD_NODE_NAME; exec sleep 600'
    daemon = (
        f'name = "shop"\ncommand = {json.dumps(["sh", "-c", script])}\nall = true\nsecrets = {{ DB = "db" }}'
    )
    (folder / "spec.toml").write_text(f"[[daemon]]\n{daemon}\n{more}")
    return fleet.qd("apply", str(folder / "spec.toml"))


def wait_for_value(folder: Path, node: str, value: str) -> None:
    path = folder / node
    wait_until(lambda: path.exists() and path.read_text() == value, f"the daemon on {node} has {value}")


@pytest.mark.main_path
def test_contact_and_secret_reach_the_hosts_and_show_nowhere(
    fleet: Fleet, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("daemon")
    agents = fleet.boot("a", "b")
    with AlertReceiver() as receiver:
        url = receiver.url.replace("//", f"//ops:{PASSWORD}@")
        receiver.status = 500
        refused = fleet.qd("contacts", "add", "phone", url)
        assert (
            refused.returncode == 1 and refused.stderr.count("\n") == 1 and "answered 500" in refused.stderr
        )
        listed = fleet.qd("contacts", "--json")
        assert json.loads(listed.stdout) == [] and "no contact would be notified" in listed.stderr
        receiver.status = 200
        assert (
            fleet.qd("contacts", "add", "phone", url).returncode == 0
            and len(receiver.of("phone", "info")) == 1
        )
        receiver.status = 503
        assert fleet.qd("contacts", "test", "--via", "b").returncode == 1

        @eventually
        def _() -> None:
            (row,) = fleet.qd_json("contacts")
            assert (row["service"], row["builtin"], row["last_error"]) == ("json", True, "answered 503")
            assert row["last_sent_at_ms"] is not None

    assert apply_daemon(fleet, folder).returncode == 0
    wait_until(lambda: fleet.qd("daemons").stdout.count("secret db is missing") == 2, "both hold it back")
    assert set_secret(fleet, "db", f"{PASSWORD}\n".encode()).returncode == 0
    for agent in agents:
        wait_for_value(folder, agent.name, PASSWORD)
        wait_until(lambda agent=agent: len(values_on(agent)) == 2, f"{agent.name} has both values")
    assert files_with(fleet.home, PASSWORD) == [] and PASSWORD not in str([agent.events for agent in agents])
    wait_until(lambda: not fleet.qd("contacts").stderr, "two hosts can send")
    assert fleet.qd("contacts", "remove", "phone").returncode == 0
    wait_until(lambda: [len(values_on(agent)) for agent in agents] == [1, 1], "the URL is deleted")


@pytest.mark.soak
def test_late_and_returning_hosts_get_the_new_value_and_a_limited_one_none(
    fleet: Fleet, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("daemon")
    first, away = fleet.boot("a", "away")
    limited = fleet.agent("limited", "--max-role", "operate").start()
    fleet.converged([first, away, limited])
    assert set_secret(fleet, "db", b"old", "--via", "limited").returncode == 0
    assert apply_daemon(fleet, folder).returncode == 0
    wait_for_value(folder, "away", "old")
    wait_for_value(folder, "a", "old")
    old = values_on(away)
    away.signal(signal.SIGKILL)
    away.wait_exit()
    assert set_secret(fleet, "db", b"new", "--via", "a").returncode == 0
    pids = {row["node"]: row["pid"] for row in fleet.qd_json("daemons", "--via", "a")}
    assert fleet.qd("rotate-key", "--via", "a").returncode == 0
    late = fleet.agent("late").start()
    away.start()
    wait_for_value(folder, "late", "new")
    wait_until(
        lambda: values_on(away) == values_on(late) == values_on(first) != old, "all have the new one alone"
    )
    assert (folder / "away").read_text() == (folder / "a").read_text() == "old" and values_on(
        limited
    ) == set()
    assert fleet.qd("restart", "away/shop", "--yes").returncode == 0
    wait_for_value(folder, "away", "new")

    assert fleet.qd("secrets", "remove", "db").returncode == 0
    wait_until(lambda: not any(map(values_on, (first, away, late))), "all have deleted it")
    assert {row["node"]: row["pid"] for row in fleet.qd_json("daemons")}["a"] == pids["a"]


@pytest.mark.soak
def test_wrong_input_gets_one_line_and_changes_nothing(fleet: Fleet, tmp_path: Path) -> None:
    (agent,) = fleet.boot("a")
    for value, why in ((b"\n", b"empty"), (b"x" * 8193, b"8 KiB"), (b"a\0b", b"NUL")):
        done = set_secret(fleet, "db", value)
        assert (done.returncode, done.stderr.count(b"\n")) == (2, 1) and why in done.stderr
    for words, why in (
        (("json://ops:pa/ss@127.0.0.1:9/",), "%2F"),
        (("nosuch://x", "--no-test"), "nosuch://"),
        (("https://127.0.0.1:9/x",), "--ping"),
        (("json://127.0.0.1:9/", "--ping", "1m"), "http://"),
        (("http://127.0.0.1:9/", "--ping", "1s"), "5s"),
    ):
        refused = fleet.qd("contacts", "add", "phone", *words)
        assert refused.returncode and refused.stderr.count("\n") == 1 and why in refused.stderr
    assert fleet.qd_json("secrets") == fleet.qd_json("contacts") == [] and values_on(agent) == set()
    assert set_secret(fleet, "db", b"x" * 8192 + b"\r\n").returncode == 0
    assert (
        fleet.qd("contacts", "add", "outside", "http://127.0.0.1:9/", "--ping", "1d", "--no-test").returncode
        == 0
    )
    refused = apply_daemon(fleet, tmp_path, '[[alert]]\nname = "x"\nwhen = "fleet"\nto = ["outside"]\n')
    assert refused.returncode and "--ping" in refused.stderr
    assert "no contact would be notified" in fleet.qd("contacts").stderr
    assert "alerts are off until a contact" in fleet.qd("alerts").stderr
    assert fleet.qd("contacts", "add", "phone", "json://127.0.0.1:9/", "--no-test").returncode == 0
    wait_until(lambda: "only one host can send" in fleet.qd("contacts").stderr, "the warning changes")
    (fleet.home / "config" / "contacts").mkdir()
    (fleet.home / "config" / "contacts" / "hook").write_text("json://ops:pa/ss@127.0.0.1:9/\n")
    assert fleet.qd("contacts", "test", "phone").returncode == 1
    doctor = fleet.qd("doctor")
    assert "phone: the last attempt failed" in doctor.stdout
    assert doctor.returncode == 1 and "hook, line 1: " in doctor.stdout and "%2F" in doctor.stdout


def test_secret_that_a_daemon_prints_is_masked_in_its_failures(fleet: Fleet, tmp_path_factory) -> None:
    fleet.boot("a")
    typed = fleet.qd("secrets", "set", "db", "hunter2")
    assert typed.returncode == 2 and "hunter2" not in typed.stderr
    assert set_secret(fleet, "db", b"hunter2").returncode == 0
    spec = tmp_path_factory.mktemp("spec") / "spec.toml"
    command = 'command = ["sh", "-c", "echo no login with $DB; exit 3"]'
    spec.write_text(f'[[daemon]]\nname = "shop"\n{command}\nsecrets = {{ DB = "db" }}')
    assert fleet.qd("apply", str(spec)).returncode == 0
    assert fleet.agents["a"].wait("node.failure", target="shop")["reason"].endswith("no login with •••")
