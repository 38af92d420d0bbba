"""Builds and parses the records of the admin chain: signed ops, their results, and nodes' own reports. Pure.

An op record contains the operator's message and signature unchanged, and the committing node signs the record. Every
receiver verifies both signatures. The other body fields are copies for display, and void the record if they differ
from the signed message.

`agent.protocol.ops.message` defines the verbs. The target of a mesh-wide op is the node that commits it.
"""

import base64
import hashlib
from collections.abc import Callable
from typing import Any

import msgspec

from agent.chain.hlc import Position, Stamp, order_stamp, parse_stamp
from agent.chain.record import Record
from agent.protocol.ops.access_args import Admit, Remove
from agent.protocol.ops.job_args import JobArgs, JobRef
from agent.protocol.ops.message import NAMESPACE, VERBS, Op, decode_op
from agent.protocol.ops.op_args import Ack, ApplySpec, Forget, Service, Silence, StopProcess, Unit
from agent.protocol.ops.order_args import OrderArgs
from discovery import sshsig
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text, node_id
from discovery.sshkey import Certificate, PublicKey, Reader
from discovery.versions import LEVEL
from discovery.wording import some_names

ADMIN = "admin"
OP = "admin.op"
OWN = "admin.own"
RESULT = "admin.result"
CONTENT_MAX_BYTES = 192 * 1024
LOCATOR_SHOWN_CHARS = 200


ONE_TIME_VERBS = frozenset(name for name, verb in VERBS.items() if verb.once)
"""Verbs that the target executes once. All other verbs change the desired state."""


def op_body(
    op: Op, message: bytes, signature: str, by: str, content: bytes | None = None
) -> dict[str, object]:
    """Builds the body of a record that stores a signed op, without a timestamp. `by` is this node's name for the signer."""
    body: dict[str, object] = {
        "op_id": op.message.op_id,
        "verb": op.verb,
        "targets": [op.message.target],
        "by": by,
        "message": message,
        "signature": signature,
    }
    if content is not None:
        if len(content) > CONTENT_MAX_BYTES:
            raise Refused("too_large", f"a spec of {len(content)} bytes; at most {CONTENT_MAX_BYTES}")
        body["content"] = content
    if content is not None or op.verb == "silence" or VERBS[op.verb].changes_access:
        # The migrations need it to tell what a filter meant. Without it, the previous release
        # would also import a change of access from the chain.
        body["level"] = LEVEL
    return body


def own_body(verb: str, **fields: Any) -> dict[str, object]:
    """Builds the body of a record in which a node reports its own state, without a timestamp."""
    return {"verb": verb, **fields}


def result_body(
    op_id: str, verb: str | None, result: str, reason: str | None, code: str | None = None
) -> dict[str, object]:
    """Builds the body of a record in which an op's target node reports the result, without a timestamp."""
    return {"op_id": op_id, "verb": verb, "result": result, "reason": reason, "code": code}


def affected(op: Op, name_of: Callable[[str], str] = str) -> str | None:
    """Returns the names of the hosts, service, process or alerts that an op acts on, as text.

    Returns None if the op acts on its target node or on the whole mesh. `name_of` resolves the id of a node or an alert.
    """
    match args := op.args:
        case Service() | Unit():
            names = [f"{name_of(op.message.target)}/{args.name.rpartition(':')[2]}"]
        case StopProcess():
            names = [f"{name_of(op.message.target)}/pid:{args.pid}"]
        case JobArgs(hosts=ids) | Remove(nodes=ids) | Ack(ids=ids):
            names = [name_of(each) for each in ids]
        case JobRef():
            names = [f"job {args.job}"]
        case OrderArgs() | Forget():
            names = [args.name]
        case Admit():
            names = [node.name for node in args.nodes]
        case Silence():
            names = [args.locator[:LOCATOR_SHOWN_CHARS]]
        case _:
            return None
    return some_names(names, 3) or None


class AdminEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed record of the admin chain, ready to be validated and applied to the admin state."""

    position: Position
    """Place of the record in the order."""
    dated_ms: int
    """Commit time by the writer's clock.

    It is earlier than `position` if the writer had received future-dated records.
    """
    digest: bytes
    """Hash of the record. Two events with the same hash are the same record."""
    kind: str
    verb: str | None = None
    targets: tuple[str, ...] = ()
    op_id: str | None = None
    by: str | None = None
    fingerprint: str | None = None
    keys: tuple[str, ...] = ()
    """Fingerprints that authorise the op: that of the signing key and, for a certificate, that of its CA."""
    signer: bytes | None = None
    """Key or certificate, as the signature contains it."""
    flags: int | None = None
    """Flags of a hardware key: whether its user touched it and was verified."""
    op: Op | None = None
    message: bytes | None = None
    signature: str | None = None
    is_literal: bool = False
    """See `Silence.is_literal`."""
    unknown_builtins: tuple[str, ...] = ()
    """See `Spec.unknown_builtins`."""
    has_old_selectors: bool = False
    """See `Spec.has_old_selectors`."""
    fields: dict[str, Any] = {}
    defect: tuple[str, str] | None = None
    """Code and reason if the record is malformed or a signature is wrong; otherwise None."""


def read_event(
    record: Record, digest: bytes, writer: bytes, mesh: str, *, checked: bool = False
) -> AdminEvent | None:
    """Parses an admin chain record into an `AdminEvent`. `writer` is the public key of the node that wrote the record.

    Returns None for a record of an unknown kind without a stamp. Errors are returned in the event's `defect`, and never
    raised. `checked` skips the verification of an operator signature that was verified earlier.
    """
    body = record.body or {}
    node = node_id(writer)
    try:
        stamp = parse_stamp(body.get("hlc"))
    except RemoteError:
        if record.kind not in (OP, OWN, RESULT):
            return None
        stamp = Stamp(record.emitted_at_ms, 0)
        return AdminEvent(
            position=Position(*stamp, node, record.id),
            dated_ms=stamp.wall_ms,
            digest=digest,
            kind=record.kind,
            defect=("malformed", "no stamp"),
        )

    common: dict[str, Any] = {
        "position": Position(*order_stamp(body), node, record.id),
        "dated_ms": stamp.wall_ms,
        "digest": digest,
        "kind": record.kind,
        "verb": _text(body.get("verb"), 64),
        "op_id": _text(body.get("op_id"), 64),
        "by": _text(body.get("by"), 256),
    }
    if record.kind != OP:
        is_supported = record.kind in (OWN, RESULT)
        defect = None if is_supported else ("unsupported", f"kind {ascii(record.kind)[1:40]}")
        return AdminEvent(**common, targets=(id_text(node),), fields=body, defect=defect)
    try:
        return _read_op(common, body, node, mesh, checked)
    except QuarterdeckError as error:
        code = error.code if isinstance(error, Refused) else "malformed"
        message = body.get("message")
        signature = body.get("signature")
        return AdminEvent(
            **common,
            message=message if isinstance(message, bytes) else None,
            signature=signature if isinstance(signature, str) else None,
            defect=(code, str(error)),
        )


def _read_op(common: dict[str, Any], body: dict[str, Any], node: int, mesh: str, checked: bool) -> AdminEvent:
    """Verifies an op record, and returns its event with the `common` fields.

    Raises QuarterdeckError if it is invalid.
    """
    message = body.get("message")
    signature = body.get("signature")
    if not isinstance(message, bytes) or not isinstance(signature, str):
        raise Refused("malformed", "no signed message in it")
    signer = read_signer(message, signature, checked=checked)
    op = decode_op(message)
    _check_matches_record(op, common, body, node, mesh)
    return AdminEvent(
        **common,
        targets=(op.message.target,),
        fingerprint=signer.fingerprint,
        keys=signer_fingerprints(signer),
        signer=signer.blob,
        flags=signer.flags,
        op=op,
        is_literal=body.get("is_literal", False),
        unknown_builtins=body.get("unknown_builtins", ()),
        has_old_selectors=body.get("has_old_selectors", False),
        message=message,
        signature=signature,
    )


def _check_matches_record(op: Op, common: dict[str, Any], body: dict[str, Any], node: int, mesh: str) -> None:
    """Raises Refused if an op wasn't signed for this chain, mesh and node, or if its record's unsigned fields disagree."""
    if not VERBS[op.verb].on_admin_chain:
        raise Refused("unknown_op", f"{op.verb} does not belong in the admin chain")
    signed = op.message
    if signed.mesh != mesh:
        raise Refused("wrong_mesh", f"signed for mesh {signed.mesh}")
    if op.mesh_wide and signed.target != id_text(node):
        raise Refused("wrong_target", f"signed to be committed by node {signed.target}")
    if common["verb"] != op.verb or common["op_id"] != signed.op_id or body.get("targets") != [signed.target]:
        raise Refused("malformed", "its content differs from what was signed")
    if isinstance(op.args, ApplySpec):
        content = body.get("content")
        has_signed_spec = isinstance(content, bytes) and hashlib.sha256(content).hexdigest() == op.args.sha256
        if not has_signed_spec:
            raise Refused("malformed", "its spec differs from the one that was signed")


def read_signer(message: bytes, signature: str, *, checked: bool) -> sshsig.SignerKey:
    """Returns the key that signed an op. Raises Refused for an invalid signature, unless it was `checked` earlier."""
    signer = _signer_without_check(signature) if checked else None
    return signer or sshsig.verify(message, signature, NAMESPACE)


def signer_fingerprints(signer: sshsig.SignerKey) -> tuple[str, ...]:
    """Returns the fingerprint of a signing key and, for a certificate, that of its CA."""
    if signer.certificate is None:
        return (signer.fingerprint,)
    return signer.fingerprint, Certificate.parse(signer.certificate).ca.fingerprint


def _signer_without_check(armored: str) -> sshsig.SignerKey | None:
    """Extracts the signer's key from an SSH signature without verifying it.

    Returns None for certificates and hardware keys, whose details only a full verification provides.
    """
    try:
        reader = Reader(base64.b64decode("".join(armored.split("\n")[1:-2]), validate=True))
        reader.take(len(sshsig.MAGIC) + 4)
        blob = reader.string()
        key = PublicKey.parse(blob)
    except RemoteError, ValueError:
        return None  # for example a certificate
    if key.hardware:
        return None
    line = f"{Reader(blob).text()} {base64.b64encode(blob).decode()}"
    return sshsig.SignerKey(line, blob, blob, key.fingerprint, None)


def _text(value: Any, max_chars: int) -> str | None:
    return value[:max_chars] if isinstance(value, str) else None
