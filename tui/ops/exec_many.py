"""Runs `run`, `copy` and `confirm` operations on many nodes in parallel.

Each operation is signed for its target, and ends when this process exits.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import msgspec

from agent.mesh.network.link_silence import is_silent
from agent.protocol.api.commands import CONFIRM_CHANGE, COPY, RUN, RUN_RESUME, ExecItem, RunResumeRequest
from agent.protocol.api.operations import SignedRequest, WaitResult
from agent.protocol.ops.message import RETRY_CODES
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.rpc import StreamMethod
from tui.keys.signers import Fields, SignedOp, Signer, choose_signer, grant_hint, sign_op
from tui.ops.op_result import outcome_of
lazy from tui.client.client import Client
lazy from tui.ops.sender import Target

logger = logging.getLogger(__name__)

BUSY = "busy"
MAX_CONCURRENT_STARTS = 16
"""Maximum number of operations that start concurrently. Hundreds would overload the agent that forwards them."""
RESPONSE_TIMEOUT_S = 20.0
"""Timeout for a target's first response."""

IDLE_TIMEOUT_S = 30.0
"""Timeout between two messages from a target, which sends one at least every 5 s."""

RESUME_TIMEOUT_S = 60.0
"""Time allowed for reconnecting to a running command after its agent, or a forwarding agent, restarts."""
RESUME_EVERY_S = 0.5
PROBE_TIMEOUT_S = 5.0
GONE_CODE = "no_command"

type Reconnect = Callable[["Target"], Awaitable["Client"]]
"""Returns a client for a target, reconnecting through another agent if the connection has closed."""
METHODS = {"run": RUN, "copy": COPY, "compare": COPY, "confirm": CONFIRM_CHANGE}
"""The RPC method of each verb."""
UPDATING = "updating"
UPDATE_TIMEOUT_S = 30.0
"""Maximum time to wait for a target to finish updating its agent."""
UPDATE_POLL_S = 0.25
type OnItem = Callable[[ExecItem], Awaitable[None]]
"""Callback for a target's output. Reading from the target pauses until the callback returns."""


class ExecResult(ExecItem, total=False):
    """The outcome of a command on one target. `result` is done, timed_out, refused or unreachable."""

    op_id: str | None
    confirm_id: str | None
    wait: WaitResult


async def exec_on(
    verb: str,
    target: Target,
    signer: Signer,
    fields: Fields,
    on_item: OnItem,
    start_slots: asyncio.Semaphore,
    reconnect: Reconnect | None = None,
) -> ExecResult:
    """Runs one operation to completion, retrying while the target is updating. Failures are returned in the result.

    The semaphore `start_slots` limits how many operations start concurrently. With `reconnect`, the output stream is
    resumed after a lost connection.
    """
    started_at = time.monotonic()
    is_updating = target.state == UPDATING
    while True:
        outcome = await _exec_once(verb, target, signer, fields, on_item, start_slots, reconnect)
        is_updating = is_updating or outcome["code"] in RETRY_CODES
        nothing_sent = outcome["op_id"] is None or outcome["code"] in RETRY_CODES
        can_retry = is_updating and nothing_sent and outcome["result"] != "done"
        if not can_retry or time.monotonic() - started_at >= UPDATE_TIMEOUT_S:
            return outcome | {"took_ms": round((time.monotonic() - started_at) * 1000, 1)}
        logger.debug("retrying %s on %s, which is updating", verb, target.name)
        await asyncio.sleep(UPDATE_POLL_S)


async def _exec_once(
    verb: str,
    target: Target,
    signer: Signer,
    fields: Fields,
    on_item: OnItem,
    start_slots: asyncio.Semaphore,
    reconnect: Reconnect | None,
) -> ExecResult:
    """Signs and sends an operation once, streams its output to `on_item`, and returns the outcome."""
    outcome: ExecResult = {"result": "unreachable", "reason": None, "code": None, "op_id": None}
    try:
        _require_running(target)
        async with contextlib.AsyncExitStack() as stack:
            async with start_slots:
                signed = await _sign_with_retry(verb, target, signer, fields)
                outcome["op_id"] = signed.op_id
                request = SignedRequest(target=target.id, message=signed.message, signature=signed.signature)
                stream = _ExecStream(target, METHODS[verb], request)
                stack.push_async_callback(stream.close)
                await stream.begin()
            async for item in stream.items(signed.op_id, reconnect):
                if "result" in item:
                    outcome = {**outcome, **item}
                elif item:
                    await on_item(item)
        if outcome["result"] == "unreachable":
            outcome["reason"] = outcome["reason"] or "the host did not report the result"
    except TimeoutError:
        outcome["reason"] = f"no response within {RESPONSE_TIMEOUT_S:g} s"
    except QuarterdeckError as error:
        outcome = {**outcome, **outcome_of(error, sent=False)}
    _clarify_reason(outcome, target, signer)
    return outcome


def _require_running(target: Target) -> None:
    if not target.is_offline:
        return
    evidence = target.row.evidence if target.row else None
    detail = f" ({evidence.text})" if evidence and evidence.text else ""
    raise Unreachable(f"it is {target.state}{detail}")


def _clarify_reason(outcome: ExecResult, target: Target, signer: Signer) -> None:
    """Rewrites a failure's reason for the user: adds advice, and removes the redundant host name."""
    if outcome["code"] == "unknown_key":
        advice = grant_hint(signer)
        if advice:
            outcome["reason"] = f"{outcome['reason']}; {advice}"
    if outcome["reason"]:
        outcome["reason"] = str(outcome["reason"]).removeprefix(f"{target.name}: ")


class _ExecStream:
    """The output stream of one operation, which can be resumed on a new connection."""

    def __init__(
        self, target: Target, method: StreamMethod[SignedRequest, ExecItem], request: SignedRequest
    ) -> None:
        self._target = target
        self._token: str | None = None
        self._offset = 0
        self._open(target.client, method, request)

    def _open[Request](
        self, client: Client, method: StreamMethod[Request, ExecItem], request: Request
    ) -> None:
        self._link = client.link
        self._stream = client.link.stream(method, request)
        self._items = _with_idle_timeout(self._stream)

    async def begin(self) -> None:
        """Waits for the target's first message, which carries the token for resuming the stream."""
        first_item = await anext(self._items, None) or {}
        self._token = first_item.get("token") or self._token

    async def items(self, op_id: str, reconnect: Reconnect | None) -> AsyncIterator[ExecItem]:
        """Yields the target's messages up to and including the result. Raises Unreachable if the stream is lost for good."""
        while True:
            try:
                async for item in self._items:
                    self._offset = item.get("at", self._offset)
                    yield item
                    if "result" in item:
                        return
                loss_reason = "the host did not report the result"
            except Unreachable as error:
                loss_reason = str(error)
            if self._token is None or reconnect is None:
                raise Unreachable(f"{loss_reason}; the outcome is unknown")
            await self._resume(op_id, self._token, reconnect, loss_reason)

    async def _resume(self, op_id: str, token: str, reconnect: Reconnect, loss_reason: str) -> None:
        """Reopens the stream at the last offset. Raises Unreachable if the command is gone, or after `RESUME_TIMEOUT_S`."""
        request = RunResumeRequest(target=self._target.id, op_id=op_id, token=token, at=self._offset)
        deadline = time.monotonic() + RESUME_TIMEOUT_S
        while True:
            await self.close()
            # TCP would give up only after the target has stopped waiting for this client.
            if await is_silent(self._link, PROBE_TIMEOUT_S):
                self._link.abort()
            try:
                self._open(await reconnect(self._target), RUN_RESUME, request)
                return await self.begin()
            except Refused as error:
                if error.code == GONE_CODE:
                    raise Unreachable(f"{loss_reason}; the outcome of the command is unknown") from error
                logger.debug("resuming %s was refused: %s", op_id, error.code)
            except QuarterdeckError as error:
                logger.debug("resuming %s failed: %s", op_id, type(error).__name__)
            if time.monotonic() >= deadline:
                raise Unreachable(
                    f"no connection for {RESUME_TIMEOUT_S:g} s; the command may continue there, and its outcome is unknown"
                )
            await asyncio.sleep(RESUME_EVERY_S)

    async def close(self) -> None:
        await self._stream.aclose()


async def _sign_with_retry(verb: str, target: Target, signer: Signer, fields: Fields) -> SignedOp:
    """Signs an operation for the target. Retries once, because a busy host may miss the first challenge request."""

    async def sign() -> SignedOp:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S) as limit:
            chosen_signer = await choose_signer(signer, target.client, target.id, verb)
            return await sign_op(target.client, chosen_signer, verb, target.id, fields, limit=limit)

    with log_and_ignore(logger, "the first challenge request", Unreachable):
        return await sign()
    return await sign()


async def _with_idle_timeout(items: AsyncIterator[ExecItem]) -> AsyncIterator[ExecItem]:
    """Validates and yields a stream's items. Raises Unreachable if none arrives for `IDLE_TIMEOUT_S`."""
    while True:
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                item = msgspec.convert(await anext(items), ExecItem)
        except StopAsyncIteration:
            return
        except TimeoutError:
            raise Unreachable(f"no response for {IDLE_TIMEOUT_S:g} s") from None
        except msgspec.ValidationError as error:
            raise RemoteError(
                "the host sent an invalid response; is it running a different version?"
            ) from error
        yield item


async def exec_on_all(
    count: int,
    run_one: Callable[[int], Awaitable[ExecResult]],
    at_once: int,
    on_end: Callable[[int, ExecResult], None] = lambda index, outcome: None,
) -> list[ExecResult]:
    """Calls `run_one(index)` for `count` targets, at most `at_once` at a time, and returns the results in order.

    A target that is refused as `busy` is retried when another one finishes, because gateways relay a limited number of
    connections. Cancelling the caller cancels all calls.
    """
    slots = asyncio.Semaphore(at_once)
    running = 0
    ended = asyncio.Event()

    async def run_with_retry(index: int) -> ExecResult:
        nonlocal running
        while True:
            async with slots:
                running += 1
                outcome = await run_one(index)
                running -= 1
            if outcome["code"] != BUSY or not running:
                ended.set()
                on_end(index, outcome)
                return outcome
            logger.debug("target %d was refused as busy; waiting for another to finish", index)
            ended.clear()
            await ended.wait()

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run_with_retry(index)) for index in range(count)]
    return [task.result() for task in tasks]
