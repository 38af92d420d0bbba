"""Records of the admin chain: an operator's signed op with the stamp of the node that commits it, or a node's
statement about itself.

The committing node signs the record, in its own feed, and the record contains the operator's message and
signature unchanged. So it has two signatures, and every node that receives it verifies both. The other fields
of the body serve lists only. If they differ from the signed bytes, the record is void. The verbs are those of
`agent.core.ops.message`. The target of an op is a node, or for an op on the whole mesh the node that commits it.
Pure.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Any

import msgspec

from agent.chain.hlc import Position, Stamp, order_stamp, parse_stamp
from agent.chain.record import Record
from agent.core.ops.message import NAMESPACE, VERBS, ApplySpec, Op, decode_op
from discovery import sshsig
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.identity import id_text, node_id
from discovery.levels import LEVEL
from discovery.sshkey import Certificate, PublicKey, Reader

ADMIN = "admin"
OP = "admin.op"
OWN = "admin.own"
RESULT = "admin.result"
CONTENT_MAX_BYTES = 192 * 1024


ONE_TIME_VERBS = frozenset(name for name, verb in VERBS.items() if verb.once)
"""Verbs that the target executes once. The fold only lists them; all others change the desired state."""


def op_body(
    op: Op, message: bytes, signature: str, by: str, content: bytes | None = None
) -> dict[str, object]:
    """Returns the body of an OP record without its stamp. `by` is the name of the signer at the committing
    node."""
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
    if content is not None or op.verb == "silence":
        body["level"] = LEVEL
    return body


def own_body(verb: str, **fields: Any) -> dict[str, object]:
    """Returns the body of an OWN record without its stamp: a node's statement about itself."""
    return {"verb": verb, **fields}


def result_body(op_id: str, verb: str | None, result: str, reason: str | None) -> dict[str, object]:
    """Returns the body of a RESULT record without its stamp: the result of an op at its target."""
    return {"op_id": op_id, "verb": verb, "result": result, "reason": reason}


class AdminEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One record of the admin chain in the form that the fold uses."""

    position: Position
    """Place of the record in the order."""
    dated_ms: int
    """Time of the record by its node's clock. It is earlier than the position if the node knew records with
    later dates."""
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
    level: int = 0
    """For a spec or a silence: the level of the node that committed it; 0 before 0.6.0."""
    fields: dict[str, Any] = {}
    defect: tuple[str, str] | None = None
    """Code and reason if the record is malformed or a signature is wrong; otherwise None."""


def read_event(
    record: Record, digest: bytes, writer: bytes, mesh: str, *, checked: bool = False
) -> AdminEvent | None:
    """Returns a record from the feed of `writer` (32-byte key) as an event. The operator's signature is
    verified unless `checked` says that it was before. Never raises: `defect` holds the error. Returns None for
    a record that has no place in the order."""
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
    facts: dict[str, Any] = {
        "position": Position(*order_stamp(body), node, record.id),
        "dated_ms": stamp.wall_ms,
        "digest": digest,
        "kind": record.kind,
        "verb": _text(body.get("verb"), 64),
        "op_id": _text(body.get("op_id"), 64),
        "by": _text(body.get("by"), 256),
    }
    if record.kind != OP:
        own = record.kind in (OWN, RESULT)
        wrong = None if own else ("unsupported", f"kind {ascii(record.kind)[1:40]}")
        return AdminEvent(**facts, targets=(id_text(node),), fields=body, defect=wrong)
    try:
        return _read_op(facts, body, node, mesh, checked)
    except QuarterdeckError as error:
        code = error.code if isinstance(error, Refused) else "malformed"
        message, signature = body.get("message"), body.get("signature")
        return AdminEvent(
            **facts,
            message=message if isinstance(message, bytes) else None,
            signature=signature if isinstance(signature, str) else None,
            defect=(code, str(error)),
        )


def _read_op(facts: dict[str, Any], body: dict[str, Any], node: int, mesh: str, checked: bool) -> AdminEvent:
    message, signature, content = body.get("message"), body.get("signature"), body.get("content")
    if not isinstance(message, bytes) or not isinstance(signature, str):
        raise Refused("malformed", "no signed message in it")
    signer = _signer_without_check(signature) if checked else None
    signer = signer or sshsig.verify(message, signature, NAMESPACE)
    op = decode_op(message)
    if not VERBS[op.verb].on_admin_chain:
        raise Refused("unknown_op", f"{op.verb} does not belong in the admin chain")
    asked = op.message
    if asked.mesh != mesh:
        raise Refused("wrong_mesh", f"signed for mesh {asked.mesh}")
    if op.mesh_wide and asked.target != id_text(node):
        raise Refused("wrong_target", f"signed to be committed by node {asked.target}")
    if facts["verb"] != op.verb or facts["op_id"] != asked.op_id or body.get("targets") != [asked.target]:
        raise Refused("malformed", "its content differs from what was signed")
    if isinstance(op.args, ApplySpec) and (
        not isinstance(content, bytes) or hashlib.sha256(content).hexdigest() != op.args.sha256
    ):
        raise Refused("malformed", "its spec differs from the one that was signed")
    keys: tuple[str, ...] = (signer.fingerprint,)
    if signer.certificate is not None:
        keys += (Certificate.parse(signer.certificate).ca.fingerprint,)
    level = body.get("level")
    return AdminEvent(
        **facts,
        targets=(asked.target,),
        fingerprint=signer.fingerprint,
        keys=keys,
        signer=signer.blob,
        flags=signer.flags,
        op=op,
        level=level if isinstance(level, int) else 0,
        message=message,
        signature=signature,
    )


def _signer_without_check(armored: str) -> sshsig.SignerKey | None:
    """Returns the key that a signature names, without verifying it again, or None if that is not enough."""
    try:
        reader = Reader(base64.b64decode("".join(armored.split("\n")[1:-2]), validate=True))
        reader.take(len(sshsig.MAGIC) + 4)
        blob = reader.string()
        key = PublicKey.parse(blob)
    except (RemoteError, ValueError):
        return None  # for example a certificate
    if key.hardware:
        return None
    line = f"{Reader(blob).text()} {base64.b64encode(blob).decode()}"
    return sshsig.SignerKey(line, blob, blob, key.fingerprint, None)


def _text(value: Any, most: int) -> str | None:
    return value[:most] if isinstance(value, str) else None
