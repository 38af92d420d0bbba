"""Tests of real daemons under real agents: daemons that crash, hang, stop slowly or run well, through drains and
restarts."""

import asyncio
import contextlib
import json
import re
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from agent.chain.journal.journal import Journal
from agent.chain.record import Dispatched
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.failures import FAILURES
from agent.system.home import make_identity, read_identity
from agent.system.processes.process_id import stat_of
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_chains import RECORDED, send_op
from tests.needs import small_disk
from tests.waiting import wait_until
from tui.client.client import Client

pytestmark = pytest.mark.fleet

STEADY = """
[[daemon]]
name = "steady"
command = ["sh", "-c", "echo steady on $QD_NODE; exec sleep 3600"]
on = "kind=compute"
all = true
"""
STUBBORN = """
[[daemon]]
name = "stubborn"
command = ["sh", "-c", "trap '' TERM; trap 'echo told to drain' USR1; echo deaf; while :; do sleep 0.1; done"]
on = "node=two"
grace_s = GRACE
control = { drain_start = "SIGUSR1" }
"""
SLOW = """
[[daemon]]
name = "slow"
command = ["PYTHON", "-S", "SCRIPT", "READY"]
readiness = "sd_notify"
on = "node=two"
"""
SLOW_SCRIPT = """
import os, socket, sys, time
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
    notify.sendto(b"READY=1", os.environ["NOTIFY_SOCKET"].replace("@", "\\0", 1))
time.sleep(3600)
"""
BROKEN = """
[[daemon]]
name = "crasher"
command = ["sh", "-c", "echo about to fail; exit 3"]
on = "node=one"

[[daemon]]
name = "hanging"
command = ["sleep", "3600"]
readiness = "sd_notify"
start_timeout_s = 600
on = "node=one"
"""

SLEEPS = """
[[daemon]]
name = "NAME"
command = ["sleep", "3600"]
"""

Found = dict[tuple[str, str], dict[str, Any]]


def apply_spec(fleet: Fleet, tmp_path: Path, spec: str, via: str = "one") -> dict[str, Any]:
    path = tmp_path / "fleet.toml"
    path.write_text(spec)
    done = fleet.qd_json("apply", str(path), "--via", via)
    assert done[0]["result"] == "done", done
    return dict(done[0])


def daemon_rows(fleet: Fleet, via: str = "one") -> Found:
    rows = fleet.ask(fleet.agents[via], lambda client: client.fetch(DAEMONS)).wire_form().rows
    return {(row["node"], row["name"]): row for row in rows}


def wait_for_states(
    fleet: Fleet, via: str, timeout_s: float = 60, *, crashing: bool = False, **states: str
) -> Found:
    """Returns all daemon rows once exactly these daemons (NODE_NAME=state) are not stopped. With `crashing` the daemon
    `crasher` may be in any state."""
    wanted = {tuple(key.split("_", 1)): state for key, state in states.items()}

    def look() -> Any:
        found = daemon_rows(fleet, via)
        shown = {k: r["state"] for k, r in found.items() if r["state"] != "stopped"}
        if crashing:
            shown.pop(("one", "crasher"), None)
        return found if shown == wanted else None

    return dict(wait_until(look, f"{wanted}; there is {daemon_rows(fleet, via)}", timeout_s, 0.1))


def node_row(fleet: Fleet, node: str, via: str) -> dict[str, Any]:
    rows = fleet.ask(fleet.agents[via], lambda client: client.nodes())
    return next(r.data for r in rows if r.name == node)


def run_op(fleet: Fleet, via: str, *words: str) -> dict[str, Any]:
    return dict(fleet.qd_json(*words, "--via", via)[0])


def wait_for_maintenance(fleet: Fleet, node: str, via: str, state: str, timeout_s: float = 60) -> None:
    wait_until(lambda: node_row(fleet, node, via)["maintenance"] == state, f"{node}: {state}", timeout_s, 0.1)


def is_running(pid: int) -> bool:
    """Returns true if the process runs. A zombie does not count."""
    found = stat_of(pid)
    return found is not None and found.state != "Z"


def journal_actions(fleet: Fleet, node: str) -> Counter[str]:
    """Counts the dispatched actions in the journal of a node that has ended."""
    place = fleet.home / "state" / "alpha" / node
    with Journal(place / "journal.db", read_identity(place / "identity_ed25519", "node key")) as journal:
        return Counter(
            json.dumps({"kind": record.kind.removeprefix("action."), **record.body}, sort_keys=True)
            for record in journal.tail(10_000)
            if record.kind.startswith("action.") and isinstance(record.disposition, Dispatched)
        )


def replayed_actions(fleet: Fleet, *files: Path) -> Counter[str]:
    """Counts the actions that `qd replay` prints for recorded runs."""
    found: Counter[str] = Counter()
    for path in files:
        done = fleet.qd("replay", str(path))
        assert done.returncode == 0, done.stderr
        for line in done.stdout.splitlines():
            found.update(json.dumps(action, sort_keys=True) for action in json.loads(line).get("actions", []))
    return found


def slow_spec(tmp_path: Path) -> str:
    """Returns the spec of a daemon that is ready once the file `ready` exists."""
    script = tmp_path / "slow.py"
    script.write_text(SLOW_SCRIPT)
    words = {"PYTHON": sys.executable, "SCRIPT": str(script), "READY": str(tmp_path / "ready")}
    spec = SLOW
    for word, path in words.items():
        spec = spec.replace(word, path)
    return spec


def wait_until_deaf(fleet: Fleet) -> None:
    """Waits until the daemon `stubborn` ignores SIGTERM."""
    log = fleet.home / "state" / "alpha" / "two" / "daemons" / "stubborn" / "log"
    wait_until(lambda: "deaf" in log.read_text(), "it is deaf")


def told_to_drain(fleet: Fleet, via: str, node: str, daemon: str) -> bool:
    """Returns true if the daemon's log says that it was told to drain. The log is followed from another node."""
    followed = node_row(fleet, node, via)["id"]

    async def read(client: Client) -> bool:
        async with (
            asyncio.timeout(60),
            contextlib.aclosing(client.daemon_log(followed, daemon, 100, follow=True)) as lines,
        ):
            async for line in lines:
                if line["line"] == "told to drain":
                    return True
        return False

    return bool(fleet.ask(fleet.agents[via], read))


def crash_loop_after_restart(fleet: Fleet, one: Agent, before: dict[str, Any]) -> dict[str, Any]:
    """Returns the daemon's row if the agent that has just replaced another one still shows the crash loop, with its
    start time."""
    one.wait("node.ready")
    crasher = wait_until(
        lambda: daemon_rows(fleet, "one").get(("one", "crasher")), "one knows the crash loop"
    )
    assert crasher["state"] == "crash_looping" and "exit status 3: about to fail" in crasher["reason"]
    assert 0 < crasher["until_ms"] < before["until_ms"] and crasher["age_ms"] > before["age_ms"]
    return dict(crasher)


def test_incident_on_two_nodes_is_shown_and_its_recording_replays_the_same_actions(
    fleet: Fleet, tmp_path: Path
) -> None:
    record, ready = tmp_path / "run.jsonl", tmp_path / "ready"
    ready.touch()
    one, two = fleet.agent("one", "--record", str(record)).start(), fleet.agent("two").start()
    fleet.converged([one, two])
    spec = STEADY + STUBBORN.replace("GRACE", "0.5") + slow_spec(tmp_path) + BROKEN
    reported = apply_spec(fleet, tmp_path, spec)
    assert set(reported["nodes"]["reached"]) <= {"one", "two"} and reported["recorded"] in RECORDED
    states = {
        "one_steady": "running",
        "two_steady": "running",
        "two_stubborn": "running",
        "two_slow": "running",
    }
    states["one_hanging"] = "starting"
    pid = wait_for_states(fleet, "one", crashing=True, **states)["two", "stubborn"]["pid"]
    wait_until_deaf(fleet)

    # maintenance of one node, while a daemon on the other one begins to crash repeatedly
    answer = run_op(fleet, "one", "maintenance", "enter", "two", "--deadline", "30s")
    assert (answer["result"], answer["state"], answer["op"]) == ("accepted", "draining", "maintenance_enter")
    assert told_to_drain(fleet, "one", "two", "stubborn")
    wait_for_maintenance(fleet, "two", "one", "maintenance")
    assert not is_running(pid), "killed at the end of its grace"
    assert all(r["state"] == "stopped" for (node, _), r in daemon_rows(fleet).items() if node == "two")
    refused = send_op(fleet, two, "resume")
    assert (refused["result"], refused["code"]) == ("refused", "in_maintenance")
    ready.unlink()
    assert send_op(fleet, two, "maintenance_exit")["result"] == "accepted"
    states["two_slow"] = "starting"
    assert wait_for_states(fleet, "one", crashing=True, **states)["two", "stubborn"]["pid"] != pid
    assert two.trail == ["joining", "alive", "draining", "alive"]
    two.signal(signal.SIGKILL)
    two.wait_exit()
    late = '[[daemon]]\nname = "late"\ncommand = ["sleep", "3600"]\non = "node=two"\n'
    assert apply_spec(fleet, tmp_path, spec + late)["recorded"] == "local"
    one.signal(
        signal.SIGSTOP
    )  # node one can't answer, so node two does not know for 2 s which daemons to run
    two.start().wait("node.ready")
    mine = {"steady": "running", "stubborn": "running", "slow": "starting"}
    wait_until(
        lambda: (
            {r["name"]: r["state"] for r in daemon_rows(fleet, "two").values() if r["node"] == "two"} == mine
        ),
        "it runs again what it ran",
        step_s=0.1,
    )
    one.signal(signal.SIGCONT)
    ready.touch()
    wait_for_maintenance(fleet, "two", "one", "recovery")
    two.wait("node.maintenance")
    order = [(e["kind"], e.get("daemon")) for e in two.events]
    assert order.index(("daemon.started", "slow")) < order.index(("node.maintenance", None)), (
        "a killed agent comes back to an exit that waits for what shall run"
    )
    states |= {
        "two_slow": "running",
        "two_late": "running",
    }  # from the spec that was applied while the node was away

    # the crash loop
    found = wait_for_states(fleet, "two", one_crasher="crash_looping", **states)
    crasher = found["one", "crasher"]
    assert crasher["until_ms"] > 100_000 and crasher["pid"] is None
    assert "exit status 3: about to fail" in crasher["reason"]
    wait_until(
        lambda: "crasher" in str(node_row(fleet, "one", "two")["reason"]), "two hears of the crash loop"
    )
    seen = node_row(fleet, "one", "two")
    assert seen["state"] == "degraded" and "crasher" in seen["reason"], "a crash loop degrades its node"
    assert fleet.qd("logs", "one/crasher", "--via", "two").stdout.count("about to fail") == 5
    failures = fleet.ask(two, lambda client: client.fetch(FAILURES)).wire_form().rows
    assert sum(f["node"] == "one" and f["target"] == "crasher" for f in failures) >= 5
    assert send_op(fleet, one, "restart_daemons")["result"] == "done"
    again = wait_for_states(fleet, "two", one_crasher="crash_looping", **states)["one", "crasher"]
    assert again["restarts"] == crasher["restarts"] and again["until_ms"] < crasher["until_ms"]
    assert send_op(fleet, one, "uncordon")["result"] == "done", "what waits in its journal is in the file"
    one.signal(signal.SIGKILL)
    one.wait_exit()
    one.start()
    again = crash_loop_after_restart(fleet, one, again)
    fleet.converged([one])
    answer = run_op(fleet, "two", "update", "one", "--wait", "degraded")
    assert answer["result"] == "accepted", answer
    crash_loop_after_restart(fleet, one, again)
    wait_until(
        lambda: node_row(fleet, "one", "two")["reason"] == "daemon crasher crash-looping",
        "two hears of the crash loop after the update",
    )
    send_op(fleet, one, "maintenance_enter")
    wait_for_maintenance(fleet, "one", "two", "maintenance")
    one.stop()
    dispatched = journal_actions(fleet, "one")
    assert dispatched == replayed_actions(
        fleet, record.with_name("run.jsonl.1"), record.with_name("run.jsonl.2"), record
    )
    starts = [n for action, n in dispatched.items() if "start_daemon" in action and "crasher" in action]
    assert sum(starts) == 5, "neither a restart nor an operator opens its gate"
    send_op(fleet, two, "kill")
    two.wait_exit(60)
    assert two.trail[-2:] == ["draining", "leaving"], "a goodbye ends its daemons first"
    assert two.of("node.state_changed", to="draining")[-1]["reason"] == "stopping"


def test_drain_kills_daemons_that_do_not_stop_by_its_deadline(fleet: Fleet, tmp_path: Path) -> None:
    (two,) = fleet.boot("two")
    apply_spec(fleet, tmp_path, STUBBORN.replace("GRACE", "25"), "two")
    wait_for_states(fleet, "two", two_stubborn="running")
    wait_until_deaf(fleet)
    send_op(fleet, two, "maintenance_enter", deadline_ms=2000)
    killed = two.wait("daemon.killed")
    assert killed["daemon"] == "stubborn" and killed["reason"].startswith("killed: it was still running ")
    wait_for_maintenance(fleet, "two", "two", "maintenance")


def test_drain_that_misses_its_deadline_fails_with_its_reason(fleet: Fleet, tmp_path: Path) -> None:
    _, two = fleet.boot("one", "two")
    apply_spec(fleet, tmp_path, STUBBORN.replace("GRACE", "25"))
    pid = wait_for_states(fleet, "one", two_stubborn="running")["two", "stubborn"]["pid"]
    wait_until_deaf(fleet)
    (tmp_path / "model").write_bytes(b"weights")
    assert fleet.qd("put", str(tmp_path / "model"), "--replicas", "2", "--via", "two").returncode == 0
    send_op(fleet, two, "maintenance_enter", deadline_ms=60_000)
    two.signal(signal.SIGKILL)
    two.wait_exit()
    two.start()
    two.wait("node.state_changed", to="draining")
    seen = wait_until(lambda: (r := fleet.rows(two)["two"])["maintenance_until_ms"] and r, "its deadline")
    assert seen["maintenance"] == "entering_maintenance" and seen["maintenance_until_ms"] > 30_000
    entered = send_op(fleet, two, "maintenance_enter", deadline_ms=1000)
    assert entered["result"] == "accepted" and entered["reason"].startswith("still to stop or move: ")
    wait_for_maintenance(fleet, "two", "one", "drain_failed")
    seen = node_row(fleet, "two", "one")
    assert seen["state"] == "draining" and "model" in seen["reason"]
    assert not is_running(pid), "its 25 s end with the deadline"
    page = wait_until(
        lambda: (
            (p := fleet.ask(two, lambda client: client.node(client.id)))["local_maintenance"]["reason"] and p
        ),
        "its page says why",
    )
    assert page["local_maintenance"]["reason"].endswith(" s: 1 chain held (model)")
    two.signal(signal.SIGKILL)
    two.wait_exit()
    two.start()
    two.wait("node.state_changed", to="draining")
    assert node_row(fleet, "two", "two")["maintenance"] == "drain_failed", "it outlives the agent"
    assert send_op(fleet, two, "maintenance_exit")["result"] == "accepted"
    send_op(fleet, two, "drain", deadline_ms=1000)
    two.signal(signal.SIGKILL)
    two.wait_exit()
    two.start()
    two.wait("node.state_changed", to="draining")
    assert fleet.node(two)["node"]["cordoned"]
    wait_until(
        lambda: "model" in str(fleet.node(two)["local"]["drain"]["left"]), "it finds what it still holds"
    )
    two.signal(signal.SIGKILL)
    two.wait_exit()


def test_daemons_outlive_killed_updated_and_dead_agents_and_none_is_doubled(
    fleet: Fleet, tmp_path: Path
) -> None:
    one, two = fleet.boot("one", "two")
    needs = ("", "resources = { cpu = 0.01 }\n")
    counted = "".join(SLEEPS.replace("NAME", f"c{n}") + needs[n % 2] for n in range(6))
    stays = '[[daemon]]\nname = "stays"\ncommand = ["sleep", "3600"]\non = "node=two"\nrestart_on_update = false\n'
    apply_spec(fleet, tmp_path, STEADY + STUBBORN.replace("GRACE", "0.5") + counted + stays)

    def all_run() -> Found:
        found = {key: r for key, r in daemon_rows(fleet).items() if r["state"] == "running"}
        return found if len(found) == len({name for _, name in found}) + 1 == 10 else {}

    found = wait_until(all_run, "what is pinned and each counted one once", step_s=0.1)
    running_at = time.monotonic()
    pids = {key: r["pid"] for key, r in found.items()}
    for agent in (one, two):
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
    assert all(is_running(pid) for pid in pids.values())
    for agent in (one, two):
        agent.start()
    fleet.converged([one, two])
    ran_ms = (time.monotonic() - running_at) * 1000
    again = wait_until(all_run, "all taken up again", step_s=0.1)
    assert all(row["age_ms"] >= ran_ms - 50 for row in again.values()), "an adopted program keeps its age"
    assert {key: r["pid"] for key, r in again.items()} == pids, "the spec survives the end of all agents"
    assert again["two", "steady"]["restarts"] == 0
    for node, name in pids:
        fleet.agents[node].wait("daemon.started", daemon=name)
    started = [e["daemon"] for agent in (one, two) for e in agent.of("daemon.started")]
    assert sorted(started) == sorted(name for _, name in pids), "none was doubled, not for a moment"

    mine = {key for key in pids if key[0] == "two"}
    assert run_op(fleet, "one", "restart-daemons", "two")["reason"] == f"{len(mine)} daemons restart"
    wait_until(
        lambda: (found := all_run()) and all(found[key]["pid"] != pids[key] for key in mine),
        "all of two started again",
        step_s=0.1,
    )
    before = all_run()
    assert all(before[key]["restarts"] == 0 for key in mine), "none of them crashed"

    # daemons stay on a cordoned node and during an update; one that opts out of restarts runs on through the update
    assert send_op(fleet, two, "cordon")["result"] == "done"
    answer = run_op(fleet, "one", "update", "two", "--wait", "alive")
    assert answer["result"] == "accepted", answer
    after = wait_until(all_run, "all run again", step_s=0.1)
    assert after.keys() == before.keys(), "none has moved"
    assert after["two", "stays"]["pid"] == before["two", "stays"]["pid"]
    assert after["two", "steady"]["pid"] != before["two", "steady"]["pid"]


@pytest.mark.main_path
def test_counted_daemon_moves_from_a_dead_node_and_stays_on_a_cordoned_one(
    fleet: Fleet, tmp_path: Path
) -> None:
    """A daemon with resources is placed where there is room, replaces no other one, and says why it is not placed
    elsewhere."""
    fleet.boot("one", "two", "three")
    single = SLEEPS.replace("NAME", "single")
    memory = int(node_row(fleet, "one", "one")["capacity"]["memory"] * 0.6)
    sized = f"{SLEEPS}count = 2\nresources = {{ cpu = 0.001, memory = {memory} }}\n"
    apply_spec(fleet, tmp_path, single + sized.replace("NAME", "large"))

    def of(name: str, via: str = "one", state: str = "running") -> dict[str, dict[str, Any]]:
        return {
            node: r for (node, n), r in daemon_rows(fleet, via).items() if (n, r["state"]) == (name, state)
        }

    def where(via: str) -> list[str]:
        return list(of("single", via))

    home = wait_until(lambda: where("one"), "it runs somewhere", step_s=0.1)
    assert len(home) == 1
    large = wait_until(lambda: len(found := of("large")) == 2 and found, "both of it run", step_s=0.1)
    diff = apply_spec(
        fleet, tmp_path, single + sized.replace("NAME", "aaa") + sized.replace("NAME", "large")
    )["diff"]
    (third,) = {"one", "two", "three"} - large.keys()
    assert diff["placed"]["aaa"] == [third] and diff["placed"]["large"] == sorted(large)
    wait_until(lambda: list(of("aaa")) == [third], "it fits on the third alone", step_s=0.1)
    held = wait_until(lambda: of("aaa", state="stopped"), "another holds it back", step_s=0.1)
    ((at, held_row),) = held.items()
    assert re.fullmatch(r"needs \S+ memory, \S+ free of \S+", held_row["held_back"]) and at in large
    assert held_row["resources"] == {"cpu": 0.001, "memory": memory}
    assert {node: r["pid"] for node, r in of("large").items()} == {
        node: r["pid"] for node, r in large.items()
    }
    other = next(name for name in ("one", "two", "three") if name != home[0])
    assert run_op(fleet, other, "cordon", home[0])["result"] == "done"
    wait_until(lambda: node_row(fleet, home[0], other)["cordoned"], "the cordon is seen", step_s=0.1)
    assert where(other) == home
    agent: Agent = fleet.agents[home[0]]
    agent.signal(signal.SIGKILL)
    wait_until(lambda: where(other) not in ([], home), "another node runs it", step_s=0.1)
    sized_on = Counter(
        node for (node, name), r in daemon_rows(fleet, other).items() if r["pid"] and name != "single"
    )
    assert set(sized_on.values()) == {1}, "no two of them fit on a node"


def test_daemon_that_crashed_on_a_full_disk_starts_when_there_is_room(fleet: Fleet, tmp_path: Path) -> None:
    with small_disk(tmp_path / "data", "4m") as disk:
        fleet.agent("one").start().wait("node.ready")
        (disk / "filler").write_bytes(bytes(4 << 20))
        words = ["sh", "-c", "head -c 1000000 /dev/zero >data && exec sleep 3600"]
        apply_spec(fleet, tmp_path, f'[[daemon]]\nname = "db"\ncommand = {words}\ncwd = "{disk}"\n')
        found = wait_for_states(fleet, "one", one_db="crash_looping")
        assert (
            f"disk {disk} is full: remove some files, and it starts immediately"
            in found["one", "db"]["reason"]
        )
        (disk / "filler").unlink()
        wait_for_states(fleet, "one", one_db="running")


def test_operator_without_admin_may_not_apply(fleet: Fleet, tmp_path: Path) -> None:
    fleet.agent("one").start().wait("node.ready")
    spec = tmp_path / "fleet.toml"
    spec.write_text('[[daemon]]\nname = "x"\ncommand = ["true"]\n')
    key = tmp_path / "operator"
    line = make_identity(key, "someone").pub_openssh("someone")
    operators = fleet.home / "config" / "authorized_operators"
    operators.write_text(f'{operators.read_text()}environment="QD_ROLE=operate" {line}\n')
    done = fleet.qd("apply", str(spec), "--via", "one", "--json", "--operator-key", str(key))
    assert done.returncode == 4, done.stderr
    assert json.loads(done.stdout)[0]["result"] == "refused"
    assert daemon_rows(fleet) == {}


def test_unit_that_no_node_has_is_told_by_doctor(fleet: Fleet, tmp_path: Path) -> None:
    agents = [fleet.agent(name).start() for name in ("one", "two")]
    fleet.converged(agents)
    apply_spec(fleet, tmp_path, '[[daemon]]\nname = "web"\nunit = "ngnix.service"\n')
    for name in ("one", "two"):
        reported = [c for c in fleet.qd_json("doctor", "--via", name)["checks"] if c["what"] == "spec"]
        assert [c["ok"] for c in reported] == [None]
        assert reported[0]["text"].startswith("daemon web: no reachable node has the unit ngnix.service")
    refused = fleet.qd("start", "one/web", "--via", "one", "--yes")
    assert (
        refused.returncode
        and "one/web: this host has no unit ngnix.service" in refused.stdout + refused.stderr
    )
    [row] = fleet.qd_json("daemons", "--all", "--via", "one")
    assert (row["name"], row["state"], row["placed"]) == ("web", None, 0)
    assert row["reason"] == "no node has the unit ngnix.service"


def test_start_and_restart_report_only_confirmed_results(fleet: Fleet, tmp_path: Path) -> None:
    fleet.agent("one").start().wait("node.ready")
    apply_spec(
        fleet,
        tmp_path,
        '[[daemon]]\nname = "quick"\ncommand = ["sh", "-c", "exit 3"]\n'
        '[[daemon]]\nname = "huge"\ncommand = ["sleep", "1000"]\nresources = { cpu = 640 }\n'
        '[[daemon]]\nname = "web"\ncommand = ["sleep", "1000"]\n',
    )
    wait_until(lambda: any(d["state"] == "running" for d in fleet.qd_json("daemons")), "web runs")
    assert fleet.qd("restart", "one/web", "--yes", "--wait", "running").returncode == 0
    assert fleet.qd("restart", "one/quick", "--yes", "--wait", "running", "--timeout", "4s").returncode == 5
    reported = fleet.qd("start", "one/huge", "--yes")
    assert "huge is held back: needs 640 cores" in reported.stdout + reported.stderr
