"""Tests that a change with a condition is only sent where it can be undone."""

from __future__ import annotations

import pytest

from agent.core.ops.exec_args import Confirm
from discovery.errors import Refused
from tui.ops.condition import new_condition, with_condition


def test_condition_goes_to_nodes_that_know_it_alone() -> None:
    condition = new_condition(60_000)
    assert condition["id"] != new_condition(60_000)["id"]
    fields = with_condition(dict, condition)
    assert callable(fields)
    assert fields({"level": 3}) == {"level": 3, "confirm": condition}
    assert Confirm(**condition).within_ms == 60_000
    with pytest.raises(Refused) as refused:
        fields({})
    assert refused.value.code == "old_build"
    assert with_condition({"argv": ["true"]}, None) == {"argv": ["true"]}
