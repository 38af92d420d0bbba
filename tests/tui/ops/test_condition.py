"""Tests of the argument that makes hosts roll back an unconfirmed change."""

from agent.protocol.ops.exec_args import Confirm
from tui.ops.condition import new_condition, with_condition


def test_condition_has_a_new_id_and_is_added_to_the_arguments() -> None:
    condition = new_condition(60_000)
    assert condition["id"] != new_condition(60_000)["id"]
    assert Confirm(**condition).within_ms == 60_000
    assert with_condition({"argv": ["true"]}, condition) == {"argv": ["true"], "confirm": condition}
    assert with_condition({"argv": ["true"]}, None) == {"argv": ["true"]}
