"""Tests whether replicated data survives the removal of nodes."""

from typing import Any

import pytest

from agent.protocol.lists.nodes import ListedNode
from tests.tui.deploy.test_deploy import chain_row, node
from tui.deploy.mesh.replica_handover import chains_lost, replica_targets, replicas_moved


@pytest.mark.parametrize(
    ("fields", "accepts"),
    [
        ({}, True),
        ({"state": "degraded"}, True),
        ({"max_role": "admin"}, True),
        ({"id": "leaving"}, False),
        *(({"state": state}, False) for state in ("suspect", "draining", "leaving", "dead")),
        ({"kind": "console"}, False),
        ({"cordoned": True}, False),
        ({"max_role": "operate"}, False),
        ({"max_role": "observe"}, False),
        ({"maintenance": "drained"}, False),
    ],
)
def test_only_active_unrestricted_hosts_accept_replicas(fields: dict[str, Any], accepts: bool) -> None:
    assert replica_targets([ListedNode.decode(node("web-1", **fields))], {"leaving"}) == (
        {"web-1"} if accepts else set()
    )


def test_chain_without_holders_is_not_lost_by_the_removal() -> None:
    chains = [chain_row("gone"), chain_row("held", "web-1")]
    assert chains_lost(iter([ListedNode.decode(node("web-1"))]), chains, {"1" * 16}) == ["held"]


def test_chain_without_holders_may_be_on_a_host_whose_agent_is_stopped() -> None:
    rows = [ListedNode.decode(node("web-1", state="dead")), ListedNode.decode(node("web-2"))]
    assert chains_lost(rows, [chain_row("gone"), chain_row("held", "web-2")], {"1" * 16}) == ["gone"]


@pytest.mark.parametrize(
    ("chain", "moved"),
    [
        (chain_row("admin", "web-1", kind="chain"), True),
        (chain_row("a", "web-1", desired=None), False),
        (chain_row("a", "web-1", "cordoned", desired=1), False),
        (chain_row("a", "web-1", "web-2", "web-3", desired=1), True),
    ],
)
def test_every_chain_of_a_user_needs_replicas_on_the_targets(chain: Any, moved: bool) -> None:
    safe = chain_row("safe", "web-1", "web-2", "web-3")
    assert replicas_moved("web-1", [safe, chain], {"web-2", "web-3"}) == moved
