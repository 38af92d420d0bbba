"""Runs an op on several nodes one after the other. The next node follows when the last one is healthy again."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from agent.core.api.operations import Waited
from discovery.errors import QuarterdeckError, Unreachable
from tui.model.ops.rolling_state import (
    NOT_TRIED,
    NodeHealthBefore,
    health_before,
    health_problem,
    not_tried_text,
)
from tui.ops.op_result import TAKEN, OpResult, blank_result, outcome_of

if TYPE_CHECKING:
    from agent.core.api.node_page import NodePage

LOOK_EVERY_S = 0.25


class TargetNode(Protocol):
    """A target node."""

    @property
    def id(self) -> str: ...
    @property
    def name(self) -> str: ...


@dataclass(frozen=True)
class PendingNode:
    """A node that waits for its turn."""

    id: str
    name: str


T = TypeVar("T", bound=TargetNode)


class RollingOp(Generic[T]):
    """Rolls one op over nodes. `page(target)` fetches the page of a node; `act(target, timeout_s)` sends the op and
    returns its result."""

    def __init__(
        self,
        verb: str,
        *,
        page: Callable[[T], Awaitable[NodePage]],
        act: Callable[[T, float], Awaitable[OpResult]],
        timeout_s: float,
        on_end: Callable[[T, OpResult], None] = lambda target, result: None,
        on_stage: Callable[[T, str], None] = lambda target, stage: None,
    ) -> None:
        self._verb = verb
        self._page = page
        self._act = act
        self._timeout_s = timeout_s
        self._on_end = on_end
        self._on_stage = on_stage

    async def take(self, targets: Sequence[T]) -> list[OpResult]:
        """Runs the op on all targets in this order. `well` in a result says whether the node was alive and its daemons
        ran in time. If not, `reason` says why, and the remaining nodes are refused as `not_tried`."""
        results: list[OpResult] = []
        failed = ""
        for target in targets:
            if failed:
                result = blank_result(self._verb, target.name, "refused", NOT_TRIED)
                result |= {"code": NOT_TRIED, "note": not_tried_text(failed)}
            else:
                result = await self._one(target)
                failed = "" if result["well"] else target.name
            results.append(result)
            self._on_end(target, result)
        return results

    async def _one(self, target: T) -> OpResult:
        loop = asyncio.get_running_loop()
        began = loop.time()
        until = began + self._timeout_s
        before = await self._before(target, until)
        try:
            result = await self._act(target, max(0.1, until - loop.time()))
        except Unreachable as lost:
            result = {**blank_result(self._verb, target.name), **outcome_of(lost, sent=True)}
        if result.get("result") not in TAKEN:
            return {**result, "well": False}
        self._on_stage(target, "accepted; coming back")
        sent = loop.time()
        why: str | None = "does not respond"
        while True:
            try:
                async with asyncio.timeout(max(0.1, until - loop.time())):
                    page = await self._page(target)
                why = health_problem(self._verb, before, page, (loop.time() - sent) * 1000)
            except (QuarterdeckError, TimeoutError):
                why = "does not respond"
            if why is None or loop.time() >= until:
                break
            self._on_stage(target, f"accepted; {why}")
            await asyncio.sleep(LOOK_EVERY_S)
        took_ms = round((loop.time() - began) * 1000)
        wait: Waited = {"state": "alive", "reached": why is None, "ms": took_ms}
        if why is not None:
            wait["reason"] = f"{target.name} {why}"
        return {**result, "well": why is None, "wait": wait}

    async def _before(self, target: T, until: float) -> NodeHealthBefore:
        """Returns how healthy the node is before the op; nothing if it doesn't answer, as its op will say why."""
        try:
            async with asyncio.timeout(max(0.1, until - asyncio.get_running_loop().time())):
                return health_before(target.name, await self._page(target))
        except (QuarterdeckError, TimeoutError):
            return NodeHealthBefore(target.name)
