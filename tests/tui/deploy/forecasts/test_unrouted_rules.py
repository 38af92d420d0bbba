"""Tests that an upgrade names the stored rules that start to notify."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from discovery.errors import Unreachable
from tui.deploy.forecasts.unrouted_rules import name_unrouted_rules

RULES = {
    "hot": "",
    "busy": "",
    "shown": "to = []",
    "paged": 'run = ["page"]',
    "off": "enabled = false",
    "routed": "",
}
SPEC = (
    "".join(f'[[alert]]\nname = "{name}"\nwhen = "fleet cpu>90"\n{keys}\n' for name, keys in RULES.items())
    + '[[alert]]\nname = "host down"\nfor = 0\n[[route]]\nto = ["phone"]\nalerts = ["routed"]\n'
)


def name_rules(number, error=None):
    response = {"wall_ms": 0, "op_id": "1", "at_ms": 0, "by": "ann", "content": SPEC.encode()}
    response |= {"without_secrets": [], "has_old_selectors": False}
    client = SimpleNamespace(mesh="lab", id="1", call=AsyncMock(return_value=response, side_effect=error))
    membership = SimpleNamespace(
        mesh="lab", client=AsyncMock(return_value=client), rows=AsyncMock(return_value=[])
    )
    return asyncio.run(name_unrouted_rules(membership, [number]))


@pytest.mark.parametrize(("number", "are_named"), [("0.7.0", True), ("0.8.0", False)])
def test_rules_without_a_receiver_are_named_only_in_an_upgrade_that_changes_them(capsys, number, are_named):
    assert name_rules(number)
    assert (": hot, busy; to keep a rule quiet, add `to = []`" in capsys.readouterr().err) == are_named


def test_rules_are_named_later_if_no_agent_responds():
    assert not name_rules("0.7.0", Unreachable("no response"))
