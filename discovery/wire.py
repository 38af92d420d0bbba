"""Wire format of gossip: the messages in a sealed datagram, and the bodies of a push/pull.

A datagram's body is a msgpack array of messages, and each message is an array that begins with its tag. Decoding checks
types and limits. A message with an unknown tag is skipped and reported, so that newer versions can add messages; a body
that isn't a list of messages is a `RemoteError`. Everything that a liar could profit from is signed: a record by its
subject, an ack by its sender, an accusation by its accuser. The rest (vitals, wants, nacks) changes nothing important.
"""

from __future__ import annotations

from collections.abc import Iterable
from struct import Struct as Pack
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from discovery.errors import RemoteError
from discovery.lifecycle import Evidence
from discovery.member import U64, Addr, Port, Short, SignedRecord, Vitals

BODY_MAX_BYTES: Final = 1_400
"""Longest body that is decoded. This program's own bodies have at most 1,200 bytes with the seal."""
MESSAGES_MAX: Final = 64
SYNC_MAX_BYTES: Final = 1_000_000
"""Longest push/pull body that is accepted; a frame of a link holds 1 MiB."""
SYNC_ENTRIES_MAX: Final = 20_100
"""Most entries of a push/pull list: slightly more than the members and tombstones that a node stores."""
WANT_MAX: Final = 32
NOTE_MAX_BYTES: Final = 1_000
NOTES_MAX: Final = 512
PAST_SAMPLES: Final = 60
PAST_UNKNOWN: Final = 255

NodeId = Annotated[int, Meta(ge=0)]
Nonce = Annotated[int, Meta(ge=0)]
Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
MAC_BYTES: Final = 16
MacOrSignature = Annotated[bytes, Meta(min_length=MAC_BYTES, max_length=64)]


class Message(msgspec.Struct, frozen=True, array_like=True):
    """Base of all messages. The order of fields is the wire order, so only append fields, with a default that is true
    for older senders."""


class Ping(Message, frozen=True, tag=1):
    """Asks `target` for an ack. The id is needed because an address may have a new owner. The other fields tell the
    sender's newest record and view hash, so that either side notices missed updates at the next probe."""

    nonce: Nonce
    target: NodeId
    incarnation: U64
    version: U64
    view: Annotated[int, Meta(ge=0)] = 0
    vitals: Vitals | None = None
    looks: bool = False
    """True for a load request: answer with `Load`, not with an ack."""
    accepts_mac: bool = False
    """True if the ack may have a MAC in place of the signature."""
    mac_bytes: Annotated[int, Meta(ge=MAC_BYTES, le=64)] = 64
    """Length of that MAC. Version 0.3.0 ignores this, and answers with 64 bytes."""


class Ack(Message, frozen=True, tag=2):
    """Answers a ping. `sig` covers the nonce, so it proves life to the creator of the nonce, even if the ack is relayed.
    It is a MAC if the ping accepts one (`swim.ack_proof`)."""

    nonce: Nonce
    node: NodeId
    incarnation: U64
    version: U64
    sig: MacOrSignature
    view: Annotated[int, Meta(ge=0)] = 0
    vitals: Vitals | None = None


class PingRequest(Message, frozen=True, tag=3):
    """Asks the receiver to ping `target` with this nonce, and to pass on the ack."""

    nonce: Nonce
    target: NodeId


class Nack(Message, frozen=True, tag=4):
    """Answers a ping request if `target` hasn't answered yet: so the sender's own network works."""

    nonce: Nonce


class Hello(Message, frozen=True, tag=5):
    """Introduces the sender by its record. The answer is bound to this nonce."""

    nonce: Nonce
    record: SignedRecord


class HelloAck(Message, frozen=True, tag=6):
    """Answers a hello. `members` is the number of other members that the sender knows; some follow as updates."""

    nonce: Nonce
    record: SignedRecord
    sig: Signature
    members: U64 = 0


class Update(Message, frozen=True, tag=7):
    """Carries a member's record, passed on unchanged by any member."""

    record: SignedRecord


class Accuse(Message, frozen=True, tag=8):
    """Reports that `accuser` got no answer from `target` (`refused` is empty), or that it had a connect refused at each
    address in `refused`.

    `stamp` grows with each accusation of one accuser.
    """

    target: NodeId
    incarnation: U64
    accuser: NodeId
    stamp: U64
    refused: Annotated[list[tuple[Short, Port]], Meta(max_length=8)]
    sig: Signature


class Retract(Message, frozen=True, tag=9):
    """Retracts all accusations of `target` by this accuser up to `stamp`, because `target` has answered."""

    target: NodeId
    incarnation: U64
    accuser: NodeId
    stamp: U64
    sig: Signature


class DeadNotice(Message, frozen=True, tag=10):
    """Tells `target` that it is dead in the sender's view at this incarnation. Other receivers ignore the message."""

    target: NodeId
    incarnation: U64


class Goodbye(Message, frozen=True, tag=11):
    """Announces that the sender leaves, by its signed record in state Leaving; answered with `GoodbyeAck`."""

    nonce: Nonce
    record: SignedRecord


class GoodbyeAck(Message, frozen=True, tag=12):
    """Acknowledges a goodbye."""

    nonce: Nonce


class Want(Message, frozen=True, tag=13):
    """Asks for the newest records of these nodes."""

    ids: Annotated[list[NodeId], Meta(max_length=WANT_MAX)]


class Load(Message, frozen=True, tag=14):
    """Carries a member's vitals, unsigned and for display only. `seq` grows within an incarnation. Answers a ping with
    `looks` set; version 0.1.0 gossips it."""

    node: NodeId
    incarnation: U64
    seq: U64
    vitals: Vitals
    past: Annotated[bytes, Meta(max_length=PAST_SAMPLES)] = b""
    """Recent processor load: one byte per 5 seconds, the newest last, in units of 0.5 %; 255 is unknown."""


class Note(Message, frozen=True, tag=15):
    """Carries soft state: a lease claim or a mesh's summary. `body` is signed, and the owner of the topic judges it.
    `age_ms` is the time since its creation; each node that passes it on adds the time for which it kept the note."""

    topic: Annotated[int, Meta(ge=0, le=255)]
    subject: Short
    body: Annotated[bytes, Meta(max_length=NOTE_MAX_BYTES)]
    age_ms: Annotated[int, Meta(ge=0, le=2**32 - 1)] = 0


AnyMessage = (
    Ping
    | Ack
    | PingRequest
    | Nack
    | Hello
    | HelloAck
    | Update
    | Accuse
    | Retract
    | DeadNotice
    | Goodbye
    | GoodbyeAck
    | Want
    | Load
    | Note
)
KNOWN_TAGS: Final = frozenset(range(1, 16))


class Tomb(msgspec.Struct, frozen=True, array_like=True):
    """A tombstone in a push/pull: the last known record (after a goodbye, the goodbye itself), and the accusations."""

    record: SignedRecord
    evidence: Evidence
    age_s: U64 = 0
    accusations: Annotated[list[Accuse], Meta(max_length=8)] = []


Digest = Annotated[list[tuple[NodeId, U64, U64]], Meta(max_length=SYNC_ENTRIES_MAX)]


class SyncRequest(msgspec.Struct, frozen=True, array_like=True):
    """The sender's table: (id, incarnation, version) of members and tombstones. `complete` is False if some tombstones
    are left out; then absence from the list means nothing."""

    record: SignedRecord
    members: Digest
    tombs: Digest
    complete: bool = True
    notes: Annotated[list[Note], Meta(max_length=NOTES_MAX)] = []


class SyncAnswer(msgspec.Struct, frozen=True, array_like=True):
    """Records that the requester lacks, and ids that the answering node wants. `more` is True if not everything fitted:
    repeat the push/pull."""

    record: SignedRecord
    records: Annotated[list[SignedRecord], Meta(max_length=SYNC_ENTRIES_MAX)]
    tombs: Annotated[list[Tomb], Meta(max_length=SYNC_ENTRIES_MAX)]
    wants: Annotated[list[NodeId], Meta(max_length=WANT_MAX)] = []
    more: bool = False
    notes: Annotated[list[Note], Meta(max_length=NOTES_MAX)] = []


_encode = msgspec.msgpack.Encoder().encode
_body = msgspec.msgpack.Decoder(Annotated[list[AnyMessage], Meta(max_length=MESSAGES_MAX)])
_parts = msgspec.msgpack.Decoder(Annotated[list[msgspec.Raw], Meta(max_length=MESSAGES_MAX)])
_one = msgspec.msgpack.Decoder(AnyMessage)
_loose = msgspec.msgpack.Decoder()
_request = msgspec.msgpack.Decoder(SyncRequest)
_answer = msgspec.msgpack.Decoder(SyncAnswer)
_BAD = (msgspec.MsgspecError, ValueError, RecursionError, OverflowError)
HEADER_MAX_BYTES: Final = 3


def encode(message: AnyMessage) -> bytes:
    """Returns one encoded message, for `join`."""
    return _encode(message)


def join(parts: Iterable[bytes]) -> bytes:
    """Returns a body of encoded messages. It is at most HEADER_MAX_BYTES longer than their sum."""
    parts = list(parts)
    count = len(parts)
    head = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return head + b"".join(parts)


def decode(body: bytes) -> tuple[list[AnyMessage], dict[str, int]]:
    """Returns the messages of a body, and the number of skipped ones by reason code. Raises RemoteError if it isn't a
    body."""
    if len(body) > BODY_MAX_BYTES:
        raise RemoteError(f"gossip body of {len(body)} bytes exceeds {BODY_MAX_BYTES}")
    try:
        return _body.decode(body), {}
    except _BAD:
        return _decode_singly(body)


def _decode_singly(body: bytes) -> tuple[list[AnyMessage], dict[str, int]]:
    try:
        parts = _parts.decode(body)
    except _BAD as error:
        raise RemoteError(f"gossip body can't be decoded: {error}") from None
    messages: list[AnyMessage] = []
    skipped: dict[str, int] = {}
    for part in parts:
        try:
            messages.append(_one.decode(part))
        except _BAD:
            code = "unknown_message" if _is_unknown(part) else "malformed_message"
            skipped[code] = skipped.get(code, 0) + 1
    return messages, skipped


def _is_unknown(part: msgspec.Raw) -> bool:
    try:
        loose = _loose.decode(part)
    except _BAD:
        return False
    return isinstance(loose, list) and bool(loose) and type(loose[0]) is int and loose[0] not in KNOWN_TAGS


def encode_sync(body: SyncRequest | SyncAnswer | Tomb | SignedRecord) -> bytes:
    """Returns an encoded push/pull body, or a part of one whose length is needed."""
    return _encode(body)


def decode_request(body: bytes) -> SyncRequest:
    """Returns the decoded push/pull request. Raises RemoteError if it isn't one."""
    try:
        _refuse_long(body)
        return _request.decode(body)
    except _BAD as error:
        raise RemoteError(f"push/pull request can't be decoded: {error}") from None


def decode_answer(body: bytes) -> SyncAnswer:
    """Returns the decoded push/pull answer. Raises RemoteError if it isn't one."""
    try:
        _refuse_long(body)
        return _answer.decode(body)
    except _BAD as error:
        raise RemoteError(f"push/pull response can't be decoded: {error}") from None


def _refuse_long(body: bytes) -> None:
    if len(body) > SYNC_MAX_BYTES:
        raise ValueError(f"{len(body)} bytes exceed {SYNC_MAX_BYTES}")


_QQQ = Pack(">QQQ")
_QQQQ = Pack(">QQQQ")


def ack_statement(mesh: str, nonce: int, node: int, incarnation: int) -> bytes:
    """Returns the bytes that an ack signs."""
    return b"quarterdeck/ack/1\0" + mesh.encode() + b"\0" + _QQQ.pack(nonce, node, incarnation)


def hello_statement(mesh: str, nonce: int, asker: int, node: int) -> bytes:
    """Returns the bytes that the answer to a hello signs. Its record has a signature of its own."""
    return b"quarterdeck/hello/1\0" + mesh.encode() + b"\0" + _QQQ.pack(nonce, asker, node)


def accuse_statement(
    mesh: str, target: int, incarnation: int, accuser: int, stamp: int, refused: list[Addr]
) -> bytes:
    """Returns the bytes that an accuser signs."""
    head = b"quarterdeck/accuse/1\0" + mesh.encode() + b"\0" + _QQQQ.pack(target, incarnation, accuser, stamp)
    return head + _encode(refused)


def retract_statement(mesh: str, target: int, incarnation: int, accuser: int, stamp: int) -> bytes:
    """Returns the bytes that an accuser signs for a retraction."""
    return b"quarterdeck/seen/1\0" + mesh.encode() + b"\0" + _QQQQ.pack(target, incarnation, accuser, stamp)
