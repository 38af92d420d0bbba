"""Runs an operation on one node at a time, waiting for each node to become healthy before the next."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from agent.protocol.api.operations import WaitResult
from discovery.errors import QuarterdeckError, Unreachable
from tui.model.ops.rolling_state import (
    NOT_TRIED,
    NodeHealthBefore,
    health_before,
    health_problem,
    not_tried_text,
)
from tui.ops.op_result import SUCCESS_RESULTS, OpResult, blank_result, outcome_of
lazy from agent.protocol.api.node_page import NodePage

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.25


class TargetNode(Protocol):
    """Any object that identifies a node by id and name."""

    @property
    def id(self) -> str: ...
    @property
    def name(self) -> str: ...


@dataclass(frozen=True)
class PendingNode:
    """A node that is queued in a rolling operation."""

    id: str
    name: str


@dataclass(frozen=True)
class RollingOp[T: TargetNode]:
    """Runs one operation on a sequence of nodes, and stops at the first failure."""

    verb: str
    page: Callable[[T], Awaitable[NodePage]]
    """Fetches a node's details for the health check."""
    act: Callable[[T, float], Awaitable[OpResult]]
    """Sends the operation to a node, with a timeout in seconds."""
    timeout_s: float
    on_end: Callable[[T, OpResult], None] = lambda target, result: None
    on_stage: Callable[[T, str], None] = lambda target, stage: None

    async def run(self, targets: Sequence[T]) -> list[OpResult]:
        """Runs the operation on the targets in order, and returns one result per target.

        A result's `well` is True if the node and its daemons were running again in time. After a failure, the remaining
        nodes are reported as refused with the code `not_tried`.
        """
        results: list[OpResult] = []
        failed_name = ""
        for target in targets:
            if failed_name:
                logger.debug("skipping %s, because %s failed", target.name, failed_name)
                result = blank_result(self.verb, target.name, "refused", NOT_TRIED)
                result |= {"code": NOT_TRIED, "note": not_tried_text(failed_name)}
            else:
                result = await self._run_on_node(target)
                failed_name = "" if result["well"] else target.name
            results.append(result)
            self.on_end(target, result)
        return results

    async def _run_on_node(self, target: T) -> OpResult:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        deadline = started_at + self.timeout_s
        baseline = await self._read_baseline(target)
        try:
            result = await self.act(target, max(0.1, deadline - loop.time()))
        except Unreachable as error:
            result = {**blank_result(self.verb, target.name), **outcome_of(error, sent=True)}
        if result.get("result") not in SUCCESS_RESULTS:
            return {**result, "well": False}
        self.on_stage(target, "accepted; coming back")
        problem = await self._wait_until_healthy(target, baseline, deadline)

        took_ms = round((loop.time() - started_at) * 1000)
        wait: WaitResult = {"state": "alive", "reached": problem is None, "ms": took_ms}
        if problem is not None:
            wait["reason"] = f"{target.name} {problem}"
        return {**result, "well": problem is None, "wait": wait}

    async def _read_baseline(self, target: T) -> NodeHealthBefore:
        """Returns the node's health before the operation, or an empty baseline if the node doesn't respond."""
        try:
            async with asyncio.timeout(max(0.1, self.timeout_s)):
                return health_before(target.name, await self.page(target))
        except (QuarterdeckError, TimeoutError) as error:  # The operation will report the cause.
            logger.debug("no health baseline for %s: %s", target.name, type(error).__name__)
            return NodeHealthBefore(target.name)

    async def _wait_until_healthy(self, target: T, baseline: NodeHealthBefore, deadline: float) -> str | None:
        """Polls the node. Returns None once it is healthy, or its remaining problem at the deadline."""
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        while True:
            try:
                async with asyncio.timeout(max(0.1, deadline - loop.time())):
                    page = await self.page(target)
                problem = health_problem(self.verb, baseline, page, (loop.time() - sent_at) * 1000)
            except QuarterdeckError, TimeoutError:
                problem = "does not respond"
            if problem is None or loop.time() >= deadline:
                return problem
            self.on_stage(target, f"accepted; {problem}")
            await asyncio.sleep(POLL_INTERVAL_S)
