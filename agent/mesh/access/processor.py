"""Processes the ops that operators send to this node: authorise, record, apply once, respond.

`agent.mesh.access.authorization` has the checks.

An accepted op is on disk before it is applied, in a task of its own. So a caller that disconnects doesn't
interrupt it, and a second copy waits for the result of the first. The login that delivered an op doesn't
matter, except for the option `from`, which is checked against its address.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from agent.chain import Gated, OpEntry
from agent.context.node_context import NodeContext
from agent.core.api.operations import Challenge, OpAnswer
from agent.core.ops.exec_args import CopyArgs, RunArgs
from agent.core.ops.message import (
    VERBS,
    Op,
    decode_op,
    peek_op,
)
from agent.core.ops.operators_file import Operator
from agent.core.rights import ADMIN
from agent.mesh.access.authorization import (
    Authority,
    AuthorizationContext,
    AuthorizedOp,
    Signer,
    authorize,
    check_again,
    check_signature,
    verify_sshsig,
)
from agent.mesh.access.nonces import Nonces, RefusalLimit
from agent.process.event_log import wall_ms
from agent.process.system.boottime import boottime_s
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.sshkey import blob_of

logger = logging.getLogger(__name__)

T = TypeVar("T")

UNVERIFIED_SIGNER_CODES = frozenset(
    {"unknown_key", "bad_signature", "wrong_namespace", "malformed_signature"}
)

DONE = "done"
REFUSED = "refused"
UNKNOWN = "unknown"


class Carrier(Protocol):
    """The login that delivered the op."""

    @property
    def kind(self) -> str: ...
    @property
    def fingerprint(self) -> str: ...


class ApplyResult(NamedTuple):
    """Result of an applied op: one of the four results, the name of the node's new state, and a message if
    needed.

    `after_answer`, if given, is called after the result is stored and the caller has the answer or has
    disconnected.
    """

    result: str
    state: str
    reason: str | None = None
    after_answer: Callable[[], None] | None = None


class Applier(Protocol):
    """Applies ops to the node."""

    @property
    def state(self) -> State: ...

    def check(self, op: Op) -> None:
        """Refused if the op can't be applied now. It is called again when the op is applied."""

    async def look(self, op: Op, content: bytes | None) -> None:
        """Refused as by `check`, after a slower look at the host, and at the data that the op names by its hash."""

    async def apply(self, op: Op, by: str) -> ApplyResult | tuple[str, str, str | None]:
        """Applies the op for the operator `by`. Refused `bad_state`, `unsupported`, …."""


class Ledger(Protocol):
    """The mesh's admin chain: `agent.programs.node_chains.NodeChains`."""

    async def commit(
        self, op: Op, message: bytes, signature: str, by: str, content: bytes | None = None
    ) -> Any:
        """Commits an op; `recorded` of the result says where it is stored. Refused if the chain does not accept
        the op."""

    async def result(self, op_id: str, verb: str, result: str, reason: str | None, *, last: bool) -> None:
        """Commits the result of an op."""


def command_of(message: bytes) -> str | None:
    """Returns the program or file path in a refused `run` or `copy`, or None."""
    try:
        args = decode_op(message).args
    except Refused:
        return None
    return str(args) if isinstance(args, RunArgs | CopyArgs) else None


_Outcome = tuple[OpAnswer, Callable[[], None] | None]
"""An answer, and the function to call after it was sent."""


def _run_after_answer(task: asyncio.Task[_Outcome]) -> None:
    if not task.cancelled() and task.exception() is None and (then := task.result()[1]) is not None:
        then()


class OpProcessor:
    """Processes the ops of one node. Each op also becomes an event."""

    def __init__(
        self,
        context: NodeContext,
        authority: Authority,
        applier: Applier,
        ledger: Ledger | None = None,
        *,
        verify_signature: Callable[[bytes, str, str], Signer] = verify_sshsig,
        wall_ms: Callable[[], int] = wall_ms,
        monotonic: Callable[[], float] = boottime_s,
        max_role: str = ADMIN,
        check: Callable[[Op], None] = lambda op: None,
    ) -> None:
        """`check` may refuse any op that is authorised."""
        self.counters: Counter[str] = Counter()
        """Number of ops by result (`done`, …) and by refusal code (`refused.role`, …), and
        `refused.unrecorded`."""
        self._target = id_text(context.id)
        self._mesh = context.mesh
        self._max_role = max_role
        self._journal = context.journal
        self._emit = context.events.emit
        self._authority = authority
        self._applier = applier
        self._ledger = ledger
        self._check = check
        self._verify = verify_signature
        self._wall_ms = wall_ms
        self._nonces = Nonces(monotonic, os.urandom)
        self._limit = RefusalLimit(monotonic)
        self._applying: dict[str, tuple[bytes, asyncio.Task[_Outcome]]] = {}
        self._accepting: dict[str, AuthorizedOp] = {}
        """The ops that wait for the disk, by id. No other op may use their ids or nonces meanwhile."""

    @property
    def applier(self) -> Applier:
        """Applies ops that were authorised elsewhere, such as orders."""
        return self._applier

    def challenge(self, carrier: Carrier | None = None) -> Challenge:
        """Returns a nonce for one op, and this node's wall clock, which the op has to use for its times."""
        return {
            "nonce": self._nonces.issue(carrier.fingerprint if carrier else ""),
            "wall_ms": self._wall_ms(),
        }

    def spend_nonce(self, nonce: str) -> bool:
        """Returns True if this node issued the nonce and it was unused. The nonce is then used."""
        known = self._is_nonce_unused(nonce)
        self._nonces.spend(nonce)
        return known

    async def submit(
        self,
        message: bytes,
        signature: str | bytes,
        carrier: Carrier | None = None,
        peer_addr: str | None = None,
        content: bytes | None = None,
    ) -> OpAnswer:
        """Returns the answer to a signed op: `{op_id, target, op, result, state, reason, code, recorded}`.
        Never raises.

        `reason` and `code` are None if there is nothing to report. `peer_addr` is the address that delivered
        the op. `content` is the data that the op names by its hash. `recorded` is `replicated` if another node
        has the op too, else `local`.
        """
        signer: Signer | None = None
        try:
            signer = check_signature(message, signature, self._verify)
            authorized = self._authorize(message, signer, peer_addr)
            if authorized.recorded is not None:
                return await self._repeated_answer(authorized, authorized.recorded)
            return await self._start_apply(authorized, message, signature, carrier, content)
        except Refused as error:
            return self._refused_answer(error, message, signer, carrier)

    async def begin_attended(
        self, message: bytes, signature: str, carrier: Carrier, peer_addr: str
    ) -> AuthorizedOp:
        """Authorises and records an op that runs while its caller waits; `finish_attended` records the result.
        A refusal is recorded and raised. A repeated op is refused too, because no caller waits for the first
        one any more."""
        signer: Signer | None = None
        try:
            signer = check_signature(message, signature, self._verify)
            authorized = self._authorize(message, signer, peer_addr)
            if authorized.recorded:
                raise Refused(
                    "repeated", f"command {authorized.op.op_id} was received before and runs only once"
                )
            accepting = self._start_accept(authorized, message, signature, carrier)
            try:
                await asyncio.shield(accepting)
            except asyncio.CancelledError:
                accepting.add_done_callback(partial(self._finish_abandoned, authorized, carrier))
                raise
            return authorized
        except Refused as error:
            self._refused_answer(error, message, signer, carrier)
            raise

    def _finish_abandoned(
        self, authorized: AuthorizedOp, carrier: Carrier, accepting: asyncio.Task[None]
    ) -> None:
        """Records the result of an attended op whose caller left while the disk stored it."""
        if not accepting.cancelled() and accepting.exception() is None:
            self.finish_attended(
                authorized, carrier, REFUSED, "not started: the client disconnected", "interrupted"
            )

    def finish_attended(
        self,
        authorized: AuthorizedOp,
        carrier: Carrier,
        result: str,
        reason: str | None,
        code: str | None = None,
    ) -> None:
        """Records and emits the result of an op that was begun with `begin_attended`."""
        op = authorized.op
        operator = authorized.operator
        op_result = self._result(op.op_id, op.verb, result, reason, code)
        self._journal.finish_op(op.op_id, {**op_result}, at_ms=self._wall_ms())
        self._emit_result(op_result, operator.comment, carrier, operator.fingerprint)

    def finish_command(
        self,
        op_id: str,
        result: str,
        reason: str,
        code: str | None,
        status: int | None,
        *,
        by: str,
        fingerprint: str,
    ) -> None:
        """Records and emits the end of a `run`, which may have begun under an earlier agent."""
        op_result = self._result(op_id, "run", result, reason, code)
        self._journal.finish_op(op_id, {**op_result, "status": status}, at_ms=self._wall_ms())
        self._emit_result(op_result, by, None, fingerprint, status=status)

    def _authorize(self, message: bytes, signer: Signer, peer_addr: str | None) -> AuthorizedOp:
        state = self._applier.state
        known = self._is_nonce_unused
        context = AuthorizationContext(
            self._mesh, self._target, self._authority, self._find_op, known, state, self._max_role
        )
        authorized = authorize(message, signer, peer_addr=peer_addr, now_ms=self._wall_ms(), context=context)
        if authorized.recorded is None:
            self._check(authorized.op)
        return authorized

    def _is_nonce_unused(self, nonce: str) -> bool:
        is_claimed = any(each.op.message.nonce == nonce for each in self._accepting.values())
        return not is_claimed and self._nonces.is_valid(nonce)

    def _find_op(self, op_id: str) -> OpEntry | None:
        applying = self._applying.get(op_id)
        if applying is not None:
            return OpEntry(op_id, applying[0], "", "", "", 0, None, None)
        if (accepting := self._accepting.get(op_id)) is not None:
            return OpEntry(op_id, accepting.content, "", "", "", 0, None, None)
        return self._journal.find_op(op_id)

    async def _repeated_answer(self, authorized: AuthorizedOp, entry: OpEntry) -> OpAnswer:
        self.counters["repeated"] += 1
        applying = self._applying.get(entry.op_id)
        if applying is not None:
            return (await asyncio.shield(applying[1]))[0]
        if entry.result is not None:
            return cast(OpAnswer, entry.result)
        reason = (
            "the node accepted the command, but stopped before the result was known; check the node's state"
        )
        return self._result(authorized.op.op_id, authorized.op.verb, UNKNOWN, reason, "interrupted")

    async def _start_apply(
        self,
        authorized: AuthorizedOp,
        message: bytes,
        signature: str | bytes,
        carrier: Carrier | None,
        content: bytes | None,
    ) -> OpAnswer:
        op = authorized.op
        operator = authorized.operator
        accepting = self._start_accept(authorized, message, signature, carrier)
        armored = signature.decode("ascii") if isinstance(signature, bytes) else signature

        async def apply_once_accepted() -> _Outcome:
            await accepting
            return await self._apply(op, operator, carrier, message, armored, content)

        task = asyncio.get_running_loop().create_task(apply_once_accepted(), name=f"command {op.verb}")
        self._applying[op.op_id] = (authorized.content, task)
        task.add_done_callback(lambda _: self._applying.pop(op.op_id, None))
        try:
            return (await asyncio.shield(task))[0]
        finally:
            task.add_done_callback(_run_after_answer)

    def _start_accept(
        self, authorized: AuthorizedOp, message: bytes, signature: str | bytes, carrier: Carrier | None
    ) -> asyncio.Task[None]:
        """Returns the task that records a new op on disk and spends its nonce. The task raises Refused `journal_full`, and
        as `check_again` does."""
        op_id = authorized.op.op_id
        self._accepting[op_id] = authorized
        task = asyncio.get_running_loop().create_task(
            self._accept_op(authorized, message, signature, carrier)
        )
        task.add_done_callback(lambda _: self._accepting.pop(op_id))
        return task

    async def _accept_op(
        self, authorized: AuthorizedOp, message: bytes, signature: str | bytes, carrier: Carrier | None
    ) -> None:
        op = authorized.op
        operator = authorized.operator
        body = {
            "fingerprint": operator.fingerprint,
            "role": operator.role,
            "carrier": carrier.kind if carrier else None,
            "message": message,
            "signature": signature,
        }
        if isinstance(op.args, RunArgs | CopyArgs):
            body["command"] = str(op.args)
        entry = await self._journal.accept_op(
            op.op_id,
            authorized.content,
            verb=op.verb,
            target=self._target,
            operator=operator.comment,
            at_ms=self._wall_ms(),
            body=body,
            relieving=VERBS[op.verb].relieves_disk,
        )
        if entry is not None:
            raise Refused("repeated", f"command {op.op_id} was received before and runs only once")
        self._nonces.spend(op.message.nonce)
        try:
            check_again(authorized, self._authority, self._wall_ms())
        except Refused as error:
            # A stuck disk can hold an op for hours. By then nobody expects it to take effect.
            logger.debug("operation %s %s is no longer valid after its write", op.verb, op.op_id)
            result = self._result(op.op_id, op.verb, REFUSED, error.sentence, error.code)
            self._journal.finish_op(op.op_id, {**result}, at_ms=self._wall_ms())
            raise

    async def _apply(
        self,
        op: Op,
        operator: Operator,
        carrier: Carrier | None,
        message: bytes,
        signature: str,
        content: bytes | None,
    ) -> _Outcome:
        code: str | None = None
        recorded: str | None = None
        try:
            if op.verb == "kill" and self._applier.state is State.LEAVING:
                applied = ApplyResult(DONE, State.LEAVING.word, "the node was already leaving")
            else:
                self._applier.check(op)
                await self._applier.look(op, content)
                if self._ledger is not None:
                    commit = partial(self._ledger.commit, op, message, signature, operator.comment, content)
                    recorded = (await self._with_reserve(op, commit)).recorded
                applied = ApplyResult(*await self._applier.apply(op, operator.comment))
        except Refused as error:
            applied, code = ApplyResult(REFUSED, self._applier.state.word, error.sentence), error.code
        except asyncio.CancelledError:
            applied = ApplyResult(
                UNKNOWN, self._applier.state.word, "the node stopped while running this command"
            )
            code = "interrupted"
        except Exception as error:
            log_error(logger, f"operation {op.verb}", error)
            applied = ApplyResult(REFUSED, self._applier.state.word, _failure_reason(error))
            code = "failed"
        logger.debug("operation %s %s: %s", op.verb, op.op_id, code or applied.result)
        result = self._result(op.op_id, op.verb, applied.result, applied.reason or None, code, applied.state)
        result["recorded"] = recorded
        ends_process = VERBS[op.verb].ends_process
        self._journal.finish_op(op.op_id, {**result}, at_ms=self._wall_ms(), durable=ends_process)
        try:
            await self._journal.commit()  # also of the facts that the op has changed
        except Refused as error:
            if ends_process:
                self.counters["result_not_durable"] += 1
                result["reason"] = "; ".join(filter(None, (result["reason"], error.sentence)))
        if self._ledger is not None and recorded is not None:
            await self._ledger.result(op.op_id, op.verb, applied.result, result["reason"], last=ends_process)
        explained = "; ".join(filter(None, (op.reason, result["reason"]))) or None
        self._emit_result({**result, "reason": explained}, operator.comment, carrier, operator.fingerprint)
        return result, applied.after_answer

    async def _with_reserve(self, op: Op, write: Callable[[], Awaitable[T]]) -> T:
        """Writes. If the disk is full and the op relieves it, writes again with a piece of the reserve."""
        try:
            return await write()
        except Refused as error:
            relieving = error.code == "journal_full" and VERBS[op.verb].relieves_disk
            if not relieving or not await self._journal.release_reserve():
                raise
        return await write()

    def record_refused_op(
        self,
        error: Refused,
        message: bytes,
        signature: str,
        verb: str | None = None,
        target: str | None = None,
    ) -> None:
        """Records and emits the refusal of an op by another part of the node, or of one that could not be sent
        on to its target."""
        try:
            signer = check_signature(message, signature, self._verify)
        except Refused:
            signer = None
        self._refused_answer(error, message, signer, None, verb, target)

    def _refused_answer(
        self,
        error: Refused,
        message: object,
        signer: Signer | None,
        carrier: Carrier | None,
        verb: str | None = None,
        target: str | None = None,
    ) -> OpAnswer:
        op_id = None
        if signer is not None and isinstance(message, bytes):
            op_id, seen = peek_op(message)
            verb = verb or seen
        result = self._result(op_id, verb, REFUSED, error.sentence, error.code)
        result["target"] = target or self._target
        proven = signer is not None and error.code not in UNVERIFIED_SIGNER_CODES
        key = signer.fingerprint if signer else f"by {carrier.fingerprint if carrier else ''}"
        by = self._name(signer) if signer else None
        self._record_refusal(
            *(result, by, signer.fingerprint if signer else None, carrier, None if proven else key),
            command=command_of(message) if proven and isinstance(message, bytes) else None,
        )
        return result

    def record_refused_login(self, error: Refused, what: str, target: str, login: Carrier, by: str) -> None:
        """Records and emits that a login was refused `what`, which needs no signature, at the node `target`."""
        result = self._result(None, what, REFUSED, error.sentence, error.code) | {"target": target}
        limited = None if login.kind == "op" else f"by {login.fingerprint}"
        self._record_refusal(result, by, login.fingerprint, login, limited)

    def _record_refusal(
        self,
        result: OpAnswer,
        by: str | None,
        fingerprint: str | None,
        carrier: Carrier | None,
        limited: str | None,
        command: str | None = None,
    ) -> None:
        """Records a refusal. `limited` is the key whose refusals are limited, or None."""
        if limited is not None and not self._limit.allows(limited):
            self.counters["refused"] += 1
            self.counters[f"refused.{result['code']}"] += 1
            self.counters["refused.unrecorded"] += 1
            return
        body = {**result, "by": by, "fingerprint": fingerprint, "carrier": carrier.kind if carrier else None}
        if command is not None:
            body["command"] = command
        reason = Gated(str(result["reason"])[:4096])
        self._journal.append("control.refused", body, reason, at_ms=self._wall_ms())
        self._emit_result(result, by, carrier, fingerprint)

    def name_of(self, key_line: str) -> str | None:
        """Returns the operator's name for a key, or None if the key is not listed."""
        return self._authority.name_of(blob_of(key_line)) if key_line else None

    def _name(self, signer: Signer) -> str:
        return self._authority.name_of(signer.blob) or signer.fingerprint

    def _emit_result(
        self,
        result: OpAnswer,
        by: str | None,
        carrier: Carrier | None,
        fingerprint: str | None,
        **more: object,
    ) -> None:
        self.counters[str(result["result"])] += 1
        if result["code"]:
            self.counters[f"{result['result']}.{result['code']}"] += 1
        if result["result"] == DONE and VERBS[str(result["op"])].own_event:
            return
        try:
            self._emit(
                "control.received",
                op_id=result["op_id"],
                by=by,
                reason=result["reason"],
                source=result["code"],
                op=result["op"],
                result=result["result"],
                state=result["state"],
                code=result["code"],
                carrier=carrier.kind if carrier else None,
                fingerprint=fingerprint,
                **more,
            )
        except Exception as error:
            log_error(logger, "operation event", error)
            self.counters["emit_failed"] += 1

    def _result(
        self,
        op_id: str | None,
        verb: str | None,
        result: str,
        reason: str | None,
        code: str | None,
        state: str | None = None,
    ) -> OpAnswer:
        return {
            "op_id": op_id,
            "target": self._target,
            "op": verb,
            "result": result,
            "state": state or self._applier.state.word,
            "reason": reason,
            "code": code,
            "recorded": None,
        }


def _failure_reason(error: Exception) -> str:
    """Returns the one-line reason of an operation that raised `error`."""
    if isinstance(error, QuarterdeckError):
        text = str(error)
    elif isinstance(error, OSError):
        text = f"{type(error).__name__}: {error}"
    else:
        # The role `observe` reads results in the audit, so the message of a bug is left out.
        text = f"internal error ({type(error).__name__}); see `qd failures`"
    lines = text.splitlines() or ["it failed"]
    return lines[0][:300]
