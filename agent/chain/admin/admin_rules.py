"""Decides whether a record of the admin chain is valid, and applies valid records to the state. Pure.

Validity depends on the preceding records and on the access set. All records that a revoked key signed after its cutoff
are void, except the revocation itself. Grants and revocations are valid only if the access set has accepted them.
"""

import contextlib
from collections.abc import Callable, Container, Mapping
from typing import Any, Literal, NamedTuple

import msgspec

from agent.chain.admin.access_state import AccessState
from agent.chain.admin.admin_record import ONE_TIME_VERBS, OWN, RESULT, AdminEvent
from agent.chain.admin.admin_state import (
    SAME_TIME_MS,
    Acked,
    Desired,
    Drain,
    Ended,
    FoldState,
    Grant,
    Job,
    Planned,
    Silence,
    Spec,
    parse_grant,
)
from agent.chain.admin.orders import Order, pending_orders, with_order, with_result
from agent.chain.admin.secrets import Contact, Secret, limit_problem
from agent.chain.admin.windows import WINDOW, WindowRecord, window_id
from agent.chain.hlc import FUTURE_MAX_MS, Position
from agent.chain.verify import FORK_GAP
from agent.protocol.ops.access_args import FinishLockOutArgs, LockOutArgs, Remove
from agent.protocol.ops.job_args import JobArgs, JobRef
from agent.protocol.ops.message import VERBS, Op, Verb, role_suffices, signed_ms
from agent.protocol.ops.op_args import Ack, ApplySpec, Forget, ForgetMesh, Revoke, Service
from agent.protocol.ops.op_args import Grant as GrantLine
from agent.protocol.ops.op_args import Silence as SilenceArgs
from agent.protocol.ops.operator_lines import Line
from agent.protocol.ops.operators_file import LoginSource, match_operator
from agent.protocol.ops.order_args import OrderArgs, OrderRef
from agent.protocol.ops.secret_args import AddContact, SecretRef, SetSecret
from discovery.errors import LocalError, Refused
from discovery.identity import id_text

MAINTENANCE_STATES = frozenset(
    {"active", "entering_maintenance", "maintenance", "drain_failed", "exiting_maintenance", "recovery"}
)

ACKS_MAX = 2_000
SILENCES_MAX = 256
FORGOTTEN_MESHES_MAX = 2_000
SPECS_MAX = 1_000
"""Number of recent specs in the history. The records with the texts of older specs aren't deleted."""
JOBS_MAX = 50
"""Number of recent jobs that the state retains."""
EVERY_INCARNATION = 2**62
"""The highest incarnation. A removed node stays forgotten, however often it restarts."""


class VoidRecord(Refused):
    """Raised for an invalid record, which stays in the chain but doesn't change the state."""


class VoidReason(NamedTuple):
    """The reason why a record of the admin chain is invalid, and so has no effect."""

    code: str
    sentence: str

    def __str__(self) -> str:
        return f"{self.code}: {self.sentence}"


class Rules:
    """Authorizes the records of the admin chain, and applies them to the state."""

    def __init__(self, access: AccessState) -> None:
        self.access = access
        self._lines: dict[str, Line] = {}

    def fold(self, state: FoldState, event: AdminEvent, applied_ids: Container[str]) -> None:
        """Applies a record to the state. Raises VoidRecord if it is invalid, in which case only `state.assumed` may change.

        `applied_ids` contains the ids of the earlier valid ops.
        """
        if event.defect is not None:
            raise VoidRecord(*event.defect)
        position = event.position
        if event.kind == OWN:
            _apply_own_state(state, event)
        elif event.kind != RESULT:
            assert event.op is not None
            self._authorize(state, event, event.op, applied_ids)
            self._apply_op(state, event, event.op, applied_ids)
            if not isinstance(event.op.args, Revoke):
                state.last.update(dict.fromkeys(event.keys, position))

    def _authorize(self, state: FoldState, event: AdminEvent, op: Op, applied_ids: Container[str]) -> None:
        """Raises VoidRecord if the op is repeated or outside its validity period, or its key is revoked or unauthorized."""
        message = op.message
        position = event.position
        is_operator_op = isinstance(op.args, GrantLine | Revoke)
        if not (is_operator_op and self._consult(state, op.op_id)):
            for key in event.keys:
                cut = self.access.cuts.get(key)
                # A cutoff can't lie after the revocation itself.
                if cut is not None and (cut.voids(position) or key in state.revoked):
                    self._consult(state, key)
                    raise VoidRecord("revoked", f"the key was revoked by {cut.by}")
        if message.op_id in applied_ids:
            raise VoidRecord("op_id_reused", "an earlier command has the same id")
        if event.dated_ms > message.expires_at_ms + FUTURE_MAX_MS:
            raise VoidRecord("expired", "committed after it had expired")
        if message.issued_at_ms > event.dated_ms + FUTURE_MAX_MS:
            raise VoidRecord("not_yet", "committed before it was issued")
        if not is_operator_op:
            self._check_role(state, event, op)
        elif op.op_id not in self.access.operator_ops:
            raise VoidRecord("not_accepted", "its signer was no admin when it reached this node")

    def _consult(self, state: FoldState, subject: str) -> str:
        """Looks up the access status of an op id or a key, and records in `state.assumed` that the state depends on it."""
        state.assumed[subject] = self.access.verdict(subject)
        return state.assumed[subject]

    def _check_role(self, state: FoldState, event: AdminEvent, op: Op) -> None:
        """Raises VoidRecord unless the op's signer is an operator of the mesh with a sufficient role.

        An op for a single node is exempt if that node committed it, because the node's local operators file may accept
        further keys.
        """
        is_committed_by_target = not op.mesh_wide and op.message.target == id_text(event.position.node)
        if is_committed_by_target:
            return
        with contextlib.suppress(VoidRecord):
            return self._require_role(state.roster, event, op)
        # The access set can have a grant that the chain has lost.
        roster = dict(state.roster)
        for key in event.keys:
            self._consult(state, key)
            grant = self.access.grants.get(key)
            if (
                grant is not None
                and (grant.at_ms or 0) <= event.dated_ms
                and grant.op_id not in state.assumed
            ):
                roster[key] = grant
        self._require_role(roster, event, op)

    def _require_role(self, roster: Mapping[str, Grant], event: AdminEvent, op: Op) -> None:
        lines = [self._line(roster[key]) for key in event.keys if key in roster]
        try:
            operator = match_operator(lines, event.signer or b"", LoginSource.ALREADY_CHECKED, event.dated_ms)
            operator.check_presence(event.flags)
        except Refused as error:
            raise VoidRecord(error.code, error.sentence) from None
        if not role_suffices(operator.role, op.role):
            raise VoidRecord(
                "role", f"{op.verb} needs role {op.role}, {operator.comment} has {operator.role}"
            )

    def _apply_op(self, state: FoldState, event: AdminEvent, op: Op, applied_ids: Container[str]) -> None:
        """Applies an authorized op to the state. Raises VoidRecord if the op conflicts with the state."""
        by = event.by or event.fingerprint or ""
        args = op.args
        op_id = op.message.op_id
        target = op.message.target
        at_ms = event.dated_ms
        signer = event.signer or b""

        match args:
            case GrantLine():
                grant, _ = parse_grant(args.line)
                state.roster[grant.fingerprint] = grant
            case Revoke():
                state.revoked |= {args.fingerprint}
            case FinishLockOutArgs():
                pass
            case ApplySpec():
                spec = Spec(
                    op_id,
                    args.sha256,
                    by,
                    event.position,
                    at_ms,
                    event.fingerprint or "",
                    args.confirm,
                    signer=signer,
                    unknown_builtins=event.unknown_builtins,
                    has_old_selectors=event.has_old_selectors,
                )
                _apply_spec(state, spec, args.base, applied_ids)
            case Service():
                _update_stopped_services(state, event, op, args.plain, by)
            case Forget():
                _forget_node(state, args.node, Ended(at_ms, args.incarnation), by)
            case Remove(nodes=nodes) | LockOutArgs(stolen=nodes):
                for node in nodes:
                    _forget_node(state, node, Ended(at_ms, EVERY_INCARNATION), by)
            case ForgetMesh():
                _forget_mesh(state, args.name, event.position)
            case Ack():
                acks = state.acks | {alert: Acked(by, at_ms, args.reason) for alert in args.ids}
                state.acks = dict(list(acks.items())[-ACKS_MAX:])
            case SilenceArgs():
                until_ms = at_ms + args.after_ms + args.for_ms
                silence = Silence(
                    args.locator, until_ms, by, at_ms, args.reason, event.is_literal, args.after_ms
                )
                _add_silence(state, silence)
            case JobArgs():
                _add_job(state, op_id, Job(args, by, at_ms, signer))
            case JobRef():
                _change_job(state, op.verb, args, by, at_ms)
            case OrderArgs():
                state.orders = with_order(state.orders, op_id, Order(args, by, at_ms, signer))
            case OrderRef():
                orders = with_result(state.orders, args.order, "withdrawn", f"by {by}")
                if orders is None:
                    raise VoidRecord("ended", f"order {args.order} is not pending")
                state.orders = orders
            case SetSecret() | AddContact() | SecretRef():
                _change_secrets(state, event, op, by)
            case _ if op.verb == "kill":
                desired = state.nodes.get(target, Desired())
                state.nodes[target] = msgspec.structs.replace(desired, ended=Ended(at_ms))
            case _ if op.verb not in ONE_TIME_VERBS:
                options = {"deadline_ms": op.deadline_ms, "reason": op.reason, "for_ms": op.for_ms}
                _change_desired(state, event, target, op.verb, options, by, op_id)

    def _line(self, grant: Grant) -> Line:
        line = self._lines.get(grant.line)
        if line is None:
            line = self._lines[grant.line] = parse_grant(grant.line)[1]
        return line


def _update_stopped_services(state: FoldState, event: AdminEvent, op: Op, service: str, by: str) -> None:
    """Marks a service as stopped on the op's target if the verb is `stop`. Any other verb clears the mark."""
    desired = state.nodes.get(op.message.target, Desired())
    stopped = dict(desired.stopped)
    stopped.pop(service, None)
    if op.verb == "stop":
        stopped[service] = by
    state.nodes[op.message.target] = msgspec.structs.replace(desired, stopped=stopped, changed=event.position)


def _forget_node(state: FoldState, node: str, ended: Ended, by: str) -> None:
    # Stopped daemons keep their placement. Clearing `stopped` lets other nodes run them.
    desired = state.nodes.get(node, Desired())
    state.nodes[node] = msgspec.structs.replace(desired, stopped={}, ended=ended)
    state.jobs = {job_id: _without_node(job, node) for job_id, job in state.jobs.items()}
    for op_id in pending_orders(state.orders, node, ended.at_ms):
        reason = f"{by} has forgotten or replaced its host"
        state.orders = with_result(state.orders, op_id, "withdrawn", reason) or state.orders


def _apply_spec(state: FoldState, new: Spec, base: str | None, applied_ids: Container[str]) -> None:
    """Makes `new` the active spec. `base` is the op id of the spec that its author started from.

    If the author hadn't seen the replaced spec, as after a network partition, the conflict is recorded in `unseen`.
    """
    old = state.spec
    last_confirmed = old if old is None or old.confirm is None else old.before
    if new.confirm is not None:
        new = msgspec.structs.replace(new, before=last_confirmed)
    if old is not None:
        # The copies of a forked feed's records, above FORK_GAP, are numbered in no particular order.
        if old.position.node == new.position.node and new.position.number < old.position.number < FORK_GAP:
            # The record numbers show that `new` was written first: the writer's clock was set back, and `old`
            # has no `after` stamp. Only add it to the history.
            state.specs = (*state.specs[:-1], new, *state.specs[-1:])
            return
        current_ids = {old.op_id, last_confirmed.op_id if last_confirmed is not None else ""}
        if base is not None and base not in current_ids and (not base or base in applied_ids):
            state.unseen = {**state.unseen, old.op_id: new.op_id}
    state.spec = new
    state.specs = (*state.specs, new)[-SPECS_MAX:]


def _change_desired(
    state: FoldState, event: AdminEvent, node: str, verb: str, args: Mapping[str, Any], by: str, op_id: str
) -> None:
    """Starts or ends a cordon, a drain or a maintenance in a node's desired state, at the time of the event."""
    desired = state.nodes.get(node, Desired())
    at_ms = event.dated_ms
    for_ms = args.get("for_ms")
    updated = _DESIRED[verb](desired, args.get("deadline_ms"), at_ms, by, op_id)
    planned = {name: each for name, each in desired.planned.items() if name != _ENDS.get(verb)}
    activity = _BEGINS.get(verb)
    if activity is not None:
        clocks_differ = abs(signed_ms(op_id) - at_ms) > SAME_TIME_MS
        operator_ms = signed_ms(op_id) if clocks_differ else None
        until_ms = for_ms and at_ms + for_ms
        planned[activity] = Planned(by, at_ms, args.get("reason"), until_ms, operator_ms)
    state.nodes[node] = msgspec.structs.replace(updated, planned=planned, changed=event.position)


def _end_order(state: FoldState, event: AdminEvent) -> None:
    """Applies a host's report that it has executed or refused an order (an op queued while it was offline)."""
    op_id = event.fields.get("order")
    result = event.fields.get("result")
    order = state.orders.get(op_id) if isinstance(op_id, str) else None
    node = id_text(event.position.node)
    if order is None or order.args.node != node or result not in ("done", "refused"):
        raise VoidRecord("malformed", "no such order for this node")
    orders = with_result(state.orders, str(op_id), result, event.fields.get("reason"))
    if orders is None:
        raise VoidRecord("ended", "this order has ended before")
    state.orders = orders
    if result == "done" and order.args.op in _DESIRED:
        _change_desired(state, event, node, order.args.op, order.args.args, order.by, str(op_id))


def _undo_spec(state: FoldState, event: AdminEvent) -> None:
    """Rolls an unconfirmed spec back to the previous spec. Only the node that committed the spec may do this."""
    spec = state.spec
    if spec is None or spec.confirm is None or event.fields.get("spec") != spec.op_id:
        raise VoidRecord("malformed", "no such spec waits to be confirmed")
    if event.position.node != spec.position.node:
        raise VoidRecord("malformed", "another node committed that spec")
    state.spec = spec.before
    state.specs = tuple(
        msgspec.structs.replace(each, undone=True) if each.op_id == spec.op_id else each
        for each in state.specs
    )


def _add_silence(state: FoldState, new: Silence) -> None:
    """Adds a silence (a rule that mutes alerts) to the state. A zero duration only removes silences with the same filter.

    A silence that starts now replaces the active silences with the same filter. Expired silences are deleted only when the
    list is full, because the clock that dated the record may be wrong.
    """
    has_duration = new.until_ms > new.from_ms
    silences = {
        key: each
        for key, each in state.silences.items()
        if each.locator != new.locator or (has_duration and (new.after_ms or each.is_pending(new.at_ms)))
    }
    if has_duration:
        silences[new.key] = new
    kept = sorted(silences.values(), key=lambda each: (each.until_ms, each.key))
    state.silences = {each.key: each for each in kept[-SILENCES_MAX:]}


def _forget_mesh(state: FoldState, name: str, position: Position) -> None:
    forgotten = dict(state.forgotten_meshes)
    previous = forgotten.pop(name, 0)
    # A plain count would repeat a number after a revocation has voided an earlier op.
    forgotten[name] = max(previous + 1, position.wall_ms)
    state.forgotten_meshes = dict(list(forgotten.items())[-FORGOTTEN_MESHES_MAX:])


def _add_job(state: FoldState, job_id: str, job: Job) -> None:
    state.jobs = dict(list({**state.jobs, job_id: job}.items())[-JOBS_MAX:])


def _begin_window(state: FoldState, event: AdminEvent) -> None:
    """Adds the patching job for a scheduled patch window that a host has started.

    No operator signs this record, so the job runs on behalf of the operator who signed the spec that defines the
    window. Each host checks the job against that spec.
    """
    try:
        record = msgspec.convert(event.fields, WindowRecord)
    except msgspec.ValidationError as error:
        raise VoidRecord("malformed", str(error)) from None
    spec = next((each for each in reversed(state.specs) if each.op_id == record.spec), None)
    if spec is None or spec.confirm is not None:
        raise VoidRecord("malformed", "no such spec, or one that was not confirmed")
    job_id = window_id(record.window.name, record.window.start_ms)
    if job_id in state.jobs:
        raise VoidRecord("repeated", "another host has begun this window")
    job = Job(record.args, spec.by, event.dated_ms, spec.signer, window=record.window)
    if job.missed:
        job = msgspec.structs.replace(job, wanted="cancelled")
    _add_job(state, job_id, job)


def _change_job(state: FoldState, verb: str, args: JobRef, by: str, at_ms: int) -> None:
    """Pauses, resumes or cancels a job. Cancellation is final."""
    job = state.jobs.get(args.job)
    if job is None or job.wanted == "cancelled":
        return
    skipped = tuple(host for host in dict.fromkeys((*job.skipped, *args.skip)) if host not in args.retry)
    changed = msgspec.structs.replace(job, wanted=_JOB_STATES[verb], wanted_by=by, skipped=skipped)
    if args.retry:
        retries = job.retries | {host: job.retries.get(host, 0) + 1 for host in args.retry}
        changed = msgspec.structs.replace(changed, retries=retries, retried_at_ms=at_ms)
    state.jobs = {**state.jobs, args.job: changed}


def _without_node(job: Job, node: str) -> Job:
    if node in job.forgotten or node not in (*job.args.hosts, *job.args.others):
        return job
    return msgspec.structs.replace(job, forgotten=(*job.forgotten, node))


def _change_secrets(state: FoldState, event: AdminEvent, op: Op, by: str) -> None:
    """Stores or removes a secret or a contact."""
    args = op.args
    at_ms = event.dated_ms
    reason = limit_problem(args, state.secrets, state.contacts)
    if reason:
        raise VoidRecord("too_many", reason)

    if isinstance(args, SetSecret):
        state.secrets = {**state.secrets, args.name: Secret(args.sha256, by, at_ms, event.keys)}
    elif isinstance(args, AddContact):
        builtin = args.builtin and args.ping_ms is None
        contact = Contact(
            args.sha256, by, at_ms, event.keys, args.service, builtin, args.ping_ms, args.report
        )
        state.contacts = {**state.contacts, args.name: contact}
    elif op.verb == "remove_secret":
        state.secrets = _without(state.secrets, op.args_as(SecretRef).name, "secret")
    else:
        state.contacts = _without(state.contacts, op.args_as(SecretRef).name, "contact")

    # A contact with `ping_ms` receives only heartbeats, and no notifications.
    has_receiver = any(contact.ping_ms is None for contact in state.contacts.values())
    if has_receiver:
        state.contacts_since_ms = state.contacts_since_ms or at_ms
    else:
        state.contacts_since_ms = None


def _without[S: Secret](stored: Mapping[str, S], name: str, noun: str) -> dict[str, S]:
    if name not in stored:
        raise VoidRecord("unknown", f"the mesh has no such {noun}; `qd {noun}s` lists them")
    return {other: each for other, each in stored.items() if other != name}


def _apply_own_state(state: FoldState, event: AdminEvent) -> None:
    """Applies a record that a node wrote without an operator's signature."""
    if event.verb == "spec_undone":
        return _undo_spec(state, event)
    if event.verb == WINDOW:
        return _begin_window(state, event)
    if event.verb == "order":
        return _end_order(state, event)
    node = id_text(event.position.node)
    outcome = event.fields.get("state")
    reason = event.fields.get("reason")
    if event.verb != "maintenance" or not isinstance(outcome, str) or outcome not in MAINTENANCE_STATES:
        raise VoidRecord("malformed", "not a valid record of a node about itself")
    state.nodes[node] = msgspec.structs.replace(
        state.nodes.get(node, Desired()),
        maintenance_state=outcome,
        maintenance_reason=reason[:256] if isinstance(reason, str) else None,
        changed=event.position,
    )


def _set_fields(**fields: Any) -> Callable[..., Desired]:
    return lambda desired, deadline_ms, at_ms, by, op_id: msgspec.structs.replace(desired, **fields)


def _start_drain(desired: Desired, deadline_ms: int | None, at_ms: int, by: str, op_id: str) -> Desired:
    return msgspec.structs.replace(desired, drain=Drain(at_ms, deadline_ms, by, op_id))


def _enter_maintenance(desired: Desired, deadline_ms: int | None, at_ms: int, by: str, op_id: str) -> Desired:
    return msgspec.structs.replace(desired, maintenance=True, maintenance_deadline_ms=deadline_ms)


_DESIRED: dict[str, Callable[..., Desired]] = {
    "cordon": _set_fields(cordoned=True),
    "uncordon": _set_fields(cordoned=False),
    "drain": _start_drain,
    "resume": _set_fields(drain=None),
    "maintenance_enter": _enter_maintenance,
    "maintenance_exit": _set_fields(maintenance=False, maintenance_deadline_ms=None),
}
"""Functions that update a node's desired state, for the verbs without their own case in `Rules._apply_op`."""
_JOB_STATES: dict[str, Literal["running", "paused", "cancelled"]] = {
    "job_pause": "paused",
    "job_resume": "running",
    "job_cancel": "cancelled",
}
_BEGINS = {"cordon": "cordon", "drain": "drain", "maintenance_enter": "maintenance"}
_ENDS = {"uncordon": "cordon", "resume": "drain", "maintenance_exit": "maintenance"}
"""The key of `Desired.planned` that each verb removes. `_BEGINS` has the key that each verb adds."""
_HANDLED_ARGS = (
    GrantLine,
    Revoke,
    ApplySpec,
    Service,
    Forget,
    ForgetMesh,
    LockOutArgs,
    FinishLockOutArgs,
    Ack,
    SilenceArgs,
    OrderArgs,
    OrderRef,
    JobArgs,
    JobRef,
    SetSecret,
    AddContact,
    SecretRef,
)
"""The argument types for which `Rules._apply_op` has a case."""


def check_verbs(verbs: Mapping[str, Verb]) -> None:
    """Raises LocalError if a type of op (a verb) changes the admin state, but this module has no handler for it.

    Without this check, every node would fail at the first record with that verb.
    """
    for name, verb in verbs.items():
        if verb.on_admin_chain and not verb.once and name not in _DESIRED and verb.args not in _HANDLED_ARGS:
            raise LocalError(
                f"verb {name!r} changes the desired state, and the fold of the admin chain doesn't "
                f"know how: add it to "
                "_DESIRED in agent/chain/admin/admin_rules.py, or give it once=True in agent/protocol/ops/message.py"
            )


check_verbs(VERBS)
