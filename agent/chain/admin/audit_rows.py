"""Builds the rows of the audit log, and exports them as files that `ssh-keygen -Y verify` can check.

Rows come from the admin chain, and from journals, which have the refusals and the ops that only one node recorded.
The export contains the exact signed bytes, so an auditor needn't trust this program.
"""

import base64
import contextlib
import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.chain.admin.admin_record import ADMIN, OP, OWN, AdminEvent, affected
from agent.chain.admin.admin_rules import VoidReason
from agent.chain.admin.admin_state import AdminState, Revocation, parse_grant
from agent.chain.hlc import Position
from agent.chain.journal.effects import EFFECT_KIND, effect_key
from agent.chain.record import Record
from agent.protocol.api.audit import AuditRecord
from agent.protocol.lists.list_spec import Row
from agent.protocol.ops.access_args import Admit, KnownRecords, LockOutArgs, Remove
from agent.protocol.ops.job_args import JobArgs, JobRef
from agent.protocol.ops.message import NAMESPACE, decode_op, is_op_id, signed_ms
from agent.protocol.ops.op_args import (
    Ack,
    Args,
    Chains,
    ForgetMesh,
    Grant,
    Revoke,
    Silence,
    StopProcess,
    Unit,
)
from agent.protocol.ops.order_args import OrderArgs, OrderRef
from agent.protocol.ops.secret_args import AddContact, SecretRef, SetSecret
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

type Outcome = tuple[str | None, str | None, str | None, int | None]
"""Result, reason and code of an op, and the exit status of a command."""
type OutcomeLookup = Callable[[int, str], Outcome]
"""Returns the outcome of an op at a node. Only the op's target reports it."""
REACH = "reach"
"""The audit log's op name for `qd reach`, which is not a signed op."""
ACCEPTED_KIND = "control.op"
REFUSED_KIND = "control.refused"
type Signers = MutableMapping[bytes, str | None]
"""Fingerprint of the signing key by hash of message and signature; None if the signature is invalid."""
_SHARED_OUTCOMES: dict[Outcome, Outcome] = {
    (word, None, None, None): (word, None, None, None) for word in ("done", "accepted", "refused")
}


class AuditEntry(NamedTuple):
    """An index entry that locates the record of one audit row."""

    at_ms: int
    op_id: str
    chain: str
    """The admin chain, or a node's own chain."""
    node: int
    number: int
    verdict: VoidReason | None = None


class AuditIndex:
    """A compact index of the audit log. Each admin event and each journal record must be added only once."""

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
        """Indexes an admin event, unless it is an op's result. `verdict` is the reason why the event is invalid, or None."""
        position = event.position
        op_id = event.op_id or ""
        self._chained.append(
            AuditEntry(event.dated_ms, op_id, ADMIN, position.node, position.number, verdict)
        )
        self._ids.add(op_id)

    def add_result(self, node: int, body: Mapping[str, Any]) -> None:
        """Adds the body of a valid RESULT record of a node."""
        self._chain_outcomes[node, _text(body.get("op_id")) or ""] = _outcome(body)

    def add_record(self, chain: str, node: int, record: Record) -> None:
        """Indexes a record from a node's journal: an accepted or refused op, or an op's result or later effect."""
        body = record.body or {}
        op_id = _text(body.get("op_id")) or ""
        if record.kind == "control.result":
            self._journal_outcomes[node, op_id] = _outcome(body)
        elif record.kind == EFFECT_KIND:
            # An effect can have a start record and an end record, but gets only one row.
            if (node, effect_key(body)) not in self._journal_outcomes:
                self._effects.append(AuditEntry(record.emitted_at_ms, op_id, chain, node, record.id))
            self._journal_outcomes[node, effect_key(body)] = _outcome(body)
        elif record.kind in (ACCEPTED_KIND, REFUSED_KIND):
            entry = AuditEntry(record.emitted_at_ms, op_id, chain, node, record.id)
            entries = self._accepted if record.kind == ACCEPTED_KIND else self._refused
            entries.append(entry)

    def outcome(self, node: int, op_id: str) -> Outcome:
        """Returns the outcome that a node reported for an op. All fields are None if there is no report."""
        key = (node, op_id)
        return self._chain_outcomes.get(key) or self._journal_outcomes.get(key) or (None, None, None, None)

    def entries(self) -> list[AuditEntry]:
        """Returns all entries, oldest first. An op on the admin chain is not listed a second time from a journal."""
        journal_only = (entry for entry in self._accepted if entry.op_id not in self._ids)
        entries = [*self._chained, *journal_only, *self._refused, *self._effects]
        return sorted(entries, key=lambda entry: (entry.at_ms, entry.op_id))


def without_bytes(row: AuditRecord) -> AuditRecord:
    """Returns the row without the signed bytes and their signature."""
    stripped = row.copy()
    stripped.pop("message", None)
    stripped.pop("signature", None)
    return stripped


def operator_rows(state: AdminState, last_of: Mapping[str, Position | None]) -> list[Row]:
    """Returns the rows of `qd operators`: the active keys, and then the revoked keys.

    `last_of` has the position of each key's newest valid record, by fingerprint.
    """
    rows: list[Row] = [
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
        for grant in sorted(state.roster.values(), key=lambda grant: (grant.comment, grant.fingerprint))
    ]
    for cut in sorted(state.cuts.values(), key=lambda cut: cut.at):
        revocation = {
            "by": cut.by,
            "at_ms": _revoked_ms(cut),
            "op_id": cut.op_id,
            "upto": position_json(cut.upto),
        }
        rows.append(
            dict.fromkeys(("role", "line", "by", "at_ms", "last"))
            | {
                "fingerprint": cut.fingerprint,
                "comment": cut.held and cut.held.comment,
                "revoked": revocation,
            }
            | {"granted_by": list(cut.held.granted_by) if cut.held else []}
        )
    return rows


def _revoked_ms(cut: Revocation) -> int:
    """Returns the time at which a revocation was signed, as encoded in its op id.

    The time in the revocation's position may be later, if the chain has future-dated records.
    """
    return signed_ms(str(cut.op_id)) if is_op_id(cut.op_id) else cut.at.wall_ms


def position_json(position: Position | None) -> list[int | str] | None:
    """Converts a record's position to `[wall_ms, counter, node id, number]`, the JSON form used in signed ops."""
    if position is None:
        return None
    return [position.wall_ms, position.counter, id_text(position.node), position.number]


# --- rows of records


def _event_outcome(
    event: AdminEvent, target: str | None, verdict: VoidReason | None, outcomes: OutcomeLookup
) -> tuple[str | None, str | None, str | None]:
    """Returns the (result, reason, code) columns of an admin event's row."""
    target_id = int(target, 16) if target is not None else -1
    result, reason, code, _ = outcomes(target_id, event.op_id or "")
    if verdict is not None:
        return "void", str(verdict), verdict.code
    if event.kind == OWN:
        result = _text(event.fields.get("state") or event.fields.get("result") or "done")
        return result, _text(event.fields.get("reason")), code
    # For a job, "done" only means that the job has started.
    if result is None or (event.verb == "job" and result == "done"):
        result = "accepted"
    return result, reason, code


def row_of_event(event: AdminEvent, verdict: VoidReason | None, outcomes: OutcomeLookup) -> AuditRecord:
    """Returns the audit row of an admin chain record."""
    target = event.targets[0] if event.targets else None
    result, reason, code = _event_outcome(event, target, verdict, outcomes)
    if event.op is None:
        subject = "".join(f"{key} {event.fields[key]}" for key in ("order", "spec") if key in event.fields)
    else:
        subject = _subject(event.op.args)
        if event.op.reason is not None:
            reason = "; ".join(filter(None, (event.op.reason, reason)))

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
        "affects": None if event.op is None else affected(event.op),
        "message": event.message,
        "signature": event.signature,
    }


def _subject(args: Args) -> str:
    """Describes what an op acts on, such as a job, a key or a secret, for the op's row in the audit log.

    Returns "" for the ops that the row's target and result columns already describe.
    """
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
                grant, _ = parse_grant(args.line)
                return f"role {grant.role} for {grant.comment} ({grant.fingerprint})"
        case Revoke():
            return args.fingerprint
        case Admit():
            return some_names([node.name for node in args.nodes])
        case Remove(known=KnownRecords(key=key)):
            return f"unseen records of {key}"
        case Remove():
            return some_names(args.nodes)
        case LockOutArgs():
            stolen = f"{some_names(args.stolen)} stolen, " if args.stolen else ""
            return f"{stolen}keeping {counted(len(args.hosts), 'host')}"
        case Ack():
            return some_names(args.ids)
        case Silence():
            return args.locator
        case SetSecret() | AddContact() | SecretRef() | ForgetMesh() | Unit():
            return args.name
        case StopProcess():
            return f"pid {args.pid}, SIG{args.signal}"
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
        "affects": None,
    }
    if record.kind == REFUSED_KIND:
        row["result"] = "refused"
        row["reason"] = ": ".join(filter(None, (_text(body.get("code")), _text(body.get("reason")))))
        command = _text(body.get("command"))
        if command:
            row["reason"] = f"{row['reason']}; command: {command}"
        return row

    is_effect = record.kind == EFFECT_KIND
    key = effect_key(body) if is_effect else row["op_id"] or ""
    row["result"], reason, row["code"], row["status"] = outcomes(node, key)
    row["reason"] = ": ".join(filter(None, (_text(body.get("command")), reason))) or None
    if is_effect:
        return row | {"target": row["node"]}

    row["message"], row["signature"] = _signed_bytes(body)
    with contextlib.suppress(QuarterdeckError):
        row["affects"] = affected(decode_op(row["message"] or b""))
    signer = _signer_fingerprint(row["message"], row["signature"], signers)
    row["verified"] = None if row["op"] == REACH else signer is not None
    row["fingerprint"] = row["fingerprint"] or signer  # the record of a put has no fingerprint
    return row


def _signed_bytes(body: Mapping[str, Any]) -> tuple[bytes | None, str | None]:
    message = body.get("message")
    signature = body.get("signature")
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


def _signer_fingerprint(message: bytes | None, signature: str | None, cache: Signers) -> str | None:
    """Returns the fingerprint of the signing key, or None if the signature is invalid.

    The result is cached, because consoles poll the audit log.
    """
    if message is None or signature is None:
        return None
    key = hashlib.sha256(b"%d " % len(message) + message + signature.encode()).digest()
    if key not in cache:
        signer = _verify_signature(message, signature)
        cache[key] = None if signer is None else signer.fingerprint
    return cache[key]


def _outcome(body: Mapping[str, Any]) -> Outcome:
    status = body["status"] if isinstance(body.get("status"), int) else None
    outcome = (_text(body.get("result")), _text(body.get("reason")), _text(body.get("code")), status)
    return _SHARED_OUTCOMES.get(outcome, outcome)


def _text(value: object) -> str | None:
    return value[:4096] if isinstance(value, str) else None


# --- export


def export(rows: Iterable[AuditRecord], directory: Path) -> int:
    """Writes audit rows that include their signed bytes to a directory, and returns the number of exported ops.

    The files are `<op_id>.json`, `<op_id>.json.sig`, `allowed_signers`, a README and `audit.json`. An op with an
    invalid signature or an unknown key appears only in `audit.json`. Raises LocalError if writing fails.
    """
    files = _export_files(rows)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (directory / name).write_bytes(content)
    except OSError as error:
        raise LocalError(
            f"export {directory}: {error.strerror}; specify a directory that you can write to"
        ) from error
    return sum(1 for name in files if name.endswith(".sig"))


def _export_files(rows: Iterable[AuditRecord]) -> dict[str, bytes]:
    """Returns the content of each file of an export, by file name."""
    summary: list[AuditRecord] = []
    signers: dict[str, set[str]] = {}
    files: dict[str, bytes] = {}
    for row in rows:
        summary.append(without_bytes(row))
        message = row.get("message")
        signature = row.get("signature")
        op_id = row.get("op_id")
        key = _verify_signature(message, signature)
        if key is None or not isinstance(message, bytes) or not is_op_id(op_id) or _is_unknown_key(row):
            continue
        name = _file_name(str(op_id), files, message)
        if name in files:
            continue
        files[name] = message
        files[f"{name}.sig"] = str(signature).encode()
        signers.setdefault(_allowed_signer(key), set()).update(_principals(row.get("operator")))

    signer_lines = []
    for line, names in sorted(signers.items()):
        principals = "*" if "cert-authority" in line else ",".join(sorted(names))
        signer_lines.append(f"{principals} {line}\n")
    files[ALLOWED_SIGNERS] = "".join(signer_lines).encode()
    files["README"] = README.encode()
    files["audit.json"] = msgspec.json.format(msgspec.json.encode(summary), indent=1)
    return files


def _file_name(op_id: str, files: Mapping[str, bytes], message: bytes) -> str:
    """Returns the file name for a message, with a numeric suffix if a different message has the same op id."""
    name = f"{op_id}.json"
    number = 1
    while files.get(name, message) != message:
        number += 1
        name = f"{op_id}-{number}.json"
    return name


def _is_unknown_key(row: AuditRecord) -> bool:
    """Returns True if the op in an audit row is invalid because an unknown key signed it."""
    return row.get("result") == "void" and row.get("code") == "unknown_key"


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
    """Returns a key's principals for `allowed_signers`: the generic `operator`, and the operator's sanitised name."""
    own = re.sub(r"[^A-Za-z0-9@._+-]", "_", operator) if isinstance(operator, str) else ""
    return {PRINCIPAL, own} - {""}
