"""Wire format of gossip: the messages in a sealed datagram, and the bodies of a push/pull.

A datagram's body is a msgpack array of messages, and each message is an array that begins with its tag. Decoding checks
types and limits. A message with an unknown tag is skipped and reported, so that newer versions can add messages; a body
that isn't a list of messages is a `RemoteError`. Everything that is worth forging is signed: a record by its
subject, an ack by its sender, an accusation by its accuser. The rest (vitals, wants, nacks) changes nothing important.
"""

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
"""Maximum number of entries of a push/pull list: slightly more than the members and tombstones that a node stores."""
WANT_MAX: Final = 32
NOTE_MAX_BYTES: Final = 1_000
NOTES_MAX: Final = 512
PAST_SAMPLES: Final = 60
PAST_UNKNOWN: Final = 255

type NodeId = Annotated[int, Meta(ge=0)]
type Nonce = Annotated[int, Meta(ge=0)]
type Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
MAC_BYTES: Final = 16
type MacOrSignature = Annotated[bytes, Meta(min_length=MAC_BYTES, max_length=64)]


class Message(msgspec.Struct, frozen=True, array_like=True):
    """Base of all messages.

    Fields are encoded by position, so only append new ones, each with a default.
    """


class Ping(Message, frozen=True, tag=1):
    """Requests an ack from the node `target`. The id is included because another node may now have its address.

    `incarnation` and `version` identify the sender's current record, and `view` is a hash of its member table. The
    receiver compares them with its own data to detect missed gossip.
    """

    nonce: Nonce
    target: NodeId
    incarnation: U64
    version: U64
    view: Annotated[int, Meta(ge=0)] = 0
    vitals: Vitals | None = None
    looks: bool = False
    """True if this is a load request, whose response is `Load` instead of `Ack`."""
    accepts_mac: bool = False
    """True if the ack may have a MAC in place of the signature."""
    mac_bytes: int = MAC_BYTES
    """Unused, but fields are sent by position."""
    is_pulse: bool = False
    """True if the ping needs no ack, and only shows that its sender doesn't hang. Idle members send pulses."""


class Ack(Message, frozen=True, tag=2):
    """The response to a ping.

    `sig` covers the nonce, so even a relayed ack proves that the node is alive. It is a MAC instead of a signature if the
    ping allows that (`swim.ack_proof`).
    """

    nonce: Nonce
    node: NodeId
    incarnation: U64
    version: U64
    sig: MacOrSignature
    view: Annotated[int, Meta(ge=0)] = 0
    vitals: Vitals | None = None


class PingRequest(Message, frozen=True, tag=3):
    """SWIM's ping-req: the receiver pings `target` with this nonce, and forwards the ack."""

    nonce: Nonce
    target: NodeId


class Nack(Message, frozen=True, tag=4):
    """Reports that an indirect ping got no ack. As in Lifeguard, receiving it shows that the requester's network works."""

    nonce: Nonce


class Hello(Message, frozen=True, tag=5):
    """A join request with the sender's record. The response must sign the nonce."""

    nonce: Nonce
    record: SignedRecord


class HelloAck(Message, frozen=True, tag=6):
    """The response to a join request.

    `members` counts the members besides the sender and the joining node. The records of some of them follow in `Update`
    messages.
    """

    nonce: Nonce
    record: SignedRecord
    sig: Signature
    members: U64 = 0


class Update(Message, frozen=True, tag=7):
    """Carries a member's record, forwarded unchanged by any member."""

    record: SignedRecord


class Accuse(Message, frozen=True, tag=8):
    """A signed suspect message: `target` failed a probe, or refused TCP connections at all addresses in `refused`.

    `stamp` is the accuser's sequence number.
    """

    target: NodeId
    incarnation: U64
    accuser: NodeId
    stamp: U64
    refused: Annotated[list[tuple[Short, Port]], Meta(max_length=8)]
    sig: Signature


class Retract(Message, frozen=True, tag=9):
    """Withdraws the suspect messages that `accuser` sent about `target`, because `target` has responded.

    It covers all such messages up to the accuser's sequence number `stamp`.
    """

    target: NodeId
    incarnation: U64
    accuser: NodeId
    stamp: U64
    sig: Signature


class DeadNotice(Message, frozen=True, tag=10):
    """Tells the node `target` that the sender considers it dead at `incarnation`.

    The node can refute that by announcing a higher incarnation. Other nodes ignore the message.
    """

    target: NodeId
    incarnation: U64


class Goodbye(Message, frozen=True, tag=11):
    """A leave message, with the sender's record in the state Leaving. The response is `GoodbyeAck`."""

    nonce: Nonce
    record: SignedRecord


class GoodbyeAck(Message, frozen=True, tag=12):
    """Acknowledges a leave message (`Goodbye`)."""

    nonce: Nonce


class Want(Message, frozen=True, tag=13):
    """Requests the newest records of these nodes."""

    ids: Annotated[list[NodeId], Meta(max_length=WANT_MAX)]


class Load(Message, frozen=True, tag=14):
    """A member's load metrics, which are unsigned and only for display.

    This is the response to a load request (a `Ping` with the flag `looks`). `seq` is a sequence number that orders
    the reports of one incarnation.
    """

    node: NodeId
    incarnation: U64
    seq: U64
    vitals: Vitals
    past: Annotated[bytes, Meta(max_length=PAST_SAMPLES)] = b""
    """Recent CPU load: one byte per 5 seconds, the newest last, in units of 0.5 %; 255 is unknown."""


class Note(Message, frozen=True, tag=15):
    """An application message that gossip carries: a lease claim or a mesh summary.

    The receiving application (`Delegate`) verifies the signature in `body`. `age_ms` is the time since the message was
    created; each forwarding node adds its own delay.
    """

    topic: Annotated[int, Meta(ge=0, le=255)]
    subject: Short
    body: Annotated[bytes, Meta(max_length=NOTE_MAX_BYTES)]
    age_ms: Annotated[int, Meta(ge=0, le=2**32 - 1)] = 0


type AnyMessage = (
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
    """A dead or departed member, as sent in a state sync: its last record and the suspect messages about it.

    If the member left gracefully, `record` is the record with which it announced the leave.
    """

    record: SignedRecord
    evidence: Evidence
    age_s: U64 = 0
    accusations: Annotated[list[Accuse], Meta(max_length=8)] = []


type Digest = Annotated[list[tuple[NodeId, U64, U64]], Meta(max_length=SYNC_ENTRIES_MAX)]


class SyncRequest(msgspec.Struct, frozen=True, array_like=True):
    """A push/pull request, with a digest of the sender's member table.

    `members` has (id, incarnation, version), and `tombs` has (id, incarnation, has left). `complete` is False if some
    tombstones were omitted.
    """

    record: SignedRecord
    members: Digest
    tombs: Digest
    complete: bool = True
    notes: Annotated[list[Note], Meta(max_length=NOTES_MAX)] = []


class SyncResponse(msgspec.Struct, frozen=True, array_like=True):
    """A push/pull response: the records that the requester lacks, and the ids whose records the responder needs.

    If `more` is True, the response was truncated and the push/pull should be repeated.
    """

    record: SignedRecord
    records: Annotated[list[SignedRecord], Meta(max_length=SYNC_ENTRIES_MAX)]
    tombs: Annotated[list[Tomb], Meta(max_length=SYNC_ENTRIES_MAX)]
    wants: Annotated[list[NodeId], Meta(max_length=WANT_MAX)] = []
    more: bool = False
    notes: Annotated[list[Note], Meta(max_length=NOTES_MAX)] = []


_encode = msgspec.msgpack.Encoder().encode
_body_decoder = msgspec.msgpack.Decoder(Annotated[list[AnyMessage], Meta(max_length=MESSAGES_MAX)])
_raw_parts_decoder = msgspec.msgpack.Decoder(Annotated[list[msgspec.Raw], Meta(max_length=MESSAGES_MAX)])
_message_decoder = msgspec.msgpack.Decoder(AnyMessage)
_untyped_decoder = msgspec.msgpack.Decoder()
_request_decoder = msgspec.msgpack.Decoder(SyncRequest)
_response_decoder = msgspec.msgpack.Decoder(SyncResponse)
_DECODE_ERRORS = (msgspec.MsgspecError, ValueError, RecursionError, OverflowError)
HEADER_MAX_BYTES: Final = 3


def encode(message: AnyMessage) -> bytes:
    """Encodes one gossip message. The function `join` combines such messages into a datagram's body."""
    return _encode(message)


def join(parts: Iterable[bytes]) -> bytes:
    """Combines encoded messages into a datagram's body, by prepending a header of at most HEADER_MAX_BYTES."""
    parts = list(parts)
    count = len(parts)
    # The header of a msgpack array: fixarray, or array 16.
    head = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return head + b"".join(parts)


def decode(body: bytes) -> tuple[list[AnyMessage], dict[str, int]]:
    """Decodes a datagram's body, and returns (messages, number of skipped messages by reason code).

    Unknown and malformed messages are skipped. Raises RemoteError if the body is too long or isn't a list of messages.
    """
    if len(body) > BODY_MAX_BYTES:
        raise RemoteError(f"gossip body of {len(body)} bytes exceeds {BODY_MAX_BYTES}")
    try:
        return _body_decoder.decode(body), {}
    except _DECODE_ERRORS:
        return _decode_singly(body)


def _decode_singly(body: bytes) -> tuple[list[AnyMessage], dict[str, int]]:
    """Decodes a body message by message, and skips the messages that are unknown or malformed."""
    try:
        parts = _raw_parts_decoder.decode(body)
    except _DECODE_ERRORS as error:
        raise RemoteError(f"gossip body can't be decoded: {error}") from None
    messages: list[AnyMessage] = []
    skipped: dict[str, int] = {}
    for part in parts:
        try:
            messages.append(_message_decoder.decode(part))
        except _DECODE_ERRORS:
            code = "unknown_message" if _has_unknown_tag(part) else "malformed_message"
            skipped[code] = skipped.get(code, 0) + 1
    return messages, skipped


def _has_unknown_tag(part: msgspec.Raw) -> bool:
    try:
        fields = _untyped_decoder.decode(part)
    except _DECODE_ERRORS:
        return False
    return (
        isinstance(fields, list) and bool(fields) and type(fields[0]) is int and fields[0] not in KNOWN_TAGS
    )


def encode_sync(body: SyncRequest | SyncResponse | Tomb | SignedRecord) -> bytes:
    """Encodes the request or response of a state sync (push/pull), or one of its entries, as msgpack."""
    return _encode(body)


def decode_request(body: bytes) -> SyncRequest:
    """Returns the decoded push/pull request. Raises RemoteError if it isn't one."""
    try:
        _check_sync_size(body)
        return _request_decoder.decode(body)
    except _DECODE_ERRORS as error:
        raise RemoteError(f"push/pull request can't be decoded: {error}") from None


def decode_response(body: bytes) -> SyncResponse:
    """Returns the decoded push/pull response. Raises RemoteError if it isn't one."""
    try:
        _check_sync_size(body)
        return _response_decoder.decode(body)
    except _DECODE_ERRORS as error:
        raise RemoteError(f"push/pull response can't be decoded: {error}") from None


def _check_sync_size(body: bytes) -> None:
    if len(body) > SYNC_MAX_BYTES:
        raise ValueError(f"{len(body)} bytes exceed {SYNC_MAX_BYTES}")


_THREE_U64 = Pack(">QQQ")
_FOUR_U64 = Pack(">QQQQ")


def ack_statement(mesh: str, nonce: int, node: int, incarnation: int) -> bytes:
    """Returns the bytes that the signature or MAC of an `Ack` message covers."""
    return b"quarterdeck/ack/1\0" + mesh.encode() + b"\0" + _THREE_U64.pack(nonce, node, incarnation)


def hello_statement(mesh: str, nonce: int, requester: int, node: int) -> bytes:
    """Returns the bytes that `node` signs when it responds to a join request from `requester`.

    They omit the node record in the response, which is signed separately.
    """
    return b"quarterdeck/hello/1\0" + mesh.encode() + b"\0" + _THREE_U64.pack(nonce, requester, node)


def accuse_statement(
    mesh: str, target: int, incarnation: int, accuser: int, stamp: int, refused: list[Addr]
) -> bytes:
    """Returns the bytes that the node `accuser` signs to report that it suspects `target` has failed."""
    head = (
        b"quarterdeck/accuse/1\0"
        + mesh.encode()
        + b"\0"
        + _FOUR_U64.pack(target, incarnation, accuser, stamp)
    )
    return head + _encode(refused)


def retract_statement(mesh: str, target: int, incarnation: int, accuser: int, stamp: int) -> bytes:
    """Returns the bytes that the node `accuser` signs to withdraw its reports that `target` may have failed."""
    return (
        b"quarterdeck/seen/1\0" + mesh.encode() + b"\0" + _FOUR_U64.pack(target, incarnation, accuser, stamp)
    )
