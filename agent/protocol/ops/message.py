"""The signed message of an op: one UTF-8 JSON object, its limits, and the verbs.

The caller builds the message, and the target decodes it after it verified the signature. Commands and JSON output
use verbs (`kill`, `drain`, …). The signed bytes contain a wire op (`shutdown`, `set_state`, …) with arguments.
Pure: time and random bytes are arguments.
"""

import json
import re
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.protocol.ops.access_args import (
    Admit,
    ClaimName,
    FinishLockOutArgs,
    Invite,
    Join,
    LockOutArgs,
    Remove,
)
from agent.protocol.ops.exec_args import ConfirmArgs, CopyArgs, RunArgs
from agent.protocol.ops.job_args import JobArgs, JobRef
from agent.protocol.ops.op_args import (
    Ack,
    Append,
    ApplySpec,
    Args,
    Chains,
    Cordon,
    Deadline,
    Forget,
    ForgetMesh,
    Grant,
    NoArgs,
    Put,
    Retire,
    Revoke,
    Service,
    SetState,
    Silence,
    StopProcess,
    Tags,
    Time,
    Unit,
)
from agent.protocol.ops.order_args import OrderArgs, OrderRef
from agent.protocol.ops.secret_args import AddContact, SecretRef, SetSecret
from agent.protocol.restrictions import RESTRICTIONS
from discovery.errors import LocalError, Refused
from discovery.text import clean

NAMESPACE = "quarterdeck-op"
VERSION = 1
MESSAGE_MAX_BYTES = 16 * 1024
LIFETIME_MAX_MS = 120_000

ROLE_RIGHTS: dict[str, frozenset[str]] = {
    "append": frozenset({"append"}),
    "observe": frozenset({"observe"}),
    "operate": frozenset({"append", "observe", "operate"}),
    "admin": frozenset({"append", "observe", "operate", "admin"}),
}
"""Roles in ascending order, each with the roles whose rights it includes."""
ROLES: tuple[str, ...] = tuple(ROLE_RIGHTS)
OPS_WITH_COMMAND = ("run", "confirm", "job", "undo")
"""Ops whose records quote a command line."""

NOT_AUTHORISED_CODES = frozenset(
    {
        "unknown_key",
        "role",
        "max_role",
        "revoked",
        "key_expired",
        "from_address",
        "principal",
        "certificate",
        "not_verified",
        "not_touched",
        "here_alone",
        *RESTRICTIONS,
    }
)
"""Refusal codes for a missing authorisation (exit status 4)."""

RETRY_CODES = frozenset({"in_update"})
"""Codes of temporary refusals, after which the caller gets a new nonce and retries."""

_ULID_ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_ULID_SHAPE = re.compile(r"[0-7][0-9A-HJKMNP-TV-Z]{25}")


class OpMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fields of the signed object. Times are Unix milliseconds by the target's clock."""

    v: int
    mesh: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,63}\Z")]
    target: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    op: Annotated[str, Meta(pattern=r"^[a-z_]{1,32}\Z")]
    args: dict[str, object] = {}
    op_id: Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
    issued_at_ms: Time
    expires_at_ms: Time
    nonce: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class Verb(msgspec.Struct, frozen=True):
    """The properties of one type of operation, such as `drain`. Shared by the command line, the console and the agent."""

    wire: str
    """Name of the op in the signed bytes."""
    role: str
    present: str = ""
    past: str = ""
    what: str = ""
    """The phrase that follows `present` or `past` in event texts, such as `{node}` in `cordoned {node}`."""
    args: type[Args] = NoArgs
    state: str | None = None
    """The state that a `set_state` op requests."""
    mesh_wide: bool = False
    """True if the op concerns the whole mesh. Its target is then the node that commits the op to the admin chain."""
    own_method: bool = False
    """True if the op has its own RPC method, such as `run`. Such an op is recorded only in the target's journal."""
    title: str = ""
    """Title of the console's confirmation dialog; `{n}` becomes `1 node` or `3 daemons`."""
    by_engine: bool = False
    """True if the reconciler engine executes the op. The engine gets the wire name, or the verb for `set_state`."""
    once: bool = False
    """True for a one-time action, which the admin chain only logs.

    Any other op changes the desired state, and needs a rule in `agent/chain/admin/admin_rules.py`.
    """
    stops_daemons: bool = False
    """True if daemons of the target stop because of the op."""
    ends_process: bool = False
    """True if the op stops the target's agent. The op's result is written to disk first."""
    relieves_disk: bool = False
    """True if the op can relieve a node with a full disk, and is therefore accepted there."""
    changes_host: bool = True
    """True if `qd changes` lists the op. Mesh-wide ops are never listed."""
    own_event: bool = False
    """True if the op emits a specific event on success, with operator and op id, instead of the generic event."""
    planned: bool = False
    """True if the op takes a node out of service, returns it to service, or would disrupt maintenance work on it."""
    explained: bool = False
    """True if the op accepts a reason and an expected time out of service."""
    deadline: str | None = None
    """The default deadline, such as `5m`. None if the op takes no deadline."""
    can_be_queued: bool = False
    """True if the op can be queued for an offline host."""
    rolling: bool = False
    """True if several targets get the op one after the other."""
    changes_access: bool = False
    """True if the op is a record of the access set; see `agent.chain.admin.access_set`."""

    @property
    def on_admin_chain(self) -> bool:
        """True if this type of command is committed to the admin chain, the replicated log of operator commands.

        False for commands that have their own RPC method, and for `append`, which writes to a user's log.
        """
        return not self.own_method and self.args is not Append


VERBS: dict[str, Verb] = {
    "kill": Verb("shutdown", "operate", "kill", "killed", "{node}", title="Kill {n}",
        once=True, stops_daemons=True, ends_process=True, relieves_disk=True, planned=True),
    "drain": Verb("set_state", "operate", "drain", "drained", "{node}", SetState, "draining", title="Drain {n}",
        by_engine=True, stops_daemons=True, relieves_disk=True, planned=True, explained=True,
        deadline="5m", can_be_queued=True),
    "update": Verb("set_state", "operate", "update", "updated", "{node}", SetState, "updating",
        title="Update {n} to the installed version",
        once=True, stops_daemons=True, ends_process=True, planned=True, can_be_queued=True, rolling=True),
    "resume": Verb("set_state", "operate", "resume", "resumed", "{node}", SetState, "alive", title="Resume {n}",
        by_engine=True, planned=True),
    "cordon": Verb("cordon", "operate", "cordon", "cordoned", "{node}", Cordon, title="Cordon {n}",
        by_engine=True, relieves_disk=True, planned=True, explained=True, can_be_queued=True),
    "uncordon": Verb("uncordon", "operate", "uncordon", "uncordoned", "{node}", title="Uncordon {n}",
        by_engine=True, planned=True, can_be_queued=True),
    "maintenance_enter": Verb("enter_maintenance", "operate", "put", "put", "{node} into maintenance", Deadline,
        title="Put {n} into maintenance",
        by_engine=True, stops_daemons=True, relieves_disk=True, planned=True, explained=True,
        deadline="10m", can_be_queued=True),
    "maintenance_exit": Verb("exit_maintenance", "operate", "take", "took", "{node} out of maintenance",
        title="Take {n} out of maintenance", by_engine=True, planned=True, can_be_queued=True),
    "order": Verb("order_node", "operate", "leave", "left", "a command for a host that is away", OrderArgs,
        title="Queue a command for {n}", mesh_wide=True),
    "withdraw_order": Verb("withdraw_order", "operate", "withdraw", "withdrew", "a command for a host", OrderRef,
        title="Withdraw {n}", mesh_wide=True),
    "tag": Verb("set_tags", "operate", "change", "changed", "the tags of {node}", Tags,
        title="Change the tags of {n}", once=True),
    "restart_daemons": Verb("restart_all_daemons", "operate", "restart", "restarted", "all daemons of {node}",
        title="Restart all daemons of {n}", by_engine=True, once=True, stops_daemons=True, relieves_disk=True, rolling=True),
    "clear_avoid": Verb("clear_avoid_list", "operate", "clear", "cleared", "the avoid list of {node}",
        title="Clear the list of slow hosts that {n} avoids", by_engine=True, once=True, changes_host=False),
    "drop_replicas": Verb("drop_replicas", "admin", "drop", "dropped", "copies of {node}", Chains,
        title="Drop copies of {n}", by_engine=True, once=True, relieves_disk=True, changes_host=False),
    "invalidate_placement": Verb("invalidate_placement", "operate", "move", "moved", "copies of {node}",
        title="Choose new hosts for the copies that {n} manages", by_engine=True, once=True, changes_host=False),
    "start": Verb("start_service", "operate", "start", "started", "a service on {node}", Service,
        title="Start {n}", relieves_disk=True),
    "stop": Verb("stop_service", "operate", "stop", "stopped", "a service on {node}", Service,
        title="Stop {n}", relieves_disk=True),
    "restart": Verb("restart_service", "operate", "restart", "restarted", "a service on {node}", Service,
        title="Restart {n}", relieves_disk=True),
    "reload": Verb("reload_unit", "operate", "reload", "reloaded", "a service on {node}", Unit,
        title="Reload {n}", once=True, relieves_disk=True),
    "enable": Verb("enable_unit", "operate", "enable", "enabled", "a service on {node}", Unit,
        title="Enable {n}", once=True),
    "disable": Verb("disable_unit", "operate", "disable", "disabled", "a service on {node}", Unit,
        title="Disable {n}", once=True),
    "stop_process": Verb("stop_process", "admin", "stop", "stopped", "a process on {node}", StopProcess,
        title="Stop {n}", once=True, relieves_disk=True),
    "forget": Verb("forget_node", "operate", "remove", "removed", "a node that was away", Forget,
        title="Forget {n}", mesh_wide=True),
    "forget_mesh": Verb("forget_mesh", "operate", "forget", "forgot", "another mesh", ForgetMesh,
        title="Forget {n}", mesh_wide=True),
    "ack": Verb("ack_alerts", "operate", "acknowledge", "acknowledged", "an alert", Ack, title="Ack {n}", mesh_wide=True),
    "silence": Verb("silence_alerts", "operate", "silence", "silenced", "alerts", Silence,
        title="Silence {n}", mesh_wide=True),
    "append": Verb("append", "append", "add", "added", "a record to a chain", Append, changes_host=False),
    "put": Verb("put", "operate", "store", "stored", "a file", Put, own_method=True, changes_host=False),
    "run": Verb("run", "admin", "run", "ran", "a command on {node}", RunArgs,
        own_method=True, once=True, relieves_disk=True),
    "copy": Verb("copy", "admin", "copy", "copied", "a file to {node}", CopyArgs, own_method=True, once=True),
    "compare": Verb("compare", "admin", "compare", "compared", "a file on {node}", CopyArgs,
        own_method=True, once=True, changes_host=False),
    "job": Verb("start_job", "admin", "start", "started", "a job", JobArgs, title="Start a job on {n}", mesh_wide=True),
    "job_pause": Verb("pause_job", "admin", "pause", "paused", "a job", JobRef, title="Pause {n}", mesh_wide=True),
    "job_resume": Verb("resume_job", "admin", "resume", "resumed", "a job", JobRef, title="Resume {n}", mesh_wide=True),
    "job_cancel": Verb("cancel_job", "admin", "cancel", "cancelled", "a job", JobRef, title="Cancel {n}", mesh_wide=True),
    "confirm": Verb("confirm", "admin", "confirm", "confirmed", "changes on {node}", ConfirmArgs,
        own_method=True, once=True),
    "invite": Verb("invite", "admin", "invite", "invited", "a host", Invite,
        mesh_wide=True, once=True, changes_host=False, own_event=True, changes_access=True),
    "admit": Verb("admit_nodes", "admin", "admit", "admitted", "a host", Admit,
        mesh_wide=True, once=True, changes_access=True),
    "remove": Verb("remove_nodes", "admin", "end", "ended", "the membership of a host", Remove,
        mesh_wide=True, once=True, relieves_disk=True, changes_access=True),
    "join": Verb("join", "admin", "use", "used", "an invitation", Join,
        own_method=True, once=True, changes_host=False, changes_access=True),
    "claim_name": Verb("claim_name", "admin", "name", "named", "an invited host", ClaimName,
        own_method=True, once=True, changes_host=False, changes_access=True),
    "rotate_key": Verb("rotate_key", "admin", "change", "changed", "the mesh key", Retire, mesh_wide=True, once=True),
    "lock_out": Verb("lock_out", "admin", "lock", "locked", "out a stolen machine", LockOutArgs,
        mesh_wide=True, changes_access=True),
    "finish_lock_out": Verb("finish_lock_out", "admin", "replace", "replaced", "the mesh key after a theft",
        FinishLockOutArgs, mesh_wide=True),
    "apply": Verb("apply_spec", "admin", "apply", "applied", "a spec", ApplySpec, mesh_wide=True),
    "set_secret": Verb("set_secret", "admin", "set", "set", "a secret", SetSecret, mesh_wide=True),
    "remove_secret": Verb("remove_secret", "admin", "remove", "removed", "a secret", SecretRef, mesh_wide=True),
    "add_contact": Verb("add_contact", "admin", "add", "added", "a contact", AddContact, mesh_wide=True),
    "remove_contact": Verb("remove_contact", "admin", "remove", "removed", "a contact", SecretRef, mesh_wide=True),
    "grant_operator": Verb("grant_operator", "admin", "grant", "granted", "an operator", Grant,
        mesh_wide=True, changes_access=True),
    "revoke_operator": Verb("revoke_operator", "admin", "revoke", "revoked", "an operator", Revoke,
        mesh_wide=True, changes_access=True),
}  # fmt: skip
"""All verbs. A build may still refuse to apply one (`unsupported`)."""

ADOPTED_STOP_VERBS = ("drain", "maintenance_enter", "restart_daemons")
"""Ops that stop the adopted units of a host without naming them. An update or a shutdown leaves those running."""
VERBS_IN_TURN = ("restart", "reload")
"""Commands on services that take one host at a time, and stop at the first failure."""
UNIT_VERBS = tuple(name for name, verb in VERBS.items() if verb.args is Unit)
_BY_WIRE = {v.wire: name for name, v in VERBS.items() if v.state is None}
_BY_STATE = {v.state: name for name, v in VERBS.items() if v.state is not None}


class Op(msgspec.Struct, frozen=True):
    """A decoded operation: the signed message, its type (`verb`) and its typed arguments."""

    message: OpMessage
    verb: str
    args: Args
    signer_role: str | None = None
    """Role of the key that signed the op; None until the target has authorised the op."""

    @property
    def op_id(self) -> str:
        return self.message.op_id

    def args_as[A](self, kind: type[A]) -> A:
        """Returns the arguments narrowed to the given type, and asserts that they have this type."""
        assert isinstance(self.args, kind), f"{self.verb} has no {kind.__name__}"
        return self.args

    @property
    def deadline_ms(self) -> int | None:
        """Maximum duration of the op, if it has one."""
        return self.args.deadline_ms if isinstance(self.args, SetState | Deadline) else None

    @property
    def reason(self) -> str | None:
        """The operator's explanation for the op, if any."""
        explained = SetState | Deadline | Cordon | Ack | Silence
        return self.args.reason if isinstance(self.args, explained) else None

    @property
    def for_ms(self) -> int | None:
        """The time for which the node is expected to be out of service, if the operator specified it."""
        return self.args.for_ms if isinstance(self.args, SetState | Deadline | Cordon) else None

    @property
    def role(self) -> str:
        return VERBS[self.verb].role

    @property
    def mesh_wide(self) -> bool:
        return VERBS[self.verb].mesh_wide

    @property
    def chains(self) -> list[str]:
        return self.args.chains if isinstance(self.args, Chains) else []


def role_suffices(role: str | None, needed: str) -> bool:
    """Returns True if `role` includes the rights of `needed`."""
    return needed in ROLE_RIGHTS.get(role or "", ())


def higher_role(role: str, other: str) -> str:
    """Returns whichever of two roles grants more rights."""
    return max(role, other, key=ROLES.index)


def new_ulid(now_ms: int, random: bytes) -> str:
    """Returns a ULID: 48 bits of time and 80 random bits (10 bytes), in 26 characters that sort by time."""
    if len(random) != 10:
        raise LocalError(f"a ULID needs 10 random bytes, not {len(random)}")
    number = (now_ms & (2**48 - 1)) << 80 | int.from_bytes(random, "big")
    return "".join(_ULID_ALPHABET[number >> shift & 31] for shift in range(125, -1, -5))


def ulid_bytes(text: str) -> bytes:
    """Returns the 16 bytes of a ULID. Raises ValueError for other text."""
    number = 0
    for char in text:
        number = number << 5 | _ULID_ALPHABET.index(char)
    if len(text) != 26 or number >> 128:
        raise ValueError(f"{text[:32]!r} is not a ULID")
    return number.to_bytes(16, "big")


def signed_ms(op_id: str) -> int:
    """Returns when a command was signed, in Unix milliseconds, from the timestamp in its id (a ULID).

    The time comes from the operator's clock.
    """
    return int.from_bytes(ulid_bytes(op_id)[:6])


def is_op_id(text: object) -> bool:
    return isinstance(text, str) and _ULID_SHAPE.fullmatch(text) is not None


def build_op(
    verb: str,
    *,
    mesh: str,
    target: str,
    op_id: str,
    nonce: str,
    now_ms: int,
    lifetime_ms: int = 60_000,
    deadline_ms: int | None = None,
    chains: list[str] | None = None,
    fields: Mapping[str, object] | None = None,
) -> bytes:
    """Encodes an operation, and returns the exact bytes to sign. Raises LocalError for an invalid verb or argument.

    `now_ms` is the target's time, from its challenge. `fields` holds further arguments by name.
    """
    spec = VERBS.get(verb)
    if spec is None:
        raise LocalError(f"{verb!r} is not a command; use one of {', '.join(VERBS)}")
    if not 0 < lifetime_ms <= LIFETIME_MAX_MS:
        raise LocalError(f"a command is valid for at most {LIFETIME_MAX_MS // 1000} s")
    args: dict[str, object] = {}
    if spec.state is not None:
        args["state"] = spec.state
    if deadline_ms is not None:
        if spec.deadline is None:
            raise LocalError(f"{verb} takes no deadline")
        args["deadline_ms"] = deadline_ms
    if spec.args is Chains:
        args["chains"] = list(chains or [])
    args |= fields or {}
    document = {
        "v": VERSION,
        "mesh": mesh,
        "target": target,
        "op": spec.wire,
        "args": args,
        "op_id": op_id,
        "issued_at_ms": now_ms,
        "expires_at_ms": now_ms + lifetime_ms,
        "nonce": nonce,
    }
    message = msgspec.json.encode(document)
    try:
        decode_op(message)
    except Refused as error:
        raise LocalError(f"{verb}: {error}") from error
    return message


def decode_op(message: bytes) -> Op:
    """Decodes an op. Raises Refused `too_large`, `malformed`, `version`, `unknown_op` or `bad_state`.

    Decoding is strict, because an unknown field or a repeated key could be a condition that this version would
    ignore.
    """
    if len(message) > MESSAGE_MAX_BYTES:
        raise Refused(
            "too_large", f"the command has {len(message)} bytes; at most {MESSAGE_MAX_BYTES} are allowed"
        )
    fields = strict_object(message)
    version = fields.get("v")
    if type(version) is int and version != VERSION:
        raise Refused("version", f"the command has format version {version}; this version reads {VERSION}")
    try:
        decoded = msgspec.convert(fields, OpMessage)
    except msgspec.ValidationError as error:
        raise Refused("malformed", f"not a command: {clean(error)[:120]}") from error
    verb = _find_verb(decoded)
    try:
        args = msgspec.convert(decoded.args, VERBS[verb].args)
    except msgspec.ValidationError as error:
        raise Refused("malformed", f"{verb}: {clean(error)[:120]}") from error
    _check_args_fit_verb(verb, args)
    return Op(decoded, verb, args)


def _check_args_fit_verb(verb: str, args: Args) -> None:
    """Raises Refused `malformed` if the arguments have valid types, but aren't allowed for this type of operation."""
    if isinstance(args, SetState) and args.deadline_ms is not None and VERBS[verb].deadline is None:
        raise Refused("malformed", f"{verb} takes no deadline")
    if isinstance(args, SetState) and (args.reason or args.for_ms) and not VERBS[verb].explained:
        raise Refused("malformed", f"{verb} takes no reason and no planned time")
    if isinstance(args, OrderArgs) and not (args.op in VERBS and VERBS[args.op].can_be_queued):
        raise Refused("malformed", f"{verb}: {args.op[:32]!a} can't be queued for a host")


def peek_op(message: bytes) -> tuple[str | None, str | None]:
    """Extracts (operation id, verb) from a refused message, for the audit log. Either is None if it can't be read."""
    try:
        fields = strict_object(message[: MESSAGE_MAX_BYTES + 1])
    except Refused:
        return None, None
    op_id = fields.get("op_id")
    wire = fields.get("op")
    args = fields.get("args")
    verb = _BY_WIRE.get(wire) if isinstance(wire, str) else None
    if wire == "set_state" and isinstance(args, dict) and isinstance(args.get("state"), str):
        verb = _BY_STATE.get(args["state"])
    return (op_id if isinstance(op_id, str) and is_op_id(op_id) else None), verb


def _find_verb(message: OpMessage) -> str:
    if message.op != "set_state":
        verb = _BY_WIRE.get(message.op)
        if verb is None:
            raise Refused("unknown_op", f"this version doesn't know the command {message.op!r}")
        return verb
    state = message.args.get("state")
    verb = _BY_STATE.get(state) if isinstance(state, str) else None
    if verb is None:
        shown = ascii(state)[:24]
        raise Refused("bad_state", f"a node can't be set to {shown}; use alive, updating or draining")
    return verb


def strict_object(message: bytes) -> dict[str, object]:
    """Parses one JSON object. Raises Refused `malformed` for anything else, or for a repeated key."""
    try:
        fields = json.loads(
            message.decode(), object_pairs_hook=_reject_repeated_keys, parse_constant=_reject_constant
        )
    except (ValueError, RecursionError) as error:
        raise Refused("malformed", f"not one UTF-8 JSON object: {clean(error)[:120]}") from error
    if not isinstance(fields, dict):
        raise Refused("malformed", "not a JSON object")
    return fields


def _reject_repeated_keys(pairs: list[tuple[str, Any]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("a key appears twice")
    return fields


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")
