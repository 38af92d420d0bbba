"""Authorizes, records and applies the signed ops that operators send to this node. Each op is applied at most once.

An accepted op is written to disk, and then applied in its own task. A caller that disconnects therefore doesn't
interrupt the op, and a retry waits for the result of the first attempt.

Only the signature grants rights; see `agent.mesh.access.authorization`. The login that delivered the op matters only
for the key option `from`, which is checked against the login's address.
"""

import asyncio
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import cast

from agent.chain import Gated, OpEntry
from agent.chain.admin.admin_record import affected
from agent.context.node_context import NodeContext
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
from agent.mesh.access.op_interfaces import Applier, ApplyResult, Carrier, Ledger
from agent.protocol.api.operations import Nonce, TargetOutcome
from agent.protocol.ops.exec_args import CopyArgs, RunArgs
from agent.protocol.ops.message import (
    VERBS,
    Op,
    decode_op,
    peek_op,
)
from agent.protocol.ops.op_args import Ack
from agent.protocol.ops.operators_file import Operator
from agent.protocol.rights import ADMIN
from agent.system.clocks.boottime import boottime_s
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.sshkey import blob_of

logger = logging.getLogger(__name__)


UNVERIFIED_SIGNER_CODES = frozenset(
    {"unknown_key", "bad_signature", "wrong_namespace", "malformed_signature"}
)
"""Refusal codes that anyone can cause without an operator's key. Their audit records are rate-limited."""

DONE = "done"
REFUSED = "refused"
UNKNOWN = "unknown"


def command_of(message: bytes) -> str | None:
    """Returns the command line of a `run` op or the path of a `copy` op. Returns None for any other message."""
    try:
        args = decode_op(message).args
    except Refused:
        return None
    return str(args) if isinstance(args, RunArgs | CopyArgs) else None


type _Outcome = tuple[TargetOutcome, Callable[[], None] | None]
"""The response to an op, and an optional callback to run after the response is sent."""


def _run_response_callback(task: asyncio.Task[_Outcome]) -> None:
    if task.cancelled() or task.exception() is not None:
        return
    _, callback = task.result()
    if callback is not None:
        callback()


class OpProcessor:
    """Authorizes, records and applies the signed ops for one node, and emits an event for each result."""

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
        on_accepted: Callable[[AuthorizedOp], None] = lambda authorized: None,
    ) -> None:
        """Creates the processor. `check` is called for each newly authorized op, and can raise Refused to reject it.

        `on_accepted` is called once the op is recorded, before it is applied.
        """
        self.counters: Counter[str] = Counter()
        """Number of ops by result (`done`) and by code (`refused.role`).

        `refused.unrecorded` counts rate-limited refusals.
        """
        self.name_for_id: Callable[[str], str] = str
        """Resolves the id of a node or an alert. Set once the alerts, which depend on this object, exist."""
        self._target = id_text(context.id)
        self._mesh = context.mesh
        self._max_role = max_role
        self._journal = context.journal
        self._emit = context.events.emit
        self._authority = authority
        self.applier = applier
        """Executes the ops. Other components use it for ops that they have already authorized."""
        self._ledger = ledger
        self._check = check
        self._on_accepted = on_accepted
        self._verify = verify_signature
        self._wall_ms = wall_ms
        self._nonces = Nonces(monotonic, os.urandom)
        self._refusal_limit = RefusalLimit(monotonic)
        self._applying: dict[str, tuple[bytes, asyncio.Task[_Outcome]]] = {}
        """(message digest, task) of each op in progress, by op id."""
        self._accepting: dict[str, AuthorizedOp] = {}
        """The ops that are being written to disk, by id. No other op may use their ids or nonces meanwhile."""

    def challenge(self, carrier: Carrier | None = None) -> Nonce:
        """Returns what a client needs to sign one op: a nonce, and this node's time, for the op's timestamps."""
        return {
            "nonce": self._nonces.issue(carrier.fingerprint if carrier else ""),
            "wall_ms": self._wall_ms(),
        }

    def spend_nonce(self, nonce: str) -> bool:
        """Marks a nonce as used. Returns True if this node issued the nonce and it was still valid."""
        was_unused = self._is_nonce_unused(nonce)
        self._nonces.spend(nonce)
        return was_unused

    async def submit(
        self,
        message: bytes,
        signature: str | bytes,
        carrier: Carrier | None = None,
        peer_addr: str | None = None,
        content: bytes | None = None,
    ) -> TargetOutcome:
        """Processes a signed op, and returns its result. A refusal is returned too, not raised.

        `peer_addr` is the address that delivered the op. `content` is attached data whose hash is part of the op.

        In the result, `reason` and `code` are None if there is nothing to report. `recorded` is `replicated` if another
        node has a copy of the op, or else `local`.
        """
        signer: Signer | None = None
        try:
            signer = check_signature(message, signature, self._verify)
            authorized = self._authorize(message, signer, peer_addr)
            if authorized.recorded is not None:
                return await self._respond_to_retry(authorized, authorized.recorded)
            return await self._accept_and_apply(authorized, message, signature, carrier, content)
        except Refused as error:
            return self._refuse(error, message, signer, carrier)

    async def begin_attended(
        self, message: bytes, signature: str, carrier: Carrier, peer_addr: str
    ) -> AuthorizedOp:
        """Authorizes and records an op that runs only while its client stays connected.

        The caller runs the op, and passes the result to `finish_attended`. A refusal is recorded and raised as Refused.
        A retry is refused too, because the client of the first attempt is no longer waiting.
        """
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
            self._refuse(error, message, signer, carrier)
            raise

    def _finish_abandoned(
        self, authorized: AuthorizedOp, carrier: Carrier, accepting: asyncio.Task[None]
    ) -> None:
        """Records an op as not started, because its client disconnected while the op was being written to disk."""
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
        """Records and emits the result of an operation that runs only while its client is connected.

        The operation must have been started with `begin_attended`.
        """
        op = authorized.op
        operator = authorized.operator
        op_result = self._build_result(op.op_id, op.verb, result, reason, code)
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
        """Records and emits the result of a `run` op, which a previous agent process may have started."""
        op_result = self._build_result(op_id, "run", result, reason, code)
        self._journal.finish_op(op_id, {**op_result, "status": status}, at_ms=self._wall_ms())
        self._emit_result(op_result, by, None, fingerprint, status=status)

    def _authorize(self, message: bytes, signer: Signer, peer_addr: str | None) -> AuthorizedOp:
        state = self.applier.state
        context = AuthorizationContext(
            self._mesh,
            self._target,
            self._authority,
            self._find_op,
            self._is_nonce_unused,
            state,
            self._max_role,
        )
        authorized = authorize(message, signer, peer_addr=peer_addr, now_ms=self._wall_ms(), context=context)
        if authorized.recorded is None:
            self._check(authorized.op)
        return authorized

    def _is_nonce_unused(self, nonce: str) -> bool:
        is_claimed = any(each.op.message.nonce == nonce for each in self._accepting.values())
        return not is_claimed and self._nonces.is_valid(nonce)

    def _find_op(self, op_id: str) -> OpEntry | None:
        """Returns the journal entry of an op, a placeholder if the op is in progress, or None if its id is new."""
        if op_id in self._applying:
            digest, _ = self._applying[op_id]
        elif op_id in self._accepting:
            digest = self._accepting[op_id].content
        else:
            return self._journal.find_op(op_id)
        return OpEntry(op_id, digest, "", "", "", 0, None, None)

    async def _respond_to_retry(self, authorized: AuthorizedOp, entry: OpEntry) -> TargetOutcome:
        """Returns the result of an op that was received before, and waits for it if the op is still in progress."""
        logger.debug("operation %s was received before: not applied again", entry.op_id)
        self.counters["repeated"] += 1
        if entry.op_id in self._applying:
            _, task = self._applying[entry.op_id]
            response, _ = await asyncio.shield(task)
            return response
        if entry.result is not None:
            return cast(TargetOutcome, entry.result)
        reason = (
            "the node accepted the command, but stopped before the result was known; check the node's state"
        )
        return self._build_result(authorized.op.op_id, authorized.op.verb, UNKNOWN, reason, "interrupted")

    async def _accept_and_apply(
        self,
        authorized: AuthorizedOp,
        message: bytes,
        signature: str | bytes,
        carrier: Carrier | None,
        content: bytes | None,
    ) -> TargetOutcome:
        """Stores and applies a new op in a task that survives the caller's cancellation, and returns the result."""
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
            response, _ = await asyncio.shield(task)
            return response
        finally:
            task.add_done_callback(_run_response_callback)

    def _start_accept(
        self, authorized: AuthorizedOp, message: bytes, signature: str | bytes, carrier: Carrier | None
    ) -> asyncio.Task[None]:
        """Starts and returns a task that writes a new op to disk and marks its nonce as used.

        The task raises Refused if the journal is full, or if the op has expired or lost its authorization during the
        write.
        """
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
            # A stuck disk can hold an op for hours. The operator no longer expects it to take effect.
            logger.debug("operation %s %s is no longer valid after its write", op.verb, op.op_id)
            result = self._build_result(op.op_id, op.verb, REFUSED, error.sentence, error.code)
            self._journal.finish_op(op.op_id, {**result}, at_ms=self._wall_ms())
            raise
        self._on_accepted(authorized)

    async def _apply(
        self,
        op: Op,
        operator: Operator,
        carrier: Carrier | None,
        message: bytes,
        signature: str,
        content: bytes | None,
    ) -> _Outcome:
        """Commits an accepted op to the replicated admin log, applies it, and stores and emits its result."""
        code: str | None = None
        recorded: str | None = None
        try:
            if op.verb == "kill" and self.applier.state is State.LEAVING:
                applied = ApplyResult(DONE, State.LEAVING.word, "the node was already leaving")
            else:
                self.applier.check(op)
                await self.applier.prepare(op, content)
                if self._ledger is not None:
                    commit = partial(self._ledger.commit, op, message, signature, operator.comment, content)
                    recorded = (await self._write_with_reserve(op, commit)).recorded
                applied = ApplyResult(*await self.applier.apply(op, operator.comment))
        except Refused as error:
            applied = ApplyResult(REFUSED, self.applier.state.word, error.sentence)
            code = error.code
        except asyncio.CancelledError:
            applied = ApplyResult(
                UNKNOWN, self.applier.state.word, "the node stopped while running this command"
            )
            code = "interrupted"
        except Exception as error:
            log_error(logger, f"operation {op.verb}", error)
            applied = ApplyResult(REFUSED, self.applier.state.word, _failure_reason(error))
            code = "failed"

        logger.debug("operation %s %s: %s", op.verb, op.op_id, code or applied.result)
        result = self._build_result(
            op.op_id, op.verb, applied.result, applied.reason or None, code, applied.state
        )
        result["recorded"] = recorded
        await self._store_result(op, result)
        reason = "; ".join(filter(None, (op.reason, result["reason"]))) or None
        affects = affected(op, self.name_for_id)
        self._emit_result(
            {**result, "reason": reason}, operator.comment, carrier, operator.fingerprint, affects=affects
        )
        return result, applied.after_response

    async def _store_result(self, op: Op, result: TargetOutcome) -> None:
        """Writes an op's result to the journal, and to the replicated admin log if the op was committed there.

        If the journal write fails for an op that ends the agent process, the error is appended to `result["reason"]`.
        """
        ends_process = VERBS[op.verb].ends_process
        self._journal.finish_op(op.op_id, {**result}, at_ms=self._wall_ms(), durable=ends_process)
        try:
            await self._journal.commit()  # This also stores the facts that the op has changed.
        except Refused as error:
            logger.debug("operation %s: the result isn't on disk: %s", op.op_id, error.code)
            if ends_process:
                self.counters["result_not_durable"] += 1
                result["reason"] = "; ".join(filter(None, (result["reason"], error.sentence)))
        if self._ledger is not None and result["recorded"] is not None:
            reason = result["reason"]
            if isinstance(op.args, Ack):  # the audit log outlasts the alerts' records, which have their names
                reason = reason or affected(op, self.name_for_id)
            await self._ledger.result(
                op.op_id, op.verb, str(result["result"]), reason, result["code"], last=ends_process
            )

    async def _write_with_reserve[T](self, op: Op, write: Callable[[], Awaitable[T]]) -> T:
        """Calls `write`. If the disk is full and the op can free space, releases reserved disk space and retries once."""
        try:
            return await write()
        except Refused as error:
            may_use_reserve = error.code == "journal_full" and VERBS[op.verb].relieves_disk
            if not may_use_reserve or not await self._journal.release_reserve():
                raise
            logger.debug("operation %s: the disk is full, retrying with reserved space", op.op_id)
        return await write()

    def record_refused_op(
        self,
        error: Refused,
        message: bytes,
        signature: str,
        verb: str | None = None,
        target: str | None = None,
    ) -> None:
        """Records and emits a refusal for an op that another component rejected, or that couldn't be forwarded."""
        try:
            signer = check_signature(message, signature, self._verify)
        except Refused:
            signer = None
        self._refuse(error, message, signer, None, verb, target)

    def _refuse(
        self,
        error: Refused,
        message: object,
        signer: Signer | None,
        carrier: Carrier | None,
        verb: str | None = None,
        target: str | None = None,
    ) -> TargetOutcome:
        """Records and emits the refusal of an op, and returns the response. `signer` is None for an invalid signature."""
        op_id = None
        if signer is not None and isinstance(message, bytes):
            op_id, signed_verb = peek_op(message)
            verb = verb or signed_verb
        result = self._build_result(op_id, verb, REFUSED, error.sentence, error.code)
        result["target"] = target or self._target

        if signer is None:
            login_fingerprint = carrier.fingerprint if carrier else ""
            self._record_refusal(result, None, None, carrier, rate_limit_key=f"by {login_fingerprint}")
            return result

        by = self._authority.name_of(signer.blob) or signer.fingerprint
        if error.code in UNVERIFIED_SIGNER_CODES:
            self._record_refusal(result, by, signer.fingerprint, carrier, rate_limit_key=signer.fingerprint)
        else:
            command = command_of(message) if isinstance(message, bytes) else None
            self._record_refusal(
                result, by, signer.fingerprint, carrier, rate_limit_key=None, command=command
            )
        return result

    def record_refused_login(self, error: Refused, action: str, target: str, login: Carrier, by: str) -> None:
        """Records and emits that the caller `login` was refused an unsigned request, `action`, on the node `target`."""
        result = self._build_result(None, action, REFUSED, error.sentence, error.code) | {"target": target}
        rate_limit_key = None if login.kind == "op" else f"by {login.fingerprint}"
        self._record_refusal(result, by, login.fingerprint, login, rate_limit_key)

    def _record_refusal(
        self,
        result: TargetOutcome,
        by: str | None,
        fingerprint: str | None,
        carrier: Carrier | None,
        rate_limit_key: str | None,
        command: str | None = None,
    ) -> None:
        """Writes a refusal to the journal and emits it, unless `rate_limit_key` is over its limit. None means no limit."""
        if rate_limit_key is not None and not self._refusal_limit.allows(rate_limit_key):
            self.counters["refused"] += 1
            self.counters[f"refused.{result['code']}"] += 1
            self.counters["refused.unrecorded"] += 1
            return

        logger.debug("request refused: %s", result["code"])
        body = {**result, "by": by, "fingerprint": fingerprint, "carrier": carrier.kind if carrier else None}
        if command is not None:
            body["command"] = command
        reason = Gated(str(result["reason"])[:4096])
        self._journal.append("control.refused", body, reason, at_ms=self._wall_ms())
        self._emit_result(result, by, carrier, fingerprint)

    def name_of(self, key_line: str) -> str | None:
        """Returns the operator's name for a key, or None if the key is not listed."""
        return self._authority.name_of(blob_of(key_line)) if key_line else None

    def _emit_result(
        self,
        result: TargetOutcome,
        by: str | None,
        carrier: Carrier | None,
        fingerprint: str | None,
        **extra_fields: object,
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
                **extra_fields,
            )
        except Exception as error:
            log_error(logger, "operation event", error)
            self.counters["emit_failed"] += 1

    def _build_result(
        self,
        op_id: str | None,
        verb: str | None,
        result: str,
        reason: str | None,
        code: str | None,
        state: str | None = None,
    ) -> TargetOutcome:
        return {
            "op_id": op_id,
            "target": self._target,
            "op": verb,
            "result": result,
            "state": state or self.applier.state.word,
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
