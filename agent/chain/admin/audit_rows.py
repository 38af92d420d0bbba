"""The rows of the audit, and its export to files that the standard `ssh-keygen -Y verify` checks.

Rows come from the admin chain, with the verdict of the fold on each record, and from journals: ops that only
one node accepted, and every refusal with its reason. The export contains the exact signed bytes, so a reader
needs no trust in this program.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.chain.admin.admin_record import ADMIN, OP, OWN, AdminEvent
from agent.chain.admin.admin_rules import VoidReason
from agent.chain.admin.admin_state import AdminState, Revocation, parse_grant
from agent.chain.hlc import Position
from agent.chain.journal.effects import EFFECT_KIND, effect_key
from agent.chain.record import Record
from agent.core.api.audit import AuditRecord
from agent.core.lists.list_spec import Row
from agent.core.ops.job_args import JobArgs, JobRef
from agent.core.ops.lock_out_args import LockOutArgs
from agent.core.ops.message import (
    NAMESPACE,
    Ack,
    Args,
    Chains,
    ForgetMesh,
    Grant,
    Revoke,
    Silence,
    is_op_id,
    signed_ms,
)
from agent.core.ops.order_args import OrderArgs, OrderRef
from agent.core.ops.secret_args import AddContact, SecretRef, SetSecret
from discovery import sshsig
from discovery.errors import LocalError, QuarterdeckError, RemoteError
from discovery.identity import id_text
from discovery.sshkey import Certificate, PublicKey
from discovery.wording import counted, some_names

COLUMNS = ("at_ms", "op_id", "op", "target", "operator", "result", "reason", "verified")
PRINCIPAL = "operator"
ALLOWED_SIGNERS = "allowed_signers"
README = (
    "One file per signed command (OP_ID.json) and its signature (OP_ID.json.sig). Check one with:"
    " ssh-keygen -Y verify -f allowed_signers -I operator -n quarterdeck-op"
    " -O verify-time=$(date -d @$(grep -o '\"issued_at_ms\":[0-9]*' OP_ID.json | tr -dc 0-9 | head -c 10) +%Y%m%d%H%M%S)"
    " -s OP_ID.json.sig < OP_ID.json (if a certificate signed: -I with one of its principals)."
    " audit.json lists all commands, also the refused ones.\n"
)

Outcome = tuple[str | None, str | None, str | None, int | None]
"""Result, reason and code of an op, and the exit status of a command."""
OutcomeLookup = Callable[[int, str], Outcome]
"""Returns the outcome of an op at a node. Only the op's target reports it."""
REACH = "reach"
"""Name under which the audit lists `qd reach`, which nobody signs."""
ACCEPTED_KIND = "control.op"
REFUSED_KIND = "control.refused"
Signers = MutableMapping[bytes, str | None]
"""Fingerprint of the signing key by hash of message and signature; None if the signature is invalid."""
_SHARED_OUTCOMES: dict[Outcome, Outcome] = {
    (word, None, None, None): (word, None, None, None) for word in ("done", "accepted", "refused")
}


class AuditEntry(NamedTuple):
    """Place and time of one row, without its content."""

    at_ms: int
    op_id: str
    chain: str
    """The admin chain, or a node's own chain."""
    node: int
    number: int
    verdict: VoidReason | None = None


class AuditIndex:
    """The list of an audit without any signed bytes. Each event of the admin chain and each journal record is
    added once."""

    def __init__(self) -> None:
        self._chain_outcomes: dict[tuple[int, str], Outcome] = {}
        self._journal_outcomes: dict[tuple[int, str], Outcome] = {}
        """Outcomes that were read from journals."""
        self._chained: list[AuditEntry] = []
        self._accepted: list[AuditEntry] = []
        self._refused: list[AuditEntry] = []
        self._effects: list[AuditEntry] = []
        self._ids: set[str] = set()
        """Ids of the ops on the admin chain."""

    def add_event(self, event: AdminEvent, verdict: VoidReason | None) -> None:
        """Adds a record of the admin chain that is no RESULT, with the reason why it is void."""
        position, op_id = event.position, event.op_id or ""
        where = (ADMIN, position.node, position.number)
        self._chained.append(AuditEntry(event.dated_ms, op_id, *where, verdict))
        self._ids.add(op_id)

    def add_result(self, node: int, body: Mapping[str, Any]) -> None:
        """Adds the body of a valid RESULT record of a node."""
        self._chain_outcomes[node, _text(body.get("op_id")) or ""] = _outcome(body)

    def add_record(self, chain: str, node: int, record: Record) -> None:
        """Adds a record of a node's own chain."""
        body = record.body or {}
        op_id = _text(body.get("op_id")) or ""
        if record.kind == "control.result":
            self._journal_outcomes[node, op_id] = _outcome(body)
        elif record.kind == EFFECT_KIND:
            if (node, effect_key(body)) not in self._journal_outcomes:
                self._effects.append(AuditEntry(record.emitted_at_ms, op_id, chain, node, record.id))
            self._journal_outcomes[node, effect_key(body)] = _outcome(body)
        elif record.kind in (ACCEPTED_KIND, REFUSED_KIND):
            entry = AuditEntry(record.emitted_at_ms, op_id, chain, node, record.id)
            (self._accepted if record.kind == ACCEPTED_KIND else self._refused).append(entry)

    def outcome(self, node: int, op_id: str) -> Outcome:
        """Returns the outcome that a node reported for an op, or None for all parts."""
        key = (node, op_id)
        return self._chain_outcomes.get(key) or self._journal_outcomes.get(key) or (None, None, None, None)

    def entries(self) -> list[AuditEntry]:
        """Returns all entries, oldest first. An op on the admin chain is not listed a second time from a
        journal."""
        taken = (entry for entry in self._accepted if entry.op_id not in self._ids)
        return sorted([*self._chained, *taken, *self._refused, *self._effects], key=lambda entry: entry[:2])


def without_bytes(row: AuditRecord) -> AuditRecord:
    """Returns the row without the signed bytes and their signature."""
    stripped = row.copy()
    stripped.pop("message", None)
    stripped.pop("signature", None)
    return stripped


def operator_rows(state: AdminState, last_of: Mapping[str, Position | None]) -> list[Row]:
    """Returns the rows of `qd operators`: the roster with the role of each key and who granted it, then the
    revoked keys. `last` is the position of a key's newest valid record, as a revocation names it."""
    listed: list[Row] = [
        {
            "fingerprint": grant.fingerprint,
            "role": grant.role,
            "comment": grant.comment,
            "line": grant.line,
            "by": grant.by,
            "at_ms": grant.at_ms,
            "last": position_json(last_of.get(grant.fingerprint)),
            "revoked": None,
            "granted_by": list(grant.granted_by),
        }
        for grant in sorted(state.roster.values(), key=lambda g: (g.comment, g.fingerprint))
        if grant.fingerprint not in state.cuts  # a rebuilt mesh has cuts for keys of its genesis
    ]
    for cut in sorted(state.cuts.values(), key=lambda c: c.at):
        gone = {"by": cut.by, "at_ms": _revoked_ms(cut), "op_id": cut.op_id, "upto": position_json(cut.upto)}
        listed.append(
            dict.fromkeys(("role", "line", "by", "at_ms", "last"))
            | {"fingerprint": cut.fingerprint, "comment": cut.held and cut.held.comment, "revoked": gone}
            | {"granted_by": list(cut.held.granted_by) if cut.held else []}
        )
    return listed


def _revoked_ms(cut: Revocation) -> int:
    """Returns the time when a revocation was signed, from its op id. Its position may be later, because it
    stands behind everything that its node knew."""
    return signed_ms(str(cut.op_id)) if is_op_id(cut.op_id) else cut.at.wall_ms


def position_json(position: Position | None) -> list[int | str] | None:
    """Returns a position in the form used in signed bytes."""
    if position is None:
        return None
    return [position.wall_ms, position.counter, id_text(position.node), position.number]


# --- rows of records


def row_of_event(event: AdminEvent, verdict: VoidReason | None, outcomes: OutcomeLookup) -> AuditRecord:
    """Returns the row of an admin chain record."""
    target = event.targets[0] if event.targets else None
    by = int(target, 16) if target is not None else -1
    result, reason, code, _ = outcomes(by, event.op_id or "")
    if verdict is not None:
        result, reason, code = "void", str(verdict), verdict.code
    elif event.kind == OWN:
        result = _text(event.fields.get("state") or event.fields.get("result") or "done")
        reason = _text(event.fields.get("reason"))
    elif result is None or (event.verb == "job" and result == "done"):  # the job has only begun
        result = "accepted"
    if event.op is not None and event.op.reason is not None:
        reason = "; ".join(filter(None, (event.op.reason, reason)))
    own = "".join(f"{key} {event.fields[key]}" for key in ("order", "spec") if key in event.fields)
    subject = own if event.op is None else _subject(event.op.args)
    return {
        "at_ms": event.dated_ms,
        "op_id": event.op_id,
        "op": event.verb,
        "target": target,
        "operator": event.by or event.fingerprint,
        "result": result,
        "reason": reason,
        "verified": event.fingerprint is not None if event.kind == OP else None,
        "node": id_text(event.position.node),
        "fingerprint": event.fingerprint,
        "position": position_json(event.position),
        "subject": _text(subject or None),
        "code": code,
        "message": event.message,
        "signature": event.signature,
    }


def _subject(args: Args) -> str:
    """Returns what an op is about, where its target and its result don't say that."""
    match args:
        case JobArgs():
            return f"{str(args) or args.verb}, on {counted(len(args.hosts), 'host')}"
        case JobRef():
            return f"job {args.job}"
        case OrderArgs():
            return f"{args.op.replace('_', ' ')} for {args.name}"
        case OrderRef():
            return f"order {args.order}"
        case Grant():
            with contextlib.suppress(QuarterdeckError):
                grant = parse_grant(args.line)[0]
                return f"role {grant.role} for {grant.comment} ({grant.fingerprint})"
        case Revoke():
            return args.fingerprint
        case LockOutArgs():
            stolen = f"{some_names(args.stolen)} stolen, " if args.stolen else ""
            return f"{stolen}keeping {counted(len(args.hosts), 'host')}"
        case Ack():
            return some_names(args.ids)
        case Silence():
            return args.locator
        case SetSecret() | AddContact() | SecretRef() | ForgetMesh():
            return args.name
        case Chains():
            return some_names(args.chains)
    return ""


def row_of_record(node: int, record: Record, outcomes: OutcomeLookup, signers: Signers) -> AuditRecord:
    """Returns the row of a journal record: an op that the node accepted or refused, or a later effect of one."""
    body = record.body or {}
    row: AuditRecord = {
        "at_ms": record.emitted_at_ms,
        "op_id": _text(body.get("op_id")),
        "op": _text(body.get("op")),
        "target": _text(body.get("target")),
        "operator": _text(body.get("operator") or body.get("by") or body.get("fingerprint")),
        "result": None,
        "reason": None,
        "verified": None,
        "node": id_text(node),
        "fingerprint": _text(body.get("fingerprint")),
        "position": None,
        "subject": None,
        "code": _text(body.get("code")),
    }
    if record.kind == REFUSED_KIND:
        row["result"] = "refused"
        row["reason"] = ": ".join(filter(None, (_text(body.get("code")), _text(body.get("reason")))))
        if command := _text(body.get("command")):
            row["reason"] = f"{row['reason']}; command: {command}"
        return row
    is_effect = record.kind == EFFECT_KIND
    key = effect_key(body) if is_effect else row["op_id"] or ""
    row["result"], reason, row["code"], row["status"] = outcomes(node, key)
    row["reason"] = ": ".join(filter(None, (_text(body.get("command")), reason))) or None
    if is_effect:
        return row | {"target": row["node"]}
    row["message"], row["signature"] = _signed_bytes(body)
    signer = _signer_fingerprint(row["message"], row["signature"], signers)
    row["verified"] = None if row["op"] == REACH else signer is not None
    row["fingerprint"] = row["fingerprint"] or signer  # the record of a put has no fingerprint
    return row


def _signed_bytes(body: Mapping[str, Any]) -> tuple[bytes | None, str | None]:
    message, signature = body.get("message"), body.get("signature")
    if isinstance(signature, bytes):
        signature = signature.decode("ascii", "replace")
    return message if isinstance(message, bytes) else None, signature if isinstance(signature, str) else None


def _verify_signature(message: object, signature: object) -> sshsig.SignerKey | None:
    if not isinstance(message, bytes) or not isinstance(signature, str):
        return None
    try:
        return sshsig.verify(message, signature, NAMESPACE)
    except QuarterdeckError:
        return None


def _signer_fingerprint(message: bytes | None, signature: str | None, known: Signers) -> str | None:
    """Returns the fingerprint of the key that signed these bytes, or None if the signature is invalid. The
    result is kept in `known`, because a console asks for the audit again and again."""
    if message is None or signature is None:
        return None
    key = hashlib.sha256(b"%d " % len(message) + message + signature.encode()).digest()
    if key not in known:
        signer = _verify_signature(message, signature)
        known[key] = None if signer is None else signer.fingerprint
    return known[key]


def _outcome(body: Mapping[str, Any]) -> Outcome:
    status = body["status"] if isinstance(body.get("status"), int) else None
    found = (_text(body.get("result")), _text(body.get("reason")), _text(body.get("code")), status)
    return _SHARED_OUTCOMES.get(found, found)


def _text(value: object) -> str | None:
    return value[:4096] if isinstance(value, str) else None


# --- export


def export(found: Iterable[AuditRecord], place: Path) -> int:
    """Writes rows, read `with_bytes`, to a directory and returns the number of exported ops. The files are
    `<op_id>.json`, `<op_id>.json.sig`, `allowed_signers`, a README and `audit.json`. An op with an invalid
    signature, or by a key that no roster and no host knew, appears only in `audit.json`. Raises LocalError if
    the directory can't be written."""
    listed: list[AuditRecord] = []
    signers: dict[str, set[str]] = {}
    files: dict[str, bytes] = {}
    for row in found:
        message, signature = row.get("message"), row.get("signature")
        listed.append(without_bytes(row))
        op_id, key = row.get("op_id"), _verify_signature(message, signature)
        if key is None or not isinstance(message, bytes) or not is_op_id(op_id) or _is_unknown_key(row):
            continue
        name = next(_file_names(str(op_id), files, message))
        if name in files:
            continue
        files[name] = message
        files[f"{name}.sig"] = str(signature).encode()
        signers.setdefault(_allowed_signer(key), set()).update(_principals(row.get("operator")))
    files[ALLOWED_SIGNERS] = "".join(
        f"{','.join(sorted(names))} {line}\n" if "cert-authority" not in line else f"* {line}\n"
        for line, names in sorted(signers.items())
    ).encode()
    files["README"] = README.encode()
    files["audit.json"] = msgspec.json.format(msgspec.json.encode(listed), indent=1)
    try:
        place.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (place / name).write_bytes(content)
    except OSError as error:
        raise LocalError(
            f"export {place}: {error.strerror}; specify a directory that you can write to"
        ) from error
    return sum(1 for name in files if name.endswith(".sig"))


def _file_names(op_id: str, files: Mapping[str, bytes], message: bytes) -> Iterator[str]:
    """Yields the file name of a message: always the same for the same bytes, and a different one for other
    bytes with the same op id."""
    number = 1
    while True:
        name = f"{op_id}.json" if number == 1 else f"{op_id}-{number}.json"
        if files.get(name, message) == message:
            yield name
        number += 1


def _is_unknown_key(row: AuditRecord) -> bool:
    """Versions up to 0.3.0 send the code only at the start of the reason."""
    code = row.get("code", str(row.get("reason")).partition(":")[0])
    return row.get("result") == "void" and code == "unknown_key"


def _allowed_signer(key: sshsig.SignerKey) -> str:
    """Returns the part of an `allowed_signers` line that names a key, or the authority of a certificate."""
    options = f'namespaces="{NAMESPACE}"'
    if key.certificate is None:
        return f"{options} {key.line}"
    authority: PublicKey = Certificate.parse(key.certificate).ca
    return f"cert-authority,{options} {_openssh_key(authority.blob)}"


def _openssh_key(blob: bytes) -> str:
    size = int.from_bytes(blob[:4], "big")
    if size > len(blob) - 4:
        raise RemoteError("not a key")
    return f"{blob[4 : 4 + size].decode('ascii')} {base64.b64encode(blob).decode()}"


def _principals(operator: object) -> set[str]:
    """Returns the names with which `ssh-keygen -Y verify -I` finds a key: one common name, and the operator's
    own."""
    own = re.sub(r"[^A-Za-z0-9@._+-]", "_", operator) if isinstance(operator, str) else ""
    return {PRINCIPAL, own} - {""}
