"""Tests of ops on several nodes, one at a time: when the next node follows, and the result of the others after a
failure."""

import asyncio
from typing import Any

import pytest

from discovery.errors import Unreachable
from tui.model.ops.rolling_state import health_before, health_problem, rolling_text
from tui.ops.rolling import PendingNode, RollingOp


def node_page(name: str = "web1", state: str = "alive", life: int = 1, **more: Any) -> dict[str, Any]:
    """Returns a node's page about itself. Each further keyword is a daemon with its state."""
    reason, since_ms = more.pop("reason", ""), more.pop("since_ms", 60_000)
    daemons = [{"name": key, "state": word, "pid": life, "age_ms": 0} for key, word in more.items()]
    row = {"state": state, "incarnation": life, "reason": reason, "since_ms": since_ms}
    return {"node": row, "daemons": daemons, "told_by": name}


@pytest.mark.parametrize(
    ("before", "after", "printed"),
    [
        (node_page(cache="running"), node_page(life=2, cache="running"), None),
        (node_page(), node_page(life=1), "is alive, and has not restarted"),
        (node_page(), node_page(state="updating"), "is not back yet"),
        (node_page(), node_page(life=2, state="draining"), "is draining"),
        (node_page(state="draining"), node_page(life=2, state="draining"), None),
        (node_page(cache="running"), node_page(life=2, cache="starting"), "is not running cache (starting)"),
        (node_page(cache="crash_looping"), node_page(life=2, cache="crash_looping"), None),
        (
            node_page(cache="running"),
            node_page(life=2, since_ms=100),
            "is not running cache (not started yet)",
        ),
        (node_page(cache="running"), node_page(life=2), None),
        (
            node_page(),
            node_page(life=2, state="degraded", reason="disk 99 % full"),
            "is degraded: disk 99 % full",
        ),
        (
            node_page(state="degraded", reason="disk 98 % full"),
            node_page(life=2, state="degraded", reason="disk 99 % full"),
            None,
        ),
        (node_page(), node_page("another", life=2), "is alive, and does not respond"),
    ],
)
def test_updated_node_is_healthy_once_its_state_is_as_before(
    before: Any, after: Any, printed: str | None
) -> None:
    assert health_problem("update", health_before("web1", before), after, 0) == printed


def test_restarted_daemon_counts_once_it_is_another_process_or_began_since() -> None:
    before = health_before("web1", node_page(cache="running"))
    same = node_page(cache="running")
    same["daemons"][0]["age_ms"] = 9_000
    assert health_problem("restart_daemons", before, same, 100) == "is not running cache (not restarted yet)"
    assert health_problem("restart_daemons", before, same, 9_001) is None
    assert health_problem("restart_daemons", before, node_page(life=2, cache="running"), 0) is None


def test_only_rolling_ops_describe_their_order() -> None:
    assert "a last, because it relays the commands" in rolling_text("update", ["a", "b"], "a")
    assert rolling_text("update", ["a"]) == rolling_text("drain", ["a", "b"]) == ""


class FakeNodes:
    """Fake nodes that are updated at once, except those in `broken`."""

    def __init__(self, *broken: str) -> None:
        self.broken = broken
        self.lives = dict.fromkeys("abc", 1)
        self.acted: list[str] = []

    async def page(self, node: PendingNode) -> dict[str, Any]:
        if node.name in self.broken and node.name in self.acted:
            raise Unreachable("gone")
        return node_page(node.name, life=self.lives[node.name])

    async def act(self, node: PendingNode, timeout_s: float) -> dict[str, Any]:
        assert all(self.lives[name] == 2 for name in self.acted), "one at a time"
        self.acted.append(node.name)
        self.lives[node.name] = 2
        return {"result": "accepted", "reason": None}

    def run(self) -> list[dict[str, Any]]:
        turns = RollingOp[PendingNode]("update", page=self.page, act=self.act, timeout_s=0.4)
        return asyncio.run(turns.run([PendingNode(name, name) for name in "abc"]))


def test_all_nodes_take_their_turn_while_each_comes_back() -> None:
    nodes = FakeNodes()
    assert [result["well"] for result in nodes.run()] == [True, True, True]
    assert nodes.acted == ["a", "b", "c"]


def test_nodes_after_the_first_that_does_not_come_back_are_not_tried() -> None:
    nodes = FakeNodes("b")
    first, second, third = nodes.run()
    assert first["well"] and not second["well"] and nodes.acted == ["a", "b"]
    assert second["wait"]["reason"] == "b does not respond"
    assert (third["result"], third["reason"]) == ("refused", "not_tried")


def test_node_whose_agent_is_lost_midway_has_a_result_and_so_has_the_next() -> None:
    async def gone(*_: Any) -> Any:
        raise Unreachable("lost")

    turns = RollingOp[PendingNode]("update", page=gone, act=gone, timeout_s=1.0)
    first, second = asyncio.run(turns.run([PendingNode("1", "a"), PendingNode("2", "b")]))
    assert (first["result"], first["reason"]) == ("unreachable", "lost")
    assert (second["result"], second["reason"]) == ("refused", "not_tried")
