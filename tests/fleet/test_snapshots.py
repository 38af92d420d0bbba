"""Tests that a daemon goes on from its last snapshot when it moves, in one fleet of real agents."""

import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.programs.supervisor.orphans import end_orphans
from agent.protocol.lists.daemons import DAEMONS
from agent.system.processes.process_id import stat_of
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

COUNTER = Path(__file__).parents[2] / "examples" / "counter.py"
SPEC = "".join(
    f"""
[[daemon]]
name = "{name}"
command = ["sh", "-c", 'exec "$QD_PYTHON" {COUNTER}']
readiness = "sd_notify"
{settings}
"""
    for name, settings in (("moves", ""), ("stays", 'snapshot = "host"'), ("pair", "count = 2"))
)
SPEC += """
[[daemon]]
name = "plain"
command = ["sh", "-c", '''
n=$(cat "$QD_SNAPSHOT" || echo 0); echo "on from $n"
while sleep 0.1; do n=$((n + 1)); echo "$n" >"$QD_SNAPSHOT.new"; mv "$QD_SNAPSHOT.new" "$QD_SNAPSHOT"; done
''']
"""
NODES = ("a", "b", "c")


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Returns three nodes. All daemons run on `a` and none ever ran elsewhere, but for one of `pair`."""
    home = tmp_path_factory.mktemp("snapshots")
    with Fleet(home) as found:
        found.init()
        found.boot(*NODES)
        found.qd_json("cordon", "b", "c", "--via", "a")
        spec = home / "fleet.toml"
        spec.write_text(SPEC)
        assert found.qd_json("apply", str(spec), "--via", "a")[0]["result"] == "done"
        for name in ("moves", "stays", "plain", "pair"):
            wait_until(lambda name=name: counts(found, "a", name), f"{name} runs on a")
        found.qd_json("uncordon", "b", "c", "--via", "a")
        wait_until(lambda: counts(found, "b", "pair") + counts(found, "c", "pair"), "another one of the pair")
        yield found
    end_orphans(home / "state")


def place(fleet: Fleet, name: str, *without: str) -> dict[str, Any]:
    """Returns the row of a daemon once it runs on exactly one node, and on none of `without`."""

    def look() -> dict[str, Any] | None:
        via = next(agent for agent in fleet.agents.values() if agent.running and agent.name not in without)
        rows = fleet.ask(via, lambda client: client.fetch(DAEMONS)).wire_form().rows
        found = [row for row in rows if row["name"] == name and row["state"] not in (None, "stopped")]
        is_settled = len(found) == 1 and found[0]["state"] == "running" and found[0]["node"] not in without
        return found[0] if is_settled else None

    return dict(wait_until(look, f"{name} runs once, not on {without}", step_s=0.1))


def counts(fleet: Fleet, node: str, name: str) -> list[int]:
    """Returns the counts with which a daemon began and ended on a node, in this order."""
    log = fleet.home / "state" / "alpha" / node / "daemons" / name / "log"
    text = log.read_text() if log.exists() else ""
    return [int(count) for count in re.findall(r"(?:on from|stopped at) (\d+)", text)]


def test_daemon_after_a_drain_goes_on_from_its_last_moment_unless_its_snapshots_stay(fleet: Fleet) -> None:
    (third,) = [node for node in ("b", "c") if not counts(fleet, node, "pair")]
    assert fleet.qd_json("drain", "a", "--via", "b")[0]["result"] in ("done", "accepted")
    row = place(fleet, "moves", "a")
    began, ended = counts(fleet, "a", "moves")
    assert began == 0 < ended
    wait_until(lambda: counts(fleet, row["node"], "moves")[:1] == [ended], "it goes on from there")
    assert row["snapshot_from"] == "a" and row["snapshot_age_ms"] < 10_000
    stays = place(fleet, "stays", "a")
    wait_until(
        lambda: counts(fleet, stays["node"], "stays")[:1] == [0],
        "with snapshots of its own host it starts from 0",
    )
    wait_until(lambda: counts(fleet, third, "pair")[:1] == [0], "and so does one of two")
    assert stays["snapshot_from"] is None
    fleet.qd_json("resume", "a", "--via", "b")


def test_daemon_after_the_death_of_its_agent_goes_on_from_the_last_copy_and_runs_once_when_that_is_back(
    fleet: Fleet,
) -> None:
    row = place(fleet, "plain")
    node = row["node"]
    folder = fleet.home / "state" / "alpha"
    copies = [folder / other / "snapshots" / "plain" for other in NODES if other != node]
    wait_until(lambda: all(copy.exists() for copy in copies), "two others have a copy")
    fleet.agents[node].signal(signal.SIGKILL)
    died_at = int((folder / node / "daemons" / "plain" / "snapshot").read_text())
    new = place(fleet, "plain", node)
    assert new["snapshot_from"] == node and new["snapshot_age_ms"] < 30_000
    wait_until(lambda: 0 < counts(fleet, new["node"], "plain")[-1] <= died_at, "it goes on from the copy")
    assert stat_of(row["pid"]) is not None
    fleet.agents[node].start()
    wait_until(lambda: (old := stat_of(row["pid"])) is None or old.state == "Z", "the old program has ended")
    assert place(fleet, "plain")["pid"] != row["pid"]


def test_last_node_that_is_left_goes_on_from_the_copy_that_it_keeps(fleet: Fleet) -> None:
    node = place(fleet, "plain")["node"]
    left, other = (name for name in NODES if name != node)
    copy = fleet.home / "state" / "alpha" / left / "snapshots" / "plain"
    wait_until(copy.exists, "the node that stays has a copy")
    fleet.agents[other].signal(signal.SIGKILL)
    wait_until(lambda: fleet.rows(left)[other]["state"] == "dead", "two nodes are left")
    fleet.agents[node].signal(signal.SIGKILL)
    assert place(fleet, "plain", node, other)["snapshot_from"] == node
