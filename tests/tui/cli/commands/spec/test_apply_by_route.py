"""Tests of the end of `qd apply`: it waits until all nodes have the spec, and notices if another spec has replaced
it."""

import asyncio
from typing import Any, cast

import pytest

from discovery.errors import Refused, Unreachable
from tui.ops import apply_spec


class FakeNode:
    """A fake node that gives these answers, one per question. It repeats the last one."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)

    async def request_spec(self, timeout_s: float) -> dict[str, Any]:
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return dict(answer)


def wait_until_spread(*answers: Any) -> dict[str, Any]:
    return asyncio.run(apply_spec.wait_until_replicated(cast("Any", FakeNode(*answers)), "mine", 0.3))


def spec_status(op_id: str, reached: list[str], missed: list[str]) -> dict[str, Any]:
    return {"op_id": op_id, "by": "ops1", "nodes": {"reached": reached, "missed": missed}}


def test_spread_is_polled_until_all_nodes_have_the_spec_despite_errors() -> None:
    found = wait_until_spread(
        {}, spec_status("mine", ["a"], ["b"]), Unreachable("no"), spec_status("mine", ["a", "b"], [])
    )
    assert found == {"reached": ["a", "b"], "missed": []}


def test_spread_names_nodes_without_the_spec_at_timeout() -> None:
    assert wait_until_spread(spec_status("mine", ["a"], ["b"])) == {"reached": ["a"], "missed": ["b"]}


def test_spec_superseded_by_another_operator_is_reported() -> None:
    with pytest.raises(Refused) as why:
        wait_until_spread(spec_status("mine", ["a"], ["b"]), spec_status("theirs", ["a"], []))
    assert why.value.code == "superseded" and "ops1" in why.value.sentence
