"""Tests that nodes are updated one at a time, and that a failed update ends the sequence."""

import json
from typing import Any

import pytest

from tests.fleet.harness import Fleet

pytestmark = pytest.mark.fleet


def run_update(fleet: Fleet, *words: str, status: int = 0) -> list[dict[str, Any]]:
    done = fleet.qd("update", *words, "--json", "--via", "a", "--timeout", "90s", timeout_s=240)
    assert done.returncode == status, (done.stdout, done.stderr)
    return list(json.loads(done.stdout))


def test_nodes_are_updated_one_after_the_other_and_none_after_the_first_that_fails(fleet: Fleet) -> None:
    a, b, c = (fleet.agent(name) for name in "abc")
    c.env["QD_UPDATE_COMMAND"] = "false"
    for agent in (a, b, c):
        agent.start()
    fleet.converged([a, b, c])
    answers = run_update(fleet, "a", "b")
    assert [answer["wait"]["reached"] for answer in answers] == [True, True]
    back, began = b.of("node.state_changed", to="alive")[-1], a.wait("node.state_changed", to="updating")
    assert back["at_ms"] <= began["at_ms"], "who answers goes last, once the other is back"

    fleet.converged([a, b, c])
    failed, left = run_update(fleet, "c", "a", status=1)
    assert (failed["result"], left["result"], left["reason"]) == ("refused", "refused", "not_tried")
    assert len(a.of("node.state_changed", to="updating")) == 1
