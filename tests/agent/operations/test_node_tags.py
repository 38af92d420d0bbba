"""Tests of a node's check of tag changes. tests/fleet/test_node_tags.py has those with real agents."""

import asyncio
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.operations.node_tags import NodeTags
from agent.protocol.ops.message import Op
from agent.protocol.ops.op_args import Tags
from agent.spec.parser import read_spec
from discovery.errors import Refused
from tests.discovery.test_member import record

SPEC = read_spec('[[daemon]]\nname = "store"\ncommand = ["true"]\non = "tag.role=db,tag.zone=a"')


def test_concurrent_changes_cannot_match_a_selector_together(tmp_path) -> None:
    local = SimpleNamespace(record=record(tags={}))

    def update_self(now: float, tags: dict[str, str]) -> None:
        local.record = msgspec.structs.replace(local.record, tags=tags)

    journal = AsyncMock(get=Mock(return_value={}), counters=Counter())
    context: Any = Mock(settings=SimpleNamespace(tag={}), journal=journal, folder=Mock(path=tmp_path))
    pool: Any = Mock(swim=SimpleNamespace(local=local, update_self=update_self))
    tags = NodeTags(context, pool, lambda: SPEC, lambda: None)
    first, second = (Op(Mock(), "tag", Tags(add), "operate") for add in ({"role": "db"}, {"zone": "a"}))
    tags.check(first)
    tags.check(second)
    asyncio.run(tags.change(first))
    with pytest.raises(Refused, match="needs role admin"):
        asyncio.run(tags.change(second))
    assert local.record.tags == {"role": "db"}


def test_admins_change_is_stored_and_outlasts_a_restart_unless_the_configured_value_changes(tmp_path) -> None:
    def start(configured, stored):
        journal = SimpleNamespace(get=lambda *_: stored, set_durably=AsyncMock(), counters=Counter())
        swim = Mock(local=SimpleNamespace(record=record(tags=configured)))
        context = Mock(settings=SimpleNamespace(tag=configured), journal=journal, folder=Mock(path=tmp_path))
        return NodeTags(context, Mock(swim=swim), lambda: SPEC, on_change), journal, swim

    on_change = Mock()
    tags, journal, _ = start({"zone": "b", "old": "1"}, {})
    asyncio.run(tags.change(Op(Mock(), "tag", Tags({"role": "db", "zone": "a"}, ["old"]), "admin")))
    on_change.assert_called_once()
    _, stored = journal.set_durably.await_args.args
    for configured, expected in (("b", "a"), ("c", "c")):
        _, _, swim = start({"zone": configured, "old": "1"}, stored)
        assert swim.update_self.call_args.kwargs["tags"] == {"role": "db", "zone": expected}
