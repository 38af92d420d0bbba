"""Tests that a spec is put on trial only where every host can go back by itself, and confirmed only by all of them."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.programs.build_support import BuildSupport
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from tests.agent.mesh.federation.fanouts import FanoutOver

ID = "k3f9a2xy"


def support(**answers: Any) -> tuple[BuildSupport, dict[str, str]]:
    """Returns the support of a node whose peers give these answers, and the names of the peers by id."""
    members = {
        at: SimpleNamespace(
            id=at,
            present=True,
            record=SimpleNamespace(
                id=at,
                name=name,
                kind="compute",
                workstation=False,
                is_host=True,
                level=2 if isinstance(answers[name], Refused) else 4,
                back_within_s=None,
                fresh=None,
            ),
        )
        for at, name in enumerate(answers, 1)
    }

    async def call(member: Any, method: str, request: Any) -> Any:
        answer = answers[member.record.name]
        if isinstance(answer, Exception):
            raise answer
        return {"rows": answer}

    swim: Any = SimpleNamespace(members=members, local=None)
    inventory: Any = None
    return BuildSupport(swim, FanoutOver(list(members.values()), call), inventory), {
        id_text(at): member.record.name for at, member in members.items()
    }


def code_of(work: Any) -> str | None:
    try:
        work() if callable(work) else asyncio.run(work)
    except Refused as error:
        assert "web-2" in error.sentence and "web-1" not in error.sentence
        return error.code
    return None


@pytest.mark.parametrize(
    ("answer", "before", "after"),
    [
        ([{"id": ID}], None, None),
        ([], None, "too_late"),
        (Unreachable("no answer"), None, "no_answer"),
        (Refused("unknown_method", "no such method"), "old_build", None),
    ],
)
def test_answer_of_a_host_decides(answer: Any, before: str | None, after: str | None) -> None:
    found, hosts = support(**{"web-1": [{"id": ID}], "web-2": answer})
    assert found.hosts() == hosts
    assert code_of(found.require_rollback_support) == before
    assert code_of(found.require_trial_active(ID, hosts)) == after


def test_host_that_is_gone_does_not_answer() -> None:
    found, hosts = support(**{"web-1": [{"id": ID}]})
    assert code_of(found.require_trial_active(ID, {**hosts, "f" * 16: "web-2"})) == "no_answer"
