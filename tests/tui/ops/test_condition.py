"""Tests that a change with a condition is only sent where it can be undone."""

from __future__ import annotations

import pytest

from agent.core.ops.exec_args import CONFIRMING, Confirm
from discovery.errors import Refused
from tui.ops.condition import new_condition, with_condition


def test_condition_goes_to_nodes_that_know_it_alone() -> None:
    condition = new_condition(60_000)
    assert condition["id"] != new_condition(60_000)["id"]
    fields = with_condition(lambda features: {"features": list(features)}, condition)
    assert callable(fields)
    assert fields([CONFIRMING]) == {"features": [CONFIRMING], "confirm": condition}
    assert Confirm(**condition).within_ms == 60_000
    with pytest.raises(Refused) as refused:
        fields(["copy_keep"])
    assert refused.value.code == "old_build"
    assert with_condition({"argv": ["true"]}, None) == {"argv": ["true"]}
