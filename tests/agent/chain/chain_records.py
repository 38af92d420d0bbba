"""Admin records as operators and nodes make them, for the tests of the chain rooms. Keys are the same at every run."""

from functools import cache
from typing import Any

from agent.chain.admin import admin_record
from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.admin_fold import AdminFold
from agent.chain.admin.admin_record import AdminEvent
from agent.chain.hlc import Stamp
from agent.chain.record import DISPATCHED, Record, encode, record_hash
from agent.protocol.ops.message import NAMESPACE, build_op, decode_op, new_ulid
from discovery import sshsig
from discovery.identity import Identity, id_text

MESH = "alpha"
NOW_MS = 1_750_000_000_000
NODES = [Identity.from_seed(bytes([n]) * 32) for n in range(1, 6)]
OPS1, OPS2, STRANGER = (Identity.from_seed(bytes([n]) * 32) for n in (11, 12, 13))
"""Two admins of the mesh, and somebody whose key is not in its roster."""
NONCE = "0" * 32


def line(key: Identity, name: str, role: str = "admin") -> str:
    """A line of the roster."""
    return f'environment="QD_ROLE={role}" {key.pub_openssh(name)}'


GENESIS = [line(OPS1, "ops1"), line(OPS2, "ops2")]


@cache
def fingerprint(key: Identity) -> str:
    return sshsig.verify(b"x", sshsig.sign(b"x", key, NAMESPACE), NAMESPACE).fingerprint


def ulid(number: int, at_ms: int = NOW_MS) -> str:
    return new_ulid(at_ms, number.to_bytes(10, "big"))


def node_op(verb: str, number: int, target: Identity, at_ms: int = NOW_MS, **more: Any) -> bytes:
    """The bytes of an op on a node."""
    op_id = ulid(number, at_ms)
    return build_op(
        verb, mesh=MESH, target=id_text(target.id), op_id=op_id, nonce=NONCE, now_ms=at_ms, **more
    )


def mesh_op(
    verb: str, args: dict[str, Any], number: int, commits: Identity, at_ms: int = NOW_MS, mesh: str = MESH
) -> bytes:
    """The bytes of an op on the mesh."""
    op_id = ulid(number, at_ms)
    return build_op(
        verb, mesh=mesh, target=id_text(commits.id), op_id=op_id, nonce=NONCE, now_ms=at_ms, fields=args
    )


def body_of(message: bytes, signer: Identity, by: str = "", content: bytes | None = None) -> dict[str, Any]:
    """The body of a record of that op, without its stamp."""
    signature = sshsig.sign(message, signer, NAMESPACE)
    return admin_record.op_body(decode_op(message), message, signature, by or fingerprint(signer), content)


def event(
    node: Identity, number: int, stamp: Stamp, body: dict[str, Any], kind: str = admin_record.OP
) -> AdminEvent:
    """The event of the record with that number in the feed of `node`."""
    record = Record(
        id=number,
        kind=kind,
        emitted_at_ms=stamp.wall_ms,
        disposition=DISPATCHED,
        prev=bytes(32),
        body={**body, "hlc": list(stamp)},
    )
    found = admin_record.read_event(record, record_hash(encode(record)), node.pub, MESH)
    assert found is not None
    return found


def access_of(events=(), genesis=GENESIS) -> AccessSet:
    """The access set of a node that received the events in their order."""
    ordered = sorted(events, key=lambda each: (each.position, each.digest))
    records = [
        AccessRecord(each.message, each.signature) for each in ordered if each.defect is None and each.op
    ]
    return AccessSet(MESH, genesis if isinstance(genesis, str) else "\n".join(genesis)).merged(records).access


def folded(events=(), genesis=GENESIS, **options) -> AdminFold:
    fold = AdminFold(genesis, access_of(events, genesis).state, **options)
    fold.add(events)
    fold.advance()
    return fold
