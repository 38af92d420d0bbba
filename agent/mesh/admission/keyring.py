"""The keys that encrypt a mesh's gossip: the key ring, its rotation steps, its wire format and its file.

A rotation takes two steps, and each creates a new generation of the ring. In an odd generation, the next key is
distributed and can decrypt, while the primary key still encrypts. In the following even generation, the next key has
become the primary key, and the old key only decrypts until it retires. The second step is deterministic, so every node
that takes it builds the same ring.

The ring is stored in the text file `config/meshes/<mesh>/mesh.key`, with mode 0600. If the key was never rotated, the
file has only the first line::

    BASE64                              the primary key
    generation N
    next BASE64 RETIRE_MS               the next key, and how long the primary key stays valid after the switch
    old BASE64 RETIRE_MS UNTIL_MS       an old key, valid until UNTIL_MS (Unix time), but for at most RETIRE_MS

Nodes with the same configuration folder share the file. Writers lock the folder, and never lower the generation.
"""

import base64
import binascii
import contextlib
import hashlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.protocol.ops.op_args import RETIRE_MIN_MS
from agent.system.files.small_files import locked_folder
from agent.system.home import read_private, write_private
from agent.system.home.own_keys import file_version
from agent.text.quantities import DEADLINE_MAX_MS
from discovery.errors import LocalError, Refused, RemoteError
from discovery.seal import KEY_BYTES, Keyring

logger = logging.getLogger(__name__)


RETIRE_MAX_MS = DEADLINE_MAX_MS
OLD_KEYS_MAX = 6
"""Maximum number of old keys that are still valid. At this limit, further rotations are refused."""
RING_CONTEXT = b"quarterdeck/ring/1\0"
RING_MAX_BYTES = 1024

type Key = Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
type RetireMs = Annotated[int, Meta(ge=0, le=RETIRE_MAX_MS)]
type RingOrder = tuple[int, bytes]
"""The version of a ring: (generation, checksum). If two rings differ, the one with the greater version wins."""


class OldKey(msgspec.Struct, frozen=True, array_like=True):
    """A replaced key, which still decrypts packets for `retire_ms` after a node has switched to the new key."""

    raw: Key
    retire_ms: RetireMs


class Ring(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One version (generation) of a mesh's gossip encryption keys: the primary, the next and the old keys.

    Fields are serialized by position, so their order must not change.
    """

    mesh: Annotated[str, Meta(max_length=64)]
    generation: Annotated[int, Meta(ge=0, le=2**53)]
    primary: Key
    next: Key | None = None
    retire_ms: RetireMs = 0
    """Time for which `primary` still decrypts packets after the switch to `next`."""
    old: Annotated[tuple[OldKey, ...], Meta(max_length=OLD_KEYS_MAX + 1)] = ()

    @property
    def spreading(self) -> bool:
        """True while the next key is being distributed, and isn't used for encryption yet."""
        return self.next is not None

    @property
    def order(self) -> RingOrder:
        """The key ring's version: (generation, checksum). If two rings differ, the one with the greater version wins.

        The checksum excludes the old keys, because each node retires them independently.
        """
        parts = (str(self.generation).encode(), self.primary, self.next or b"")
        return self.generation, hashlib.sha256(RING_CONTEXT + b"|".join(parts)).digest()[:8]

    def secrets(self) -> list[bytes]:
        """Returns all keys that can decrypt packets, starting with the key that is used for encryption."""
        return [self.primary, *([self.next] if self.next else []), *(key.raw for key in self.old)]

    def keyring(self) -> Keyring:
        return Keyring(self.secrets())


def key_checksum(raw: bytes) -> bytes:
    """Returns an 8-byte hash with which secret keys can be compared without revealing them."""
    return hashlib.sha256(b"quarterdeck/key-mark/1\0" + raw).digest()[:8]


def start_rotation(ring: Ring, new_key: bytes, retire_ms: int) -> Ring:
    """Returns the key ring for the first step of a rotation, in which `new_key` is distributed but not yet used.

    `retire_ms` is how long the current key stays valid after the switch. It also caps the lifetime of older keys,
    because an excluded host could otherwise rejoin with one of them. Raises Refused `rotating` or `too_many_keys`.
    """
    if ring.spreading:
        raise Refused("rotating", f"the key of mesh {ring.mesh} is already being rotated")
    if len(ring.old) >= OLD_KEYS_MAX:
        raise Refused(
            "too_many_keys",
            f"{OLD_KEYS_MAX} old keys of mesh {ring.mesh} are still valid; wait until one expires",
        )
    old = tuple(OldKey(key.raw, min(key.retire_ms, retire_ms)) for key in ring.old)
    return msgspec.structs.replace(
        ring, generation=ring.generation + 1, next=new_key, retire_ms=retire_ms, old=old
    )


def start_urgent_rotation(ring: Ring, new_key: bytes) -> Ring:
    """Returns a key ring that introduces `new_key` and expires all other keys as early as possible.

    Unlike `start_rotation`, this works even if a rotation is in progress or there are too many old keys, so a thief
    can't block it in those ways.
    """
    # Some members may already seal with the next key of an unfinished rotation.
    old = (OldKey(ring.next, RETIRE_MIN_MS),) if ring.next else ()
    return Ring(
        mesh=ring.mesh,
        generation=ring.generation + (2 if ring.spreading else 1),
        primary=ring.primary,
        next=new_key,
        retire_ms=RETIRE_MIN_MS,
        old=old,
    )


def switch_ring(ring: Ring) -> Ring:
    """Returns the key ring for the second step of a rotation, in which the new key becomes the primary key.

    The result is the same on every node.
    """
    if ring.next is None:
        raise LocalError("this ring has no next key")
    old = (*ring.old, OldKey(ring.primary, ring.retire_ms))
    return Ring(mesh=ring.mesh, generation=ring.generation + 1, primary=ring.next, old=old)


class StoredRing(msgspec.Struct, frozen=True):
    """A key ring with expiry times. `until_ms` maps each replaced key to its expiry on this host's wall clock."""

    ring: Ring
    until_ms: dict[bytes, int]

    def remaining_ms(self, now_ms: int) -> list[int]:
        """Returns the time until each old key retires, in the key ring's order.

        Each time is capped at the key's `retire_ms`, in case the clock was set back.
        """
        return [min(key.retire_ms, max(0, self.until_ms[key.raw] - now_ms)) for key in self.ring.old]

    def without_retired(self, now_ms: int) -> StoredRing:
        """Returns the key ring without the old keys that have expired."""
        remaining = zip(self.ring.old, self.remaining_ms(now_ms), strict=True)
        old = tuple(key for key, ms in remaining if ms > 0)
        if len(old) == len(self.ring.old):
            return self
        return StoredRing(
            msgspec.structs.replace(self.ring, old=old), {key.raw: self.until_ms[key.raw] for key in old}
        )


def received_keys(ring: Ring, left_ms: list[int], now_ms: int) -> StoredRing:
    """Returns a key ring from another node, with the expiry times of its old keys on this host's clock.

    `left_ms` holds the remaining lifetime of each old key.
    """
    until = {
        key.raw: now_ms + min(key.retire_ms, max(0, ms)) for key, ms in zip(ring.old, left_ms, strict=True)
    }
    return StoredRing(ring, until)


def advance_keys(stored: StoredRing, ring: Ring, now_ms: int) -> StoredRing:
    """Returns the new key ring `ring`, which succeeds `stored`, with an expiry time for each of its old keys.

    A newly replaced key expires after its full `retire_ms`. The expiry times in `stored` are never extended.
    """
    latest_ms = {key.raw: now_ms + key.retire_ms for key in ring.old}
    return StoredRing(
        ring, {raw: min(until, stored.until_ms.get(raw, until)) for raw, until in latest_ms.items()}
    )


# --- between members


class SignedRing(msgspec.Struct, frozen=True, array_like=True):
    """The wire format of a key ring: its encoded bytes, the mesh identity's signature, and each old key's remaining time."""

    blob: Annotated[bytes, Meta(max_length=RING_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]
    left_ms: Annotated[list[RetireMs], Meta(max_length=OLD_KEYS_MAX + 1)]


_encode = msgspec.msgpack.Encoder().encode
_signed_ring_decoder = msgspec.msgpack.Decoder(SignedRing)
_ring_decoder = msgspec.msgpack.Decoder(Ring)


def pack_ring(stored: StoredRing, sign: Callable[[bytes], bytes], now_ms: int) -> bytes:
    """Serializes and signs a key ring.

    The result contains the secret keys, so send it only over SSH, never by gossip.
    """
    blob = _encode(stored.ring)
    return _encode(SignedRing(blob, sign(RING_CONTEXT + blob), stored.remaining_ms(now_ms)))


def unpack_ring(
    data: bytes, mesh: str, mesh_pub: bytes, verify: Callable[[bytes, bytes, bytes], bool], now_ms: int
) -> StoredRing:
    """Decodes and verifies the result of `pack_ring`.

    Raises RemoteError if the data is malformed, and Refused `wrong_mesh` or `other_identity` if it is from another
    mesh.
    """
    try:
        signed = _signed_ring_decoder.decode(data)
        ring = _ring_decoder.decode(signed.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"key ring can't be decoded: {error}") from error
    if ring.mesh != mesh:
        raise Refused("wrong_mesh", f"a key ring of mesh {ascii(ring.mesh)[:66]}, but this is mesh {mesh}")
    if not verify(mesh_pub, RING_CONTEXT + signed.blob, signed.sig):
        raise Refused("other_identity", f"a key ring that the identity key of mesh {mesh} did not sign")
    _check_ring(ring)
    if len(signed.left_ms) != len(ring.old):
        raise RemoteError("key ring: the number of expiry times differs from the number of old keys")
    return received_keys(ring, signed.left_ms, now_ms)


def _check_ring(ring: Ring) -> None:
    """Raises RemoteError if a key ring has duplicate keys, or doesn't match its generation number.

    An odd generation means that a rotation is in progress, and must have a `next` key. An even one must not.
    """
    if ring.spreading != bool(ring.generation % 2):
        raise RemoteError(f"key ring: generation {ring.generation} does not follow this node's")
    keys = [ring.primary, ring.next, *(key.raw for key in ring.old)]
    if len(set(keys)) != len(keys):
        raise RemoteError("key ring: a key appears twice")


# --- the file


class KeyFile:
    """Reads and writes `mesh.key`, the file with a mesh's key ring."""

    def __init__(self, path: Path, mesh: str) -> None:
        self.path = path
        self.mesh = mesh

    def read(self, now_ms: int) -> StoredRing:
        """Returns the stored key ring without retired keys. Raises LocalError if the file can't be used."""
        description = f"key of mesh {self.mesh}"
        data = read_private(self.path, description)
        try:
            return parse_key_file(data.decode("ascii"), self.mesh).without_retired(now_ms)
        except (ValueError, RemoteError) as error:
            fix = "restore it from a copy, run `qd deploy` for this host, or move it away and join again"
            raise LocalError(f"{description} {self.path}: {error}; {fix}") from error

    def version(self) -> tuple[int, ...] | None:
        """Returns a value that differs after every change of the file, or None if there is no file."""
        return file_version(self.path)

    def advance(self, stored: StoredRing, now_ms: int) -> StoredRing:
        """Writes a key ring, unless the file has one that is at least as new. Returns the ring that the file then holds.

        Raises LocalError if the file can't be read or written.
        """
        with self._locked():
            on_disk = self.read(now_ms) if self.path.exists() else None
            if on_disk is not None and on_disk.ring.order >= stored.ring.order:
                logger.debug(
                    "mesh %s: the key file already has generation %s", self.mesh, on_disk.ring.generation
                )
                return on_disk
            self._write(stored)
            return stored

    def retire(self, now_ms: int) -> None:
        """Removes the expired old keys from the file."""
        with self._locked():
            data = read_private(self.path, f"key of mesh {self.mesh}")
            on_disk = self.read(now_ms)
            if format_key_file(on_disk).encode() != data:
                self._write(on_disk)

    def _write(self, stored: StoredRing) -> None:
        try:
            write_private(self.path, format_key_file(stored).encode())
        except OSError as error:
            raise LocalError(
                f"key of mesh {self.mesh} {self.path}: {error.strerror}; it needs a writable disk "
                f"with free space"
            ) from error

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(locked_folder(self.path.parent))
            except OSError as error:
                raise LocalError(
                    f"{self.path.parent}: {error.strerror}; create the mesh with `qd init` or `qd join`"
                ) from error
            yield


def format_key_file(stored: StoredRing) -> str:
    """Returns the text of `mesh.key` for a key ring."""
    ring = stored.ring
    lines = [_b64(ring.primary)]
    if ring.generation:
        lines.append(f"generation {ring.generation}")
    if ring.next is not None:
        lines.append(f"next {_b64(ring.next)} {ring.retire_ms}")
    lines += [f"old {_b64(key.raw)} {key.retire_ms} {stored.until_ms[key.raw]}" for key in ring.old]
    return "\n".join(lines) + "\n"


def parse_key_file(source: str, mesh: str) -> StoredRing:
    """Parses the text of `mesh.key`. Raises ValueError or RemoteError if the text is malformed."""
    first, *rest = source.strip().split("\n")
    primary = _parse_key(first.strip())
    generation = 0
    next_key = None
    retire_ms = 0
    old: list[OldKey] = []
    until: dict[bytes, int] = {}
    for line in rest:
        match line.split():
            case []:
                continue
            case ["generation", number]:
                generation = _parse_number(number)
            case ["next", key, ms]:
                next_key = _parse_key(key)
                retire_ms = _parse_number(ms)
            case ["old", key, ms, at]:
                old.append(OldKey(_parse_key(key), _parse_number(ms)))
                until[old[-1].raw] = _parse_number(at)
            case [word, *_]:
                raise ValueError(f"{ascii(word)[:40]} is not a line of a key ring")
    unvalidated = Ring(
        mesh=mesh,
        generation=generation,
        primary=primary,
        next=next_key,
        retire_ms=retire_ms,
        old=tuple(old),
    )
    try:
        # msgspec checks the field constraints only when it decodes.
        ring = _ring_decoder.decode(_encode(unvalidated))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
    _check_ring(ring)
    return StoredRing(ring, until)


def _b64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()


def _parse_key(word: str) -> bytes:
    try:
        raw = base64.b64decode(word, validate=True)
    except (binascii.Error, ValueError) as error:
        raise ValueError("not base64") from error
    if len(raw) != KEY_BYTES:
        raise ValueError(f"holds {len(raw)} bytes, not {KEY_BYTES}")
    return raw


def _parse_number(word: str) -> int:
    if not (word.isascii() and word.isdigit() and len(word) <= 18):
        raise ValueError(f"{ascii(word)[:24]} is not a number")
    return int(word)
