"""Ten minutes with a daemon that crashes, one that stops slowly, one that hangs and a healthy one. Every node has to
show the right states throughout."""

import signal
import time
from pathlib import Path

import pytest

from tests.fleet.harness import Fleet
from tests.fleet.test_chains import send_op
from tests.fleet.test_daemons import (
    apply_spec,
    daemon_rows,
    is_running,
    journal_actions,
    node_row,
    replayed_actions,
    run_op,
    wait_for_maintenance,
    wait_for_states,
)
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, pytest.mark.soak, pytest.mark.timeout(1500)]

SPEC = """
[[daemon]]
name = "healthy"
command = ["sh", "-c", "exec sleep 3600"]
on = "kind=compute"
all = true
health = { exec = ["true"], interval_s = 5 }

[[daemon]]
name = "crashing"
command = ["sh", "-c", "sleep 0.2; exit 7"]
on = "node=one"

[[daemon]]
name = "slow"
command = ["sh", "-c", "trap 'sleep 8; exit 0' TERM; while :; do sleep 0.1; done"]
on = "node=two"
grace_s = 20

[[daemon]]
name = "hanging"
command = ["sh", "-c", "trap '' TERM; while :; do sleep 0.1; done"]
on = "node=three"
grace_s = 2
readiness = "sd_notify"
start_timeout_s = 86400
"""
NAMES = ("one", "two", "three")
WELL = {
    "one_healthy": "running",
    "two_healthy": "running",
    "three_healthy": "running",
    "two_slow": "running",
    "three_hanging": "starting",
}
MINUTES = 10
LOOP_S = 300
"""The duration of a crash loop. After it, the crashing daemon is started again."""
CRASHER = frozenset({"crash_looping", "backing_off", "starting", "running"})


Pids = dict[tuple[str, str], int]


def pids_of(fleet: Fleet, via: str) -> Pids:
    """Returns the pids of all daemons except the crashing one, as that node shows them."""
    return {key: r["pid"] for key, r in daemon_rows(fleet, via).items() if key != ("one", "crashing")}


def find_wrong_states(fleet: Fleet, ends: float, pids: Pids) -> list[str]:
    """Reads the view of every node in turn until that time. Returns everything that was not as expected."""
    wrong: list[str] = []
    looks = 0
    while time.monotonic() < ends:
        for via in NAMES:
            found = daemon_rows(fleet, via)
            shown = {f"{node}_{name}": r["state"] for (node, name), r in found.items()}
            crasher = shown.pop("one_crashing", "missing")
            if shown != WELL or crasher not in CRASHER:
                wrong.append(f"{via}: {shown} {crasher}")
                continue
            others = {key: r["pid"] for key, r in found.items() if key != ("one", "crashing")}
            if others != pids:
                wrong.append(f"{via}: {others} instead of {pids}")
            if crasher == "crash_looping":
                state = node_row(fleet, "one", via)["state"]
                if (
                    state != "degraded"
                    and daemon_rows(fleet, via)["one", "crashing"]["state"] == "crash_looping"
                ):
                    wrong.append(f"{via}: one is {state} while its daemon loops")
            if (health := found["two", "healthy"]["health"]) != "healthy":
                wrong.append(f"{via}: healthy is {health}")
            for other in ("two", "three"):
                if (state := node_row(fleet, other, via)["state"]) != "alive":
                    wrong.append(f"{via}: {other} is {state}")
            looks += 1
        time.sleep(1)
    assert looks > 30
    return wrong


def check_maintenance_end(fleet: Fleet) -> None:
    """Waits until every node shows node two in maintenance, and empty."""
    for via in NAMES:
        wait_for_maintenance(fleet, "two", via, "maintenance", 30)
        wait_until(
            lambda via=via: (
                {r["state"] for (node, _), r in daemon_rows(fleet, via).items() if node == "two"}
                == {"stopped"}
            ),
            f"{via} shows that two is empty",
        )
        shown = node_row(fleet, "two", via)
        assert shown["state"] == "draining" and not shown["cordoned"]


def test_ten_minutes_of_good_and_bad_daemons_with_the_right_states_throughout(
    fleet: Fleet, tmp_path: Path
) -> None:
    records = {name: tmp_path / f"{name}.jsonl" for name in NAMES}
    agents = [fleet.agent(name, "--record", str(records[name])).start() for name in NAMES]
    fleet.converged(agents)
    one, two, _ = agents
    apply_spec(fleet, tmp_path, SPEC)
    loops = {**WELL, "one_crashing": "crash_looping"}
    first = wait_for_states(fleet, "two", 60, **loops)
    ends = time.monotonic() + MINUTES * 60
    wrong = find_wrong_states(fleet, time.monotonic() + 120, pids_of(fleet, "two"))

    # maintenance of the node with the slow daemon: once it ends by itself, once it is killed at the deadline
    slow = first["two", "slow"]["pid"]
    run_op(fleet, "one", "maintenance", "enter", "two", "--deadline", "60s")
    check_maintenance_end(fleet)
    assert not is_running(slow)
    run_op(fleet, "three", "maintenance", "exit", "two")
    for via in NAMES:
        wait_for_maintenance(fleet, "two", via, "recovery", 30)
    wait_for_states(fleet, "three", 30, **loops)
    slow = daemon_rows(fleet, "three")["two", "slow"]["pid"]
    run_op(fleet, "one", "maintenance", "enter", "two", "--deadline", "2s")
    check_maintenance_end(fleet)
    assert not is_running(slow), "the deadline cuts its grace period short"
    run_op(fleet, "one", "maintenance", "exit", "two")
    recovered = time.monotonic()
    for via in NAMES:
        wait_for_maintenance(fleet, "two", via, "recovery", 60)
    wait_for_states(fleet, "one", 60, **loops)
    trail = [(e["from"], e["to"]) for e in two.of("node.maintenance")]
    walk = ("entering_maintenance", "maintenance", "exiting_maintenance", "recovery")
    assert trail == [(walk[0], walk[1]), (walk[2], walk[3])] * 2

    # all agents are killed: the daemons run on and the new agents take them over; the crash loop is remembered
    before = pids_of(fleet, "one")
    for agent in agents:
        assert send_op(fleet, agent, "uncordon")["result"] == "done", (
            "what waits in its journal is in the file"
        )
    looked_at = time.monotonic()
    left_s = daemon_rows(fleet, "two")["one", "crashing"]["until_ms"] / 1000
    assert left_s > 30, "or it would not be closed while its agent is away"
    for agent in agents:
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
    assert all(is_running(pid) for pid in before.values())
    for agent in agents:
        agent.start()
    fleet.converged(agents)
    wait_for_states(fleet, "one", 60, **loops)
    for via in NAMES:
        assert pids_of(fleet, via) == before, "none was doubled or started again"
    wait_until(
        lambda: all(node_row(fleet, n, v)["state"] == "alive" for n in ("two", "three") for v in NAMES),
        "all alive",
    )
    for agent in agents:
        started = [e["daemon"] for e in agent.of("daemon.started") if e["daemon"] != "crashing"]
        assert sorted(started) == sorted(
            name for node, name in before if node == agent.name and name != "hanging"
        )
    wait_until(
        lambda: all(daemon_rows(fleet, via)["two", "healthy"]["health"] == "healthy" for via in NAMES),
        "it was checked again: nobody knows before that",
    )
    wrong += find_wrong_states(fleet, min(ends, recovered + 290), before)
    for via in NAMES:
        wait_for_maintenance(fleet, "two", via, "active", recovered + 330 - time.monotonic())
    wrong += find_wrong_states(fleet, ends, before)
    assert not wrong, "\n".join(wrong[:20])
    tried = one.of("daemon.started", daemon="crashing")
    assert tried and tried[0]["seen_at"] >= looked_at + left_s, "the killed agent's successor kept its gate"
    for agent in agents:
        assert agent.running and not agent.of("node.defect")
        agent.stop()
        files = (records[agent.name].with_name(f"{agent.name}.jsonl.1"), records[agent.name])
        assert journal_actions(fleet, agent.name) == replayed_actions(fleet, *files), agent.name
