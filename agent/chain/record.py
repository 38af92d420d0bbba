"""The record format of a chain, which is a signed append-only log.

A record is stored as a version byte and a msgpack array. It contains an event and the hash of the previous record, and
its writer signs the record's hash. So the writer's public key is enough to detect a tampered file.

In place of a previous hash, the first record has a hash of the writer's key (`genesis_hash`). Records that are moved to
another writer's chain therefore fail verification.
"""

import hashlib
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.migrations import upgrade
from discovery.errors import RemoteError

VERSION = 1
SUPPORTED = (VERSION,)
SIGNATURE_CONTEXT = b"quarterdeck/chain/1\0"
FAILURE_KIND_PREFIX = "failure."
"""Prefix of the record kinds for a node's internal failures. The rest of the kind is the failure's source."""
DAMAGE_KIND = "chain.damage"
"""Kind of the record in which a writer declares that it has lost the records numbered `first` to `last`."""
RECORD_MAX_BYTES = 256 * 1024

type Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]
type Number = Annotated[int, Meta(ge=0, le=2**62)]
type Reason = Annotated[str, Meta(max_length=4096)]


class EmptyRecord(RemoteError):
    """Raised for a record of zero bytes."""

    code = "empty_record"

    def __init__(self) -> None:
        super().__init__("chain record of zero bytes")


class UnsupportedVersion(RemoteError):
    """Raised for a record in a format that this build does not read; `seen` is its version byte."""

    code = "unsupported_version"

    def __init__(self, seen: int, supported: tuple[int, ...] = SUPPORTED) -> None:
        outdated = "this" if seen > max(supported) else "that"
        super().__init__(
            f"chain record of version {seen}, this build reads {', '.join(map(str, supported))}; "
            f"update {outdated} node"
        )
        self.seen = seen
        self.supported = supported


class Dispatched(msgspec.Struct, frozen=True, tag="dispatched", array_like=True):
    """The recorded outcome of an action that was executed, as opposed to one that failed or was deferred."""


class Failed(msgspec.Struct, frozen=True, tag="failed", array_like=True):
    """The action was tried and failed. `retry_after_ms` is a duration, given if a retry makes sense."""

    reason: Reason
    retry_after_ms: Number | None = None


class Gated(msgspec.Struct, frozen=True, tag="gated", array_like=True):
    """The recorded outcome of an action that a rule has deferred, until the Unix time `until_ms` if known."""

    reason: Reason
    until_ms: Number | None = None


type Disposition = Dispatched | Failed | Gated
DISPATCHED = Dispatched()


class Record(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A decoded record of a chain.

    The field order is the storage format, so only append fields, with a default that is correct for old records.
    """

    id: Number
    """Sequence number in the writer's feed, starting at 1. A `chain.damage` record declares any skipped numbers."""
    kind: Annotated[str, Meta(min_length=1, max_length=64)]
    emitted_at_ms: Number
    disposition: Disposition
    prev: Hash
    """Hash of the previous record, or `genesis_hash` of the writer."""
    body: dict[str, Any] | None = None


_encode = msgspec.msgpack.Encoder()
_decode = msgspec.msgpack.Decoder(Record)


def genesis_hash(pub: bytes) -> bytes:
    """Returns the `prev` hash of the first record in the journal of the writer with the public key `pub`."""
    return hashlib.sha256(SIGNATURE_CONTEXT + b"genesis\0" + pub).digest()


def encode(record: Record) -> bytes:
    """Returns the version byte and the encoded record.

    Raises ValueError if the record is too large to be read back.
    """
    blob = bytes((VERSION,)) + _encode.encode(record)
    if len(blob) > RECORD_MAX_BYTES:
        raise ValueError(f"chain record of {len(blob)} bytes exceeds {RECORD_MAX_BYTES}")
    return blob


def decode(blob: bytes) -> Record:
    """Decodes a record, and converts it to the current format if an older release wrote it.

    Raises EmptyRecord, UnsupportedVersion or another RemoteError.
    """
    if not blob:
        raise EmptyRecord
    if blob[0] not in SUPPORTED:
        raise UnsupportedVersion(blob[0])
    if len(blob) > RECORD_MAX_BYTES:
        raise RemoteError(f"chain record of {len(blob)} bytes exceeds {RECORD_MAX_BYTES}")
    try:
        record = _decode.decode(memoryview(blob)[1:])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RemoteError(f"chain record can't be decoded: {error}") from error
    upgrade(record)
    return record


def is_readable(blob: bytes) -> bool:
    """Returns True if this version of the agent supports the format of an encoded record.

    A record in another format is neither sent to others nor treated as damage.
    """
    return bool(blob) and blob[0] in SUPPORTED


def record_hash(blob: bytes) -> bytes:
    """Returns the SHA-256 hash of an encoded record, including its version byte.

    The next record has it as `prev`.
    """
    return hashlib.sha256(SIGNATURE_CONTEXT + blob).digest()


def sign(digest: bytes, signer: Callable[[bytes], bytes]) -> bytes:
    """Returns the writer's signature over the hash of a record."""
    return signer(SIGNATURE_CONTEXT + digest)


def verify_record(
    blob: bytes, sig: bytes, *, pub: bytes, verify: Callable[[bytes, bytes, bytes], bool]
) -> tuple[Record, bytes]:
    """Returns the record and its hash.

    Raises RemoteError if the signature by `pub` does not match or the record does not decode.
    """
    digest = record_hash(blob)
    if not blob:
        raise EmptyRecord
    if not verify(pub, SIGNATURE_CONTEXT + digest, sig):
        raise RemoteError("its bytes don't fit the writer's signature")
    return decode(blob), digest
