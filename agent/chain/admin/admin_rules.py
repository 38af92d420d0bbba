"""The rules of the admin chain: they decide whether a record counts, and how a valid one changes the state.
Pure.

A record is judged by the records before it and by the cuts: whatever a revoked key signed beyond its cut is
void. A revocation is not voided by the cut that it makes itself.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Any, Literal, NamedTuple, TypeVar

import msgspec

from agent.chain.admin.admin_record import ONE_TIME_VERBS, OWN, RESULT, AdminEvent
from agent.chain.admin.admin_state import (
    SAME_TIME_MS,
    Acked,
    Desired,
    Drain,
    Ended,
    Folded,
    Grant,
    Job,
    LockOut,
    Planned,
    Revocation,
    Silence,
    Spec,
    parse_grant,
)
from agent.chain.admin.orders import Order, waiting_for, with_end, with_order
from agent.chain.admin.secrets import Contact, Secret, past_limit
from agent.chain.admin.windows import WINDOW, WindowRecord, window_id
from agent.chain.hlc import FUTURE_MAX_MS, Position
from agent.core.ops.job_args import JobArgs, JobRef
from agent.core.ops.lock_out_args import FinishLockOutArgs, LockOutArgs
from agent.core.ops.message import (
    VERBS,
    Ack,
    ApplySpec,
    Forget,
    ForgetMesh,
    Op,
    Revoke,
    Service,
    Verb,
    role_suffices,
    signed_ms,
)
from agent.core.ops.message import Grant as GrantLine
from agent.core.ops.message import Silence as Silencing
from agent.core.ops.operators_file import Line, LoginSource, match_operator
from agent.core.ops.order_args import OrderArgs, OrderRef
from agent.core.ops.secret_args import AddContact, SecretRef, SetSecret
from discovery.errors import LocalError, Refused
from discovery.identity import id_text

S = TypeVar("S", bound=Secret)

MAINTENANCE_STATES = frozenset(
    {"active", "entering_maintenance", "maintenance", "drain_failed", "exiting_maintenance", "recovery"}
)

ACKS_MAX = 2_000
SILENCES_MAX = 256
FORGOTTEN_MESHES_MAX = 2_000
SPECS_KEPT = 50
"""Number of the last specs that stay listed, however old they are."""
SPECS_KEPT_MS = 90 * 24 * 3_600_000
"""Age up to which specs stay listed."""
SPECS_MAX = 1_000
JOBS_KEPT = 50
"""Number of the last jobs that stay listed."""
EVERY_INCARNATION = 2**62
"""The highest incarnation. A stolen node stays forgotten, however often it restarts."""


class VoidRecord(Refused):
    """Raised for a record that does not count."""


class VoidReason(NamedTuple):
    """The reason why a record is void."""

    code: str
    sentence: str

    def __str__(self) -> str:
        return f"{self.code}: {self.sentence}"


class Rules:
    """Judges and folds records by a roster and the known `forks` (first void record number by node)."""

    def __init__(self, forks: Mapping[int, int] | None = None) -> None:
        self.forks: dict[int, int] = dict(forks or {})
        self._lines: dict[str, Line] = {}

    def fold(self, state: Folded, event: AdminEvent, counted: Container[str]) -> None:
        """Folds a record into the state. Raises VoidRecord and changes nothing if the record does not count.
        `counted` holds the ids of the valid ops before it."""
        if event.defect is not None:
            raise VoidRecord(*event.defect)
        position = event.position
        fork = self.forks.get(position.node)
        if fork is not None and position.number >= fork:
            raise VoidRecord(
                "forked", f"two records {fork} by node {id_text(position.node)}; later ones are ignored"
            )
        if event.kind == OWN:
            _apply_own_state(state, event)
        elif event.kind != RESULT:
            assert event.op is not None
            self._judge(state, event, event.op, counted)
            self._fold(state, event, event.op, counted)
            for key in event.keys:
                state.last[key] = position

    def _judge(self, state: Folded, event: AdminEvent, op: Op, counted: Container[str]) -> None:
        message, position = op.message, event.position
        for key in event.keys:
            cut = state.cuts.get(key)
            if cut is not None and position > cut.upto and not _is_revocation_of(cut, event):
                raise VoidRecord("revoked", f"the key was revoked by {cut.by}")
        if message.op_id in counted:
            raise VoidRecord("op_id_reused", "an earlier command has the same id")
        if event.dated_ms > message.expires_at_ms + FUTURE_MAX_MS:
            raise VoidRecord("expired", "committed after it had expired")
        if message.issued_at_ms > event.dated_ms + FUTURE_MAX_MS:
            raise VoidRecord("not_yet", "committed before it was issued")
        at_host = not op.mesh_wide and message.target == id_text(position.node)
        try:
            lines = [self._line(grant) for grant in state.roster.values()]
            operator = match_operator(lines, event.signer or b"", LoginSource.JUDGED, event.dated_ms)
            operator.check_presence(event.flags)
        except Refused as error:
            if at_host:
                # the operators file of that host accepts the key, and the node confirms this by its commit
                return
            raise VoidRecord(error.code, error.sentence) from None
        if not role_suffices(operator.role, op.role) and not at_host:
            raise VoidRecord(
                "role", f"{op.verb} needs role {op.role}, {operator.comment} has {operator.role}"
            )

    def _fold(self, state: Folded, event: AdminEvent, op: Op, counted: Container[str]) -> None:
        by, args, message = event.by or event.fingerprint or "", op.args, op.message
        at_ms = event.dated_ms
        if isinstance(args, GrantLine):
            self._grant(state, event, args, by)
        elif isinstance(args, Revoke):
            self._revoke(state, event, args, by)
        elif isinstance(args, ApplySpec):
            _apply_spec(
                state,
                Spec(
                    message.op_id,
                    args.sha256,
                    by,
                    event.position,
                    at_ms,
                    event.fingerprint or "",
                    args.confirm,
                    signer=event.signer or b"",
                    level=event.level,
                ),
                args.base,
                counted,
            )
        elif isinstance(args, Service):
            was = state.nodes.get(message.target, Desired())
            stopped = {name: who for name, who in was.stopped.items() if name != args.plain}
            if op.verb == "stop":
                stopped[args.plain] = by
            state.nodes[message.target] = msgspec.structs.replace(
                was, stopped=stopped, changed=event.position
            )
        elif isinstance(args, Forget):
            _forget_node(state, args.node, Ended(at_ms, args.incarnation), by)
        elif isinstance(args, LockOutArgs):
            state.lock_out = LockOut(message.op_id, frozenset(args.hosts))
            state.stolen |= frozenset(args.stolen)
            for node in args.stolen:
                _forget_node(state, node, Ended(at_ms, EVERY_INCARNATION), by)
        elif isinstance(args, FinishLockOutArgs):
            if state.lock_out is None or state.lock_out.op_id != args.lock_out:
                raise VoidRecord("superseded", "another lock-out was started in the meantime")
            state.lock_out = msgspec.structs.replace(state.lock_out, generation=args.generation)
        elif isinstance(args, ForgetMesh):
            _forget_mesh(state, args.name, event.position)
        elif isinstance(args, Ack):
            acks = {**state.acks, **{alert: Acked(by, at_ms, args.reason) for alert in args.ids}}
            state.acks = dict(list(acks.items())[-ACKS_MAX:])
        elif isinstance(args, Silencing):
            _add_silence(
                state, Silence(args.locator, at_ms + args.for_ms, by, at_ms, args.reason, event.level)
            )
        elif isinstance(args, JobArgs):
            _add_job(state, message.op_id, Job(args, by, at_ms, event.signer or b""))
        elif isinstance(args, JobRef):
            _change_job(state, op.verb, args, by, at_ms)
        elif isinstance(args, OrderArgs):
            state.orders = with_order(
                state.orders, message.op_id, Order(args, by, at_ms, event.signer or b"")
            )
        elif isinstance(args, OrderRef):
            if (orders := with_end(state.orders, args.order, "withdrawn", f"by {by}")) is None:
                raise VoidRecord("ended", f"order {args.order} is not pending")
            state.orders = orders
        elif isinstance(args, SetSecret | AddContact | SecretRef):
            _change_secrets(state, event, op, by)
        elif op.verb == "kill":
            was = state.nodes.get(message.target, Desired())
            state.nodes[message.target] = msgspec.structs.replace(was, ended=Ended(at_ms))
        elif op.verb not in ONE_TIME_VERBS:
            given = {"deadline_ms": op.deadline_ms, "reason": op.reason, "for_ms": op.for_ms}
            _change_desired(state, event, message.target, op.verb, given, by, message.op_id)

    def _grant(self, state: Folded, event: AdminEvent, args: GrantLine, by: str) -> None:
        try:
            grant, _ = parse_grant(args.line, by=by, at_ms=event.dated_ms, op_id=event.op_id)
        except LocalError as error:
            raise VoidRecord("bad_line", str(error)) from None
        cut = state.cuts.get(grant.fingerprint)
        if cut is not None and cut.at < event.position:
            raise VoidRecord("revoked_key", "that key was revoked; a new one is needed")
        earlier = state.roster.get(grant.fingerprint)
        granters = {*event.keys, *(earlier.granted_by if earlier else ())} - {grant.fingerprint}
        grant = msgspec.structs.replace(grant, granted_by=tuple(sorted(granters)))
        roster = {**state.roster, grant.fingerprint: grant}
        if not _has_admin(roster):
            raise VoidRecord("last_admin", "no operator with the role admin would be left")
        state.roster = roster

    def _revoke(self, state: Folded, event: AdminEvent, args: Revoke, by: str) -> None:
        key, here = args.fingerprint, event.position
        upto = here
        if args.last is not None:
            wall_ms, counter, node, number = args.last
            upto = min(here, Position(wall_ms, counter, int(node, 16), number))
        held = state.roster.get(key)
        roster = {name: grant for name, grant in state.roster.items() if name != key}
        if not _has_admin(roster):
            raise VoidRecord("last_admin", "no operator with the role admin would be left")
        state.roster = roster
        known = state.cuts.get(key)
        if known is None:
            state.cuts = {**state.cuts, key: Revocation(key, upto, by, event.op_id, here, here, held)}
        elif upto < known.upto:
            state.cuts = {**state.cuts, key: msgspec.structs.replace(known, upto=upto, set_at=here)}

    def _line(self, grant: Grant) -> Line:
        line = self._lines.get(grant.line)
        if line is None:
            line = self._lines[grant.line] = parse_grant(grant.line)[1]
        return line


def _is_revocation_of(cut: Revocation, event: AdminEvent) -> bool:
    """Returns True if the event is the revocation that made this cut. A cut from the genesis has no position."""
    if event.position == cut.set_at:
        return True
    args = event.op.args if event.op else None
    return isinstance(args, Revoke) and (args.fingerprint, event.op_id) == (cut.fingerprint, cut.op_id)


def _forget_node(state: Folded, node: str, ended: Ended, by: str) -> None:
    # the node's stopped daemons held their places there; now other nodes may run them
    was = state.nodes.get(node, Desired())
    state.nodes[node] = msgspec.structs.replace(was, stopped={}, ended=ended)
    state.jobs = {job_id: _without_node(job, node) for job_id, job in state.jobs.items()}
    for op_id in waiting_for(state.orders, node, ended.at_ms):
        why = f"{by} has forgotten or replaced its host"
        state.orders = with_end(state.orders, op_id, "withdrawn", why) or state.orders


def _apply_spec(state: Folded, new: Spec, base: str | None, counted: Container[str]) -> None:
    """Replaces the spec in force. If the author of the new one did not know the old one, that is noted: two
    parts of the mesh had each accepted a spec."""
    old = state.spec
    before = old if old is None or old.confirm is None else old.before
    if new.confirm is not None:
        new = msgspec.structs.replace(new, before=before)
    if old is not None:
        if old.position.node == new.position.node and old.position.number > new.position.number:
            # the writer's own numbers say that it came first: its clock was set back, and 0.1.0 wrote no
            # `after` stamp
            state.specs = (*state.specs[:-1], new, *state.specs[-1:])
            return
        known = {old.op_id, before.op_id if before is not None else ""}
        if base is not None and base not in known and (not base or base in counted):
            state.unseen = {**state.unseen, old.op_id: new.op_id}
    state.spec = new
    state.specs = _listed_specs((*state.specs, new))


def _change_desired(
    state: Folded, event: AdminEvent, node: str, verb: str, args: Mapping[str, Any], by: str, op_id: str
) -> None:
    """Changes the desired state of a node as an op does, at the time of the event."""
    was, at_ms, for_ms = state.nodes.get(node, Desired()), event.dated_ms, args.get("for_ms")
    now = _DESIRED[verb](was, args.get("deadline_ms"), at_ms, by, op_id)
    planned = {name: each for name, each in was.planned.items() if name != _ENDS.get(verb)}
    if (begun := _BEGINS.get(verb)) is not None:
        other_ms = signed_ms(op_id) if abs(signed_ms(op_id) - at_ms) > SAME_TIME_MS else None
        planned[begun] = Planned(by, at_ms, args.get("reason"), for_ms and at_ms + for_ms, other_ms)
    state.nodes[node] = msgspec.structs.replace(now, planned=planned, changed=event.position)


def _end_order(state: Folded, event: AdminEvent) -> None:
    """Ends an order that a host says it has obeyed, or refused."""
    op_id, result = event.fields.get("order"), event.fields.get("result")
    order = state.orders.get(op_id) if isinstance(op_id, str) else None
    node = id_text(event.position.node)
    if order is None or order.args.node != node or result not in ("done", "refused"):
        raise VoidRecord("malformed", "no such order for this node")
    orders = with_end(state.orders, str(op_id), result, event.fields.get("reason"))
    if orders is None:
        raise VoidRecord("ended", "this order has ended before")
    state.orders = orders
    if result == "done" and order.args.op in _DESIRED:
        _change_desired(state, event, node, order.args.op, order.args.args, order.by, str(op_id))


def _undo_spec(state: Folded, event: AdminEvent) -> None:
    """Puts the spec before in force again. The node says so that had committed the unconfirmed one."""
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


def _listed_specs(specs: tuple[Spec, ...]) -> tuple[Spec, ...]:
    """Returns the specs without those that are too old to be listed. The records with their texts stay."""
    since_ms = specs[-1].at_ms - SPECS_KEPT_MS
    first = 0
    while len(specs) - first > SPECS_KEPT and specs[first].at_ms < since_ms:
        first += 1
    return specs[max(first, len(specs) - SPECS_MAX) :]


def _add_silence(state: Folded, new: Silence) -> None:
    """Adds a silence, which replaces one with the same locator, and drops those that have ended."""
    held = {**state.silences, new.locator: new}
    lasting = sorted(
        (each for each in held.values() if each.until_ms > new.at_ms),
        key=lambda each: (each.until_ms, each.locator),
    )
    state.silences = {each.locator: each for each in lasting[-SILENCES_MAX:]}


def _forget_mesh(state: Folded, name: str, position: Position) -> None:
    forgotten = dict(state.forgotten_meshes)
    previous = forgotten.pop(name, 0)
    # A plain count would repeat a number after a revocation has voided an earlier op.
    forgotten[name] = max(previous + 1, position.wall_ms)
    state.forgotten_meshes = dict(list(forgotten.items())[-FORGOTTEN_MESHES_MAX:])


def _add_job(state: Folded, job_id: str, job: Job) -> None:
    state.jobs = dict(list({**state.jobs, job_id: job}.items())[-JOBS_KEPT:])


def _begin_window(state: Folded, event: AdminEvent) -> None:
    """Adds the job of a window, under the signature of the spec. Each host checks it against that spec."""
    try:
        record = msgspec.convert(event.fields, WindowRecord)
    except msgspec.ValidationError as error:
        raise VoidRecord("malformed", str(error)) from None
    spec = next((each for each in reversed(state.specs) if each.op_id == record.spec), None)
    if spec is None or spec.confirm is not None:
        raise VoidRecord("malformed", "no such spec, or one that was not confirmed")
    if (job_id := window_id(record.window.name, record.window.start_ms)) in state.jobs:
        raise VoidRecord("repeated", "another host has begun this window")
    job = Job(record.args, spec.by, event.dated_ms, spec.signer, window=record.window)
    _add_job(state, job_id, msgspec.structs.replace(job, wanted="cancelled") if job.missed else job)


def _change_job(state: Folded, verb: str, args: JobRef, by: str, at_ms: int) -> None:
    """Pauses, resumes or cancels a job. One that was cancelled stays so."""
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


def _change_secrets(state: Folded, event: AdminEvent, op: Op, by: str) -> None:
    """Stores or removes a secret or a contact."""
    args, at_ms = op.args, event.dated_ms
    if why := past_limit(args, state.secrets, state.contacts):
        raise VoidRecord("too_many", why)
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
    notified = any(contact.ping_ms is None for contact in state.contacts.values())
    state.contacts_since_ms = (state.contacts_since_ms or at_ms) if notified else None


def _without(stored: Mapping[str, S], name: str, noun: str) -> dict[str, S]:
    if name not in stored:
        raise VoidRecord("unknown", f"the mesh has no such {noun}; `qd {noun}s` lists them")
    return {other: each for other, each in stored.items() if other != name}


def _apply_own_state(state: Folded, event: AdminEvent) -> None:
    if event.verb == "spec_undone":
        return _undo_spec(state, event)
    if event.verb == WINDOW:
        return _begin_window(state, event)
    if event.verb == "order":
        return _end_order(state, event)
    node = id_text(event.position.node)
    outcome, reason = event.fields.get("state"), event.fields.get("reason")
    if event.verb != "maintenance" or outcome not in MAINTENANCE_STATES:
        raise VoidRecord("malformed", "not a valid record of a node about itself")
    state.nodes[node] = msgspec.structs.replace(
        state.nodes.get(node, Desired()),
        maintenance_state=outcome,
        maintenance_reason=reason[:256] if isinstance(reason, str) else None,
        changed=event.position,
    )


def _set_fields(**fields: Any) -> Callable[..., Desired]:
    return lambda was, deadline_ms, at_ms, by, op_id: msgspec.structs.replace(was, **fields)


def _start_drain(was: Desired, deadline_ms: int | None, at_ms: int, by: str, op_id: str) -> Desired:
    return msgspec.structs.replace(was, drain=Drain(at_ms, deadline_ms, by, op_id))


def _enter_maintenance(was: Desired, deadline_ms: int | None, at_ms: int, by: str, op_id: str) -> Desired:
    return msgspec.structs.replace(was, maintenance=True, maintenance_deadline_ms=deadline_ms)


_DESIRED: dict[str, Callable[..., Desired]] = {
    "cordon": _set_fields(cordoned=True),
    "uncordon": _set_fields(cordoned=False),
    "drain": _start_drain,
    "resume": _set_fields(drain=None),
    "maintenance_enter": _enter_maintenance,
    "maintenance_exit": _set_fields(maintenance=False, maintenance_deadline_ms=None),
}
"""Changes of the target's wanted state, for verbs without a branch of their own in `Rules._fold`."""
_JOB_STATES: dict[str, Literal["running", "paused", "cancelled"]] = {
    "job_pause": "paused",
    "job_resume": "running",
    "job_cancel": "cancelled",
}
_BEGINS = {"cordon": "cordon", "drain": "drain", "maintenance_enter": "maintenance"}
_ENDS = {"uncordon": "cordon", "resume": "drain", "maintenance_exit": "maintenance"}
"""Verb → the planned work that it begins or ends: a key of `Desired.planned`."""
_BRANCHES = (
    GrantLine,
    Revoke,
    ApplySpec,
    Service,
    Forget,
    ForgetMesh,
    LockOutArgs,
    FinishLockOutArgs,
    Ack,
    Silencing,
    OrderArgs,
    OrderRef,
    JobArgs,
    JobRef,
    SetSecret,
    AddContact,
    SecretRef,
)
"""Arguments for which `Rules._fold` has a branch."""


def check_verbs(verbs: Mapping[str, Verb]) -> None:
    """Raises LocalError for a verb that the fold could not apply. Without this check every node would fail at the first
    record of such a verb."""
    for name, verb in verbs.items():
        if verb.on_admin_chain and not verb.once and name not in _DESIRED and verb.args not in _BRANCHES:
            raise LocalError(
                f"verb {name!r} changes the desired state, and the fold of the admin chain doesn't "
                f"know how: add it to "
                "_DESIRED in agent/chain/admin/admin_rules.py, or give it once=True in agent/core/ops/message.py"
            )


check_verbs(VERBS)


def _has_admin(roster: dict[str, Grant]) -> bool:
    return any(grant.role == "admin" for grant in roster.values())
