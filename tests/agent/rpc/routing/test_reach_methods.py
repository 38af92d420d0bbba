"""Tests how many checks one host makes."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.mesh.network import probe
from agent.node.methods import lazy_methods
from agent.rpc.routing import reach_methods
from agent.rpc.routing.reach_methods import CHECKS_MAX, ReachMethods


def methods_of_node() -> ReachMethods:
    fanout: Any = SimpleNamespace(live_members=list)
    context: Any = SimpleNamespace(
        id=1,
        name="a",
        mesh="alpha",
        settings=SimpleNamespace(kind="gateway", max_role="admin"),
        journal=SimpleNamespace(append=lambda *_, **__: None),
        events=SimpleNamespace(emit=lambda *_, **__: None),
    )
    return ReachMethods(context, fanout, lambda login: "ops1")


async def ask(methods: ReachMethods, method: str, kind: str, role: str | None, endpoint: str) -> Any:
    link: Any = SimpleNamespace(login=SimpleNamespace(kind=kind, role=role))
    handlers: Any = SimpleNamespace(reach_methods=methods)
    answer: Any = lazy_methods(handlers)[method](link, {"endpoint": endpoint})  # type: ignore[operator]
    return await (anext(answer) if method == "reach" else answer)


def test_more_checks_than_allowed_are_refused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> list[Any]:
        methods, go = methods_of_node(), asyncio.Event()

        async def check(endpoint: Any, limit_s: float) -> Any:
            await go.wait()
            return probe.ProbeResult(result="open")

        monkeypatch.setattr(probe, "probe", check)
        asked = [
            asyncio.create_task(ask(methods, "own_reach", "member", None, "db:1"))
            for _ in range(CHECKS_MAX + 1)
        ]
        refused = await asked[-1]
        go.set()
        return [
            refused,
            *await asyncio.gather(*asked[:-1]),
            await ask(methods, "own_reach", "member", None, "db:1"),
        ]

    refused, *rows = asyncio.run(run())
    assert (refused["result"], refused["code"]) == (None, "busy")
    assert [row["result"] for row in rows] == ["open"] * (reach_methods.CHECKS_MAX + 1)
