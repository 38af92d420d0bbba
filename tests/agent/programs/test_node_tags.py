"""Tests of a node's check of tag changes. tests/fleet/test_node_tags.py has those with real agents."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.core.ops.message import Op, Tags
from agent.programs.node_tags import NodeTags
from agent.spec.parser import read_spec
from discovery.errors import Refused
from tests.discovery.test_member import record

SPEC = read_spec('[[daemon]]\nname = "store"\ncommand = ["true"]\non = "tag.role=db,tag.zone=a"')


def test_concurrent_changes_cannot_match_a_selector_together() -> None:
    local = SimpleNamespace(record=record(tags={}))

    def update_self(now: float, tags: dict[str, str]) -> None:
        local.record = msgspec.structs.replace(local.record, tags=tags)

    context: Any = Mock(settings=SimpleNamespace(tag={}), journal=AsyncMock(get=Mock(return_value={})))
    pool: Any = Mock(swim=SimpleNamespace(local=local, update_self=update_self))
    tags = NodeTags(context, pool, lambda: SPEC, lambda: None)
    first, second = (Op(Mock(), "tag", Tags(add), "operate") for add in ({"role": "db"}, {"zone": "a"}))
    tags.check(first)
    tags.check(second)
    asyncio.run(tags.change(first))
    with pytest.raises(Refused, match="needs role admin"):
        asyncio.run(tags.change(second))
    assert local.record.tags == {"role": "db"}
