"""The key ring of one mesh: which key seals, which ones open, how it moves on, and the file that keeps it.

A rotation takes two steps, each a new generation of the ring. Odd: the next key is handed round and opens, while the
old one still seals. Even: everybody had it, so it seals, and the old one only opens until it retires. The second step
follows from the first alone, so whoever takes it makes the very same ring.

`config/meshes/<mesh>/mesh.key`, text, mode 0600. The first line alone is the whole file of a mesh whose key was never
rotated::

    BASE64                              the key that seals
    generation N
    next BASE64 RETIRE_MS               opens; how long the first key will open once this one seals
    old BASE64 RETIRE_MS UNTIL_MS       opens, until then (Unix ms of this host), RETIRE_MS at the longest

Nodes of one home share the file: it is changed under a lock on its folder, and its generation only grows.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import hashlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.core.ops.message import RETIRE_MIN_MS
from agent.core.quantities import DEADLINE_MAX_MS
from agent.process.home import read_private, write_private
from agent.process.home.own_keys import file_version
from agent.process.system.small_files import locked_folder
from discovery.errors import LocalError, Refused, RemoteError
from discovery.seal import KEY_BYTES, Keyring

RETIRE_MAX_MS = DEADLINE_MAX_MS
OLD_KEYS_MAX = 6
"""Maximum number of old keys that still open packets. A ring with so many is not rotated."""
RING_CONTEXT = b"quarterdeck/ring/1\0"
RING_MAX_BYTES = 1024

Key = Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
RetireMs = Annotated[int, Meta(ge=0, le=RETIRE_MAX_MS)]
RingOrder = tuple[int, bytes]
"""Generation and checksum of a ring. They identify the ring, and the greater one counts."""


class OldKey(msgspec.Struct, frozen=True, array_like=True):
    """A key that no longer seals. It opens packets for `retire_ms` after a node learned of the change."""

    raw: Key
    retire_ms: RetireMs


class Ring(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One generation of a mesh's keys. The order of the fields is the wire format."""

    mesh: Annotated[str, Meta(max_length=64)]
    generation: Annotated[int, Meta(ge=0, le=2**53)]
    primary: Key
    next: Key | None = None
    retire_ms: RetireMs = 0
    """Time for which `primary` still opens packets after `next` seals."""
    old: Annotated[tuple[OldKey, ...], Meta(max_length=OLD_KEYS_MAX + 1)] = ()

    @property
    def spreading(self) -> bool:
        """True while the next key is being distributed and does not seal yet."""
        return self.next is not None

    @property
    def order(self) -> RingOrder:
        """Generation and checksum; of two rings the greater one counts. Old keys are not included, because each
        node drops them by itself."""
        parts = (str(self.generation).encode(), self.primary, self.next or b"")
        return self.generation, hashlib.sha256(RING_CONTEXT + b"|".join(parts)).digest()[:8]

    def secrets(self) -> list[bytes]:
        """Returns all keys that open packets, the sealing one first."""
        return [self.primary, *([self.next] if self.next else []), *(key.raw for key in self.old)]

    def keyring(self) -> Keyring:
        """Returns the keys in the form that seals and opens packets."""
        return Keyring(self.secrets())


def start_rotation(ring: Ring, new: bytes, retire_ms: int) -> Ring:
    """Returns the ring that distributes the key `new`. No older key may open packets for longer than the
    current one, because an excluded host could return with it. Refused `rotating` or `too_many_keys`."""
    if ring.spreading:
        raise Refused("rotating", f"the key of mesh {ring.mesh} is already being rotated")
    if len(ring.old) >= OLD_KEYS_MAX:
        raise Refused(
            "too_many_keys",
            f"{OLD_KEYS_MAX} old keys of mesh {ring.mesh} are still valid; wait until one expires",
        )
    old = tuple(OldKey(key.raw, min(key.retire_ms, retire_ms)) for key in ring.old)
    return msgspec.structs.replace(
        ring, generation=ring.generation + 1, next=new, retire_ms=retire_ms, old=old
    )


def start_lock_out(ring: Ring, new: bytes, generation: int) -> Ring:
    """Returns the ring that distributes the key `new`, and has the given generation after its switch. All other keys
    retire as early as possible.

    A thief could block an ordinary rotation, by keeping one in progress or by filling the ring with old keys. This ring
    overrides both.
    """
    # Some members may already seal with the next key of an unfinished rotation.
    old = (OldKey(ring.next, RETIRE_MIN_MS),) if ring.next else ()
    return Ring(
        mesh=ring.mesh,
        generation=generation - 1,
        primary=ring.primary,
        next=new,
        retire_ms=RETIRE_MIN_MS,
        old=old,
    )


def switch_ring(ring: Ring) -> Ring:
    """Returns the ring in which the next key seals. It is the same on every node."""
    if ring.next is None:
        raise LocalError("this ring has no next key")
    old = (*ring.old, OldKey(ring.primary, ring.retire_ms))
    return Ring(mesh=ring.mesh, generation=ring.generation + 1, primary=ring.next, old=old)


class KeptKeys(msgspec.Struct, frozen=True):
    """A ring as one home stores it. `until_ms` is the time at which each old key retires, by this host's wall
    clock."""

    ring: Ring
    until_ms: dict[bytes, int]

    def remaining_ms(self, now_ms: int) -> list[int]:
        """Returns the remaining time of each old key, in the order of the ring. A clock that was set back
        extends none of them."""
        return [min(key.retire_ms, max(0, self.until_ms[key.raw] - now_ms)) for key in self.ring.old]

    def without_retired(self, now_ms: int) -> KeptKeys:
        """Returns the ring without the keys whose time is over."""
        left = zip(self.ring.old, self.remaining_ms(now_ms), strict=True)
        old = tuple(key for key, ms in left if ms > 0)
        if len(old) == len(self.ring.old):
            return self
        return KeptKeys(
            msgspec.structs.replace(self.ring, old=old), {k.raw: self.until_ms[k.raw] for k in old}
        )


def received_keys(ring: Ring, left_ms: list[int], now_ms: int) -> KeptKeys:
    """Returns a received ring with the remaining times on this host's clock."""
    until = {k.raw: now_ms + min(k.retire_ms, max(0, ms)) for k, ms in zip(ring.old, left_ms, strict=True)}
    return KeptKeys(ring, until)


def advance_keys(kept: KeptKeys, ring: Ring, now_ms: int) -> KeptKeys:
    """Returns the next generation of a stored ring. Its old keys keep their remaining time, and a new old key
    gets its full time."""
    whole = {k.raw: now_ms + k.retire_ms for k in ring.old}
    return KeptKeys(ring, {raw: min(until, kept.until_ms.get(raw, until)) for raw, until in whole.items()})


# --- between members


class SharedKeys(msgspec.Struct, frozen=True, array_like=True):
    """A ring on its way to another member: its exact bytes, the signature of the mesh identity, and the
    remaining time of each old key."""

    blob: Annotated[bytes, Meta(max_length=RING_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]
    left_ms: Annotated[list[RetireMs], Meta(max_length=OLD_KEYS_MAX + 1)]


_encode = msgspec.msgpack.Encoder().encode
_parcel = msgspec.msgpack.Decoder(SharedKeys)
_ring = msgspec.msgpack.Decoder(Ring)


def pack_ring(kept: KeptKeys, sign: Callable[[bytes], bytes], now_ms: int) -> bytes:
    """Returns the signed ring for a link. It must never go into gossip, because it contains the keys."""
    blob = _encode(kept.ring)
    return _encode(SharedKeys(blob, sign(RING_CONTEXT + blob), kept.remaining_ms(now_ms)))


def unpack_ring(
    data: bytes, mesh: str, mesh_pub: bytes, verify: Callable[[bytes, bytes, bytes], bool], now_ms: int
) -> KeptKeys:
    """Returns the ring in these bytes. Raises RemoteError, or Refused `wrong_mesh` or `other_identity`."""
    try:
        parcel = _parcel.decode(data)
        ring = _ring.decode(parcel.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"key ring can't be decoded: {error}") from error
    if ring.mesh != mesh:
        raise Refused("wrong_mesh", f"a key ring of mesh {ascii(ring.mesh)[:66]}, but this is mesh {mesh}")
    if not verify(mesh_pub, RING_CONTEXT + parcel.blob, parcel.sig):
        raise Refused("other_identity", f"a key ring that the identity key of mesh {mesh} did not sign")
    _check_ring(ring)
    if len(parcel.left_ms) != len(ring.old):
        raise RemoteError("key ring: the number of expiry times differs from the number of old keys")
    return received_keys(ring, parcel.left_ms, now_ms)


def _check_ring(ring: Ring) -> None:
    """Raises RemoteError unless the generation matches the contents of the ring."""
    if ring.spreading != bool(ring.generation % 2):
        raise RemoteError(f"key ring: generation {ring.generation} does not follow this node's")
    keys = [ring.primary, ring.next, *(key.raw for key in ring.old)]
    if len(set(keys)) != len(keys):
        raise RemoteError("key ring: a key appears twice")


# --- the file


class KeyFile:
    """The file `mesh.key` of one mesh in one home."""

    def __init__(self, path: Path, mesh: str) -> None:
        self.path = path
        self.mesh = mesh

    def read(self, now_ms: int) -> KeptKeys:
        """Returns the stored ring without retired keys. Raises LocalError if the file can't be used."""
        what = f"key of mesh {self.mesh}"
        data = read_private(self.path, what)
        try:
            return parse_key_file(data.decode("ascii"), self.mesh).without_retired(now_ms)
        except (ValueError, RemoteError) as error:
            cure = "restore it from a copy, run `qd deploy` for this host, or move it away and join again"
            raise LocalError(f"{what} {self.path}: {error}; {cure}") from error

    def version(self) -> tuple[int, ...] | None:
        """Returns a value that differs after every change of the file, or None if there is no file."""
        return file_version(self.path)

    def advance(self, kept: KeptKeys, now_ms: int) -> KeptKeys:
        """Writes `kept` unless the file has a ring at least as new, and returns the ring in the file. Raises
        LocalError on failure."""
        with self._locked():
            there = self.read(now_ms) if self.path.exists() else None
            if there is not None and there.ring.order >= kept.ring.order:
                return there
            self._write(kept)
            return kept

    def retire(self, now_ms: int) -> None:
        """Removes the keys whose time is over."""
        with self._locked():
            data = read_private(self.path, f"key of mesh {self.mesh}")
            there = self.read(now_ms)
            if format_key_file(there).encode() != data:
                self._write(there)

    def _write(self, kept: KeptKeys) -> None:
        try:
            write_private(self.path, format_key_file(kept).encode())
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


def format_key_file(kept: KeptKeys) -> str:
    """Returns the text of the file."""
    ring = kept.ring
    lines = [_b64(ring.primary)]
    if ring.generation:
        lines.append(f"generation {ring.generation}")
    if ring.next is not None:
        lines.append(f"next {_b64(ring.next)} {ring.retire_ms}")
    lines += [f"old {_b64(key.raw)} {key.retire_ms} {kept.until_ms[key.raw]}" for key in ring.old]
    return "\n".join(lines) + "\n"


def parse_key_file(source: str, mesh: str) -> KeptKeys:
    """Returns the ring in such a text. Raises ValueError or RemoteError if it is malformed."""
    first, *rest = source.strip().split("\n")
    primary = _raw(first.strip())
    generation, upcoming, retire_ms = 0, None, 0
    old: list[OldKey] = []
    until: dict[bytes, int] = {}
    for line in rest:
        match line.split():
            case []:
                continue
            case ["generation", number]:
                generation = _number(number)
            case ["next", key, ms]:
                upcoming, retire_ms = _raw(key), _number(ms)
            case ["old", key, ms, at]:
                old.append(OldKey(_raw(key), _number(ms)))
                until[old[-1].raw] = _number(at)
            case [word, *_]:
                raise ValueError(f"{ascii(word)[:40]} is not a line of a key ring")
    fields = Ring(
        mesh=mesh,
        generation=generation,
        primary=primary,
        next=upcoming,
        retire_ms=retire_ms,
        old=tuple(old),
    )
    try:
        ring = _ring.decode(_encode(fields))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
    _check_ring(ring)
    return KeptKeys(ring, until)


def _b64(raw: bytes) -> str:
    return base64.b64encode(raw).decode()


def _raw(word: str) -> bytes:
    try:
        raw = base64.b64decode(word, validate=True)
    except (binascii.Error, ValueError) as error:
        raise ValueError("not base64") from error
    if len(raw) != KEY_BYTES:
        raise ValueError(f"holds {len(raw)} bytes, not {KEY_BYTES}")
    return raw


def _number(word: str) -> int:
    if not (word.isascii() and word.isdigit() and len(word) <= 18):
        raise ValueError(f"{ascii(word)[:24]} is not a number")
    return int(word)
