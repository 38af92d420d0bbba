"""Builds and parses access records: the signed ops that decide who is an operator and who is a member. Pure."""

import hashlib
import os
from collections.abc import Mapping

import msgspec

from agent.chain.admin.admin_record import read_signer, signer_fingerprints
from agent.protocol.ops.access_args import Invite
from agent.protocol.ops.message import NAMESPACE, VERBS, Op, build_op, decode_op, new_ulid
from discovery import sshsig
from discovery.errors import Refused
from discovery.identity import Identity

ID_BYTES = 16
EARLY_MAX_MS = 5_000
"""Maximum time by which a node commits an op before the op's own date."""


class AccessRecord(msgspec.Struct, frozen=True, array_like=True):
    """The stored and transmitted form of a signed op that changes the mesh's operators or members."""

    message: bytes
    signature: str
    early_ms: int = 0
    """Time by which the record's position in the admin chain precedes its date. A revocation's cutoff is a position."""
    stored_ms: int = 0
    """Time at which a host has received the record, or 0. Unlike the record's date, the signer can't choose it."""

    @property
    def id(self) -> bytes:
        return hashlib.sha256(self.message).digest()[:ID_BYTES]


class AccessEntry(msgspec.Struct, frozen=True):
    """A parsed access record: a signed op that changes the mesh's operators or members."""

    record: AccessRecord
    id: bytes
    op: Op
    signer: sshsig.SignerKey
    keys: tuple[str, ...]
    """Fingerprints of the signing key and, for a certificate, of its CA."""
    at_ms: int


def is_access_op(op: Op) -> bool:
    """Returns True if the op changes the mesh's operators or members, and so belongs in the log of access records."""
    return VERBS[op.verb].changes_access and not (isinstance(op.args, Invite) and op.args.pub is None)


def read_entry(record: AccessRecord, mesh: str, *, checked: bool = False) -> AccessEntry:
    """Parses a record, and verifies its signature unless it was `checked` earlier. Raises Refused if it is invalid."""
    signer = read_signer(record.message, record.signature, checked=checked)
    op = decode_op(record.message)
    if not is_access_op(op):
        raise Refused("unknown_op", f"{op.verb} is no access record")
    if op.message.mesh != mesh:
        raise Refused("wrong_mesh", f"signed for mesh {op.message.mesh}")
    at_ms = op.message.issued_at_ms - min(max(record.early_ms, 0), EARLY_MAX_MS)
    return AccessEntry(record, record.id, op, signer, signer_fingerprints(signer), at_ms)


def access_message(verb: str, mesh: str, args: Mapping[str, object], now_ms: int) -> bytes:
    """Builds the message to sign for an access record that is created without a nonce from an agent.

    No node accepts this message as a command.
    """
    op_id = new_ulid(now_ms, os.urandom(10))
    return build_op(verb, mesh=mesh, target="0" * 16, op_id=op_id, nonce="0" * 32, now_ms=now_ms, fields=args)


def signed_record(
    key: Identity, verb: str, mesh: str, args: Mapping[str, object], now_ms: int
) -> AccessRecord:
    message = access_message(verb, mesh, args, now_ms)
    return AccessRecord(message, sshsig.sign(message, key, NAMESPACE))
