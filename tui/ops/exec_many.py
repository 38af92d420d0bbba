"""Runs `run` and `copy` ops on many nodes at once. Each op is signed for its target and ends when this process
ends."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

import msgspec

from agent.core.api.commands import CONFIRM_CHANGE, COPY, RUN, RUN_RESUME, ExecItem, RunResumeRequest
from agent.core.api.operations import SignedRequest, Waited
from agent.core.ops.message import RETRY_CODES
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.levels import too_old
from discovery.rpc import Request, StreamMethod
from tui.keys.signers import OpFields, SignedOp, Signer, authorize_key, choose_signer, sign_op
from tui.ops.op_result import outcome_of

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.ops.sender import Target

BUSY = "busy"
BEGINNING = 16
"""Targets that are started at the same time. Hundreds at once would overload the agent that forwards them."""
ANSWER_S = 20.0
"""Time to wait for the first answer of a target."""

SILENT_S = 30.0
"""Time to wait between two messages of a target, which sends one at least every 5 s."""

RESUME_S = 60.0
"""Time to find a command again whose agent, or one on the way to it, was restarted."""
RESUME_EVERY_S = 0.5
GONE_CODE = "no_command"

Reach = Callable[["Target"], Awaitable["Client"]]
"""Returns a client for a target, over another agent once the first one is gone."""
METHODS = {"run": RUN, "copy": COPY, "confirm": CONFIRM_CHANGE}
"""The RPC method of each verb."""
UPDATING = "updating"
UPDATE_S, UPDATE_POLL_S = 30.0, 0.25
"""Time to wait for the end of an update, and between two attempts."""
OnItem = Callable[[ExecItem], Awaitable[None]]
"""Receives the output of a target. The target waits until this returns."""


class ExecResult(ExecItem, total=False):
    """The last item of a target, or why there is none. `result` is done, timed_out, refused or unreachable."""

    op_id: str | None
    confirm_id: str | None
    wait: Waited
    old_build: bool


async def exec_on(
    verb: str,
    target: Target,
    signer: Signer,
    fields: OpFields,
    on_item: OnItem,
    turns: asyncio.Semaphore,
    reach: Reach | None = None,
) -> ExecResult:
    """Runs one op to its end. Raises none of our errors. `turns` limits how many start at once. With `reach` a command
    that outlives its connection is found again. A target that is being updated is waited for."""
    began = time.monotonic()
    updating = target.state == UPDATING
    while True:
        outcome = await _exec_once(verb, target, signer, fields, on_item, turns, reach)
        updating = updating or outcome["code"] in RETRY_CODES
        nothing_sent = outcome["op_id"] is None or outcome["code"] in RETRY_CODES
        if (
            not (updating and nothing_sent)
            or outcome["result"] == "done"
            or time.monotonic() - began >= UPDATE_S
        ):
            return outcome | {"took_ms": round((time.monotonic() - began) * 1000, 1)}
        await asyncio.sleep(UPDATE_POLL_S)


async def _exec_once(
    verb: str,
    target: Target,
    signer: Signer,
    fields: OpFields,
    on_item: OnItem,
    turns: asyncio.Semaphore,
    reach: Reach | None,
) -> ExecResult:
    """Makes one attempt for `exec_on`."""
    outcome: ExecResult = {"result": "unreachable", "reason": None, "code": None, "op_id": None}
    try:
        if target.state in ("dead", "leaving"):
            evidence = target.row.evidence if target.row else None
            text = evidence.text if evidence else None
            raise Unreachable(f"it is {target.state}{f' ({text})' if text else ''}")
        async with contextlib.AsyncExitStack() as stack:
            async with turns:
                signed = await _signed(verb, target, signer, fields)
                outcome["op_id"] = signed.op_id
                request = SignedRequest(target=target.id, message=signed.message, signature=signed.signature)
                session = _Session(target, METHODS[verb], request)
                stack.push_async_callback(session.close)
                await session.begin()
            async for item in session.items(signed.op_id, reach):
                if "result" in item:
                    outcome = {**outcome, **item}
                elif item:
                    await on_item(item)
        if outcome["result"] == "unreachable":
            outcome["reason"] = outcome["reason"] or "the host did not report the result"
    except TimeoutError:
        outcome["reason"] = f"no response within {ANSWER_S:g} s"
    except QuarterdeckError as error:
        outcome = {**outcome, **outcome_of(error, sent=False)}
    if outcome["code"] == "unknown_method":
        outcome |= {"reason": too_old(target.client.name), "code": "old_build"}
    elif outcome["code"] == "unknown_key" and (fix := authorize_key(signer)):
        outcome["reason"] = f"{outcome['reason']}; {fix}"
    if outcome["reason"]:
        outcome["reason"] = str(outcome["reason"]).removeprefix(f"{target.name}: ")
    return outcome


class _Session:
    """The connection over which a target reports how its op goes, and the next one where that breaks."""

    def __init__(
        self, target: Target, method: StreamMethod[SignedRequest, ExecItem], request: SignedRequest
    ) -> None:
        self._target = target
        self._token: str | None = None
        self._at = 0
        self._open(target.client, method, request)

    def _open(self, client: Client, method: StreamMethod[Request, ExecItem], request: Request) -> None:
        self._stream = client.link.stream(method, request)
        self._items = _while_it_lives(self._stream)

    async def begin(self) -> None:
        begun = await anext(self._items, None) or {}
        self._token = begun.get("token") or self._token

    async def items(self, op_id: str, reach: Reach | None) -> AsyncIterator[ExecItem]:
        """Yields the items until the result."""
        while True:
            try:
                async for item in self._items:
                    self._at = item.get("at", self._at)
                    yield item
                    if "result" in item:
                        return
                lost = "the host did not report the result"
            except Unreachable as error:
                lost = str(error)
            if self._token is None or reach is None:
                raise Unreachable(f"{lost}; the outcome is unknown")
            await self._resume(op_id, self._token, reach, lost)

    async def _resume(self, op_id: str, token: str, reach: Reach, lost: str) -> None:
        """Reads on over a new connection. Unreachable if there is none within RESUME_S."""
        request = RunResumeRequest(target=self._target.id, op_id=op_id, token=token, at=self._at)
        until = time.monotonic() + RESUME_S
        while True:
            await self.close()
            try:
                self._open(await reach(self._target), RUN_RESUME, request)
                return await self.begin()
            except Refused as error:
                if error.code in (GONE_CODE, "unknown_method"):
                    raise Unreachable(f"{lost}; the outcome of the command is unknown") from error
            except QuarterdeckError:
                pass
            if time.monotonic() >= until:
                raise Unreachable(
                    f"no connection for {RESUME_S:g} s; the command may continue there, and its outcome is unknown"
                )
            await asyncio.sleep(RESUME_EVERY_S)

    async def close(self) -> None:
        await self._stream.aclose()


async def _signed(verb: str, target: Target, signer: Signer, fields: OpFields) -> SignedOp:
    """Signs the op for the target's clock. Asks a target twice, as a busy host may answer the second call only."""
    for last in (False, True):
        try:
            async with asyncio.timeout(ANSWER_S) as limit:
                whose = await choose_signer(signer, target.client, target.id, verb)
                return await sign_op(target.client, whose, verb, target.id, fields, limit=limit)
        except Unreachable:
            if last:
                raise
    raise AssertionError("it was asked twice")


async def _while_it_lives(items: AsyncIterator[ExecItem]) -> AsyncIterator[ExecItem]:
    """Yields the items while the target sends signs of life. Unreachable when they stop."""
    while True:
        try:
            async with asyncio.timeout(SILENT_S):
                item = msgspec.convert(await anext(items), ExecItem)
        except StopAsyncIteration:
            return
        except TimeoutError:
            raise Unreachable(f"no response for {SILENT_S:g} s") from None
        except msgspec.ValidationError as error:
            raise RemoteError(
                "the host sent an invalid response; is it running a different version?"
            ) from error
        yield item


async def exec_on_all(
    count: int,
    one: Callable[[int], Awaitable[ExecResult]],
    at_once: int,
    on_end: Callable[[int, ExecResult], None] = lambda at, outcome: None,
) -> list[ExecResult]:
    """Runs `one` for each number below `count`, at most `at_once` at a time, and returns the results. Cancels all with
    the caller. A target that was refused as `busy` is tried again after another one has ended: gateways relay a
    limited number of connections."""
    room = asyncio.Semaphore(at_once)
    under_way = 0
    ended = asyncio.Event()

    async def turn(at: int) -> ExecResult:
        nonlocal under_way
        while True:
            async with room:
                under_way += 1
                outcome = await one(at)
                under_way -= 1
            if outcome["code"] != BUSY or not under_way:
                ended.set()
                on_end(at, outcome)
                return outcome
            ended.clear()
            await ended.wait()

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(turn(at)) for at in range(count)]
    return [task.result() for task in tasks]
