"""Tests of stopping, starting and restarting single daemons on two agents."""

import signal
import subprocess
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from agent.programs.supervisor.orphans import end_orphans
from agent.protocol.lists.daemons import DAEMONS
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

NAMES = [f"d{number}" for number in range(5)]


def apply_spec(fleet: Fleet, seconds: int) -> None:
    """Applies a spec with one daemon of each name, as `sleep SECONDS`."""
    path = fleet.home / "fleet.toml"
    path.write_text("".join(f'[[daemon]]\nname = "{n}"\ncommand = ["sleep", "{seconds}"]\n' for n in NAMES))
    done = fleet.qd("apply", str(path), "--yes")
    assert done.returncode == 0, done.stderr


def running_daemons(fleet: Fleet, via: str) -> dict[str, dict[str, Any]]:
    rows = fleet.ask(fleet.agents[via], lambda client: client.fetch(DAEMONS)).wire_form().rows
    return {row["name"]: row for row in rows if row["state"] == "running"}


def test_stopped_daemon_runs_nowhere_until_it_is_started_and_a_changed_one_begins_anew(fleet: Fleet) -> None:
    def until(via: str, what: str, holds: Callable[[Any], bool]) -> Any:
        return wait_until(lambda: holds(found := running_daemons(fleet, via)) and found, what, step_s=0.1)

    try:
        fleet.boot("one", "two")
        apply_spec(fleet, 3600)
        before = until("one", "all daemons run", lambda found: len(found) == len(NAMES))
        host = Counter(row["node"] for row in before.values()).most_common(1)[0][0]
        other = "two" if host == "one" else "one"
        stopped, *rest = sorted(name for name, row in before.items() if row["node"] == host)
        assert rest, "of five daemons on two nodes one has two at least"

        [result] = fleet.qd_json("stop", f"{host}/{stopped}", "--wait", "stopped")
        assert (result["op"], result["target"], result["wait"]["reached"]) == (
            "stop",
            f"{host}/{stopped}",
            True,
        )
        fleet.agents[host].signal(signal.SIGTERM)
        fleet.agents[host].wait_exit()
        left = until(other, "the rest moved", lambda found: set(rest) <= found.keys())
        assert stopped not in left, "its place is filled by nobody"
        [reported] = fleet.qd_json("apply", str(fleet.home / "fleet.toml"), "--via", other, "--dry-run")
        assert list(reported["diff"]["stopped"]) == [stopped] and reported["diff"]["nodes"] == []

        fleet.agent(host).start().wait("node.ready")

        def held_back() -> bool:
            rows = fleet.node(fleet.agents[host])["daemons"]
            return any(
                (row["name"], row["state"]) == (stopped, "stopped")
                and "stopped by" in (row["held_back"] or "")
                for row in rows
            )

        wait_until(held_back, "its host knows who stopped it", step_s=0.1)
        assert {running_daemons(fleet, other)[name]["node"] for name in rest} == {other}, (
            "running daemons stay"
        )
        assert fleet.qd("start", f"{host}/{stopped}", "--wait", "running").returncode == 0

        before = until("one", "all daemons run again", lambda found: len(found) == len(NAMES))
        pids = {row["pid"] for row in before.values()}
        apply_spec(fleet, 3601)

        def replaced(found: dict[str, dict[str, Any]]) -> bool:
            return len(found) == len(NAMES) and pids.isdisjoint(row["pid"] for row in found.values())

        after = until("one", "programs of the new definition run", replaced)
        assert {row["restarts"] for row in after.values()} == {0}
    finally:
        fleet.__exit__()
        end_orphans(fleet.home / "state")


def test_process_of_another_host_is_stopped_after_a_preview_and_its_agent_is_not(fleet: Fleet) -> None:
    _, two = fleet.boot("one", "two")
    with subprocess.Popen(["sleep", "600"]) as child:
        try:
            target = f"two/pid:{child.pid}"
            preview = fleet.qd("stop", target, "--via", "one", "--dry-run")
            assert "is asked to exit: sleep 600" in preview.stdout
            assert child.poll() is None
            [result] = fleet.qd_json("stop", target, "--via", "one", "--signal", "KILL", "--wait", "stopped")
            assert (result["op"], result["target"], result["result"]) == ("stop", target, "done")
            assert child.wait() == -signal.SIGKILL
        finally:
            child.kill()

    refused = fleet.qd("stop", f"two/pid:{two.pid}", "--via", "one", "--yes")
    assert (refused.returncode, "is the agent" in refused.stderr) == (1, True)
    for words in (["two/pid:x"], ["two/pid:0"], ["two/pid:5", "two/web"], ["two/web", "--signal", "KILL"]):
        assert fleet.qd("stop", *words).returncode == 2
