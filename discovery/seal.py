"""Encrypts (seals) and decrypts (opens) gossip packets with the pool's shared key, which every member needs.

Layout, big-endian::

    0   wire version (1)      the only byte whose place and meaning never change
    1   key id (1)            first byte of SHA-256 of the key
    2   sender id (8)
    10  salt: start ms of the sender's process (8), random (8)
    26  counter (8)           counts the packets of this salt, from 0
    34  body, AES-256-GCM with a tag of 16 bytes; authenticated data: bytes 0 to 33; nonce: the counter

The AES key is HKDF-SHA256 of the pool's key with info `quarterdeck/1|pool|sender|salt`, so no two processes, and no two
pools, ever share a nonce under a key.

**Replay protection.** For each sender the opener stores the newest salt (by start time) and up to three older ones,
each with a window of 1,024 counters: no packet in a window opens twice. A salt newer than the newest is admitted with
its first authentic packet, and the older ones are suspended. An older or suspended salt opens again only if the newest
has been silent for `QUIET_S`; then both are admitted. This helps a sender that restarts with its clock set back: its
packets open after ten seconds instead of never. It locks out no sender: the newest salt is always admitted, and an
admitted older one is suspended only for a salt never seen before. An attacker can replay packets of an ended process
once each, late. That does no harm, because every layer above tolerates replays: records are compared by incarnation and
version, leases by epoch and renewal, and proofs of life by a nonce.
"""

import hashlib
import hmac
import struct
from collections.abc import Hashable, Sequence

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError, RemoteError
from discovery.topic import Topic

BACKBONE = "backbone"
"""Name of the pool between meshes, and the mesh name in its member records; a member's real mesh is in its tag `mesh`."""
WIRE_VERSION = 1
KEY_BYTES = 32
SALT_RANDOM_BYTES = 8
WINDOW = 1024
QUIET_S = 10.0
MAX_SALTS_PER_SENDER = 4
MAX_SENDERS = 16_384
"""Maximum number of senders with stored windows; beyond that, the one silent for longest is removed."""
MAX_NON_PRIMARY_ADDRS = 4096
"""Maximum number of peer addresses that are tracked as using a non-primary key. The oldest is evicted."""

_HEADER = struct.Struct(">BBQ16sQ")
_TAG_BYTES = 16
_WINDOW_MASK = (1 << WINDOW) - 1
OVERHEAD = _HEADER.size + _TAG_BYTES
"""Bytes that encryption adds to a body."""


class SealError(RemoteError):
    """A packet couldn't be decrypted. `code` is stable, and no state has changed."""

    code = "seal"


class ShortPacket(SealError):
    """The packet is too short for a header and a tag."""

    code = "short"


class IncompatibleVersion(SealError):
    """The packet uses another protocol version. Its sender is then shown as incompatible instead of absent."""

    code = "wire_version"

    def __init__(self, theirs: int, ours: int = WIRE_VERSION) -> None:
        super().__init__(f"uses protocol {theirs}, this node uses {ours}")
        self.theirs = theirs
        self.ours = ours


class UnknownKey(SealError):
    """The packet's encryption key isn't in the keyring: it is another mesh's key, or has been retired."""

    code = "unknown_key"


class Forged(SealError):
    """The packet's authentication tag is wrong: the packet was altered, or created without the key."""

    code = "forged"


class Replayed(SealError):
    """The packet is a duplicate, or is older than the replay window."""

    code = "replayed"


class OldSalt(SealError):
    """The packet comes from an earlier run of the sender's process, as its salt shows."""

    code = "old_salt"


class Keyring:
    """The pool's keys, 32 bytes each. The first encrypts; any decrypts, so that a pool can rotate its key."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        if not keys:
            raise LocalError("a keyring needs a key")
        self._by_id: dict[int, tuple[_PoolKey, ...]] = {}
        for raw in dict.fromkeys(keys):
            key = _PoolKey(raw)
            self._by_id[key.id] = (*self._by_id.get(key.id, ()), key)
        self.primary_id = _PoolKey(keys[0]).id
        self._primary = next(k for k in self._by_id[self.primary_id] if k.raw == keys[0])

    def _find(self, raw: bytes) -> _PoolKey | None:
        for keys in self._by_id.values():
            for key in keys:
                if key.raw == raw:
                    return key
        return None

    def __contains__(self, key_id: int) -> bool:
        return key_id in self._by_id

    def _candidates(self, key_id: int) -> tuple[_PoolKey, ...]:
        """Returns the keys with this id; there can be two, because the id is one byte of a hash."""
        return self._by_id.get(key_id, ())


class _PoolKey:
    """A pool key with its cached HKDF-Extract result, so that deriving a sender's key costs one HMAC."""

    __slots__ = ("_extracted", "id", "raw")

    def __init__(self, raw: bytes) -> None:
        if len(raw) != KEY_BYTES:
            raise LocalError(f"a pool key is {KEY_BYTES} bytes, not {len(raw)}")
        self.raw = bytes(raw)
        self.id = hashlib.sha256(raw).digest()[0]
        self._extracted = hmac.digest(bytes(32), raw, "sha256")

    def aead(self, pool: bytes, sender: int, salt: bytes) -> AESGCM:
        info = b"quarterdeck/1|" + pool + b"|" + sender.to_bytes(8, "big") + b"|" + salt
        return AESGCM(hmac.digest(self._extracted, info + b"\x01", "sha256"))


def packet_key_id(packet: bytes) -> int | None:
    """Returns the key id in a packet's header, which identifies its gossip pool. None for another protocol version."""
    return packet[1] if len(packet) > 1 and packet[0] == WIRE_VERSION else None


class Sealer:
    """Encrypts the gossip packets that this process sends.

    `now_ms` is the process's start as Unix time in milliseconds, and `salt8` is 8 random bytes.
    """

    def __init__(self, keyring: Keyring, pool: str, sender: int, now_ms: int, salt8: bytes) -> None:
        if len(salt8) != SALT_RANDOM_BYTES:
            raise LocalError(f"a salt has {SALT_RANDOM_BYTES} random bytes, not {len(salt8)}")
        self._pool = pool.encode()
        self._sender = sender
        self._salt = now_ms.to_bytes(8, "big") + salt8
        self._counter = 0
        self.rotate(keyring)

    def rotate(self, keyring: Keyring) -> None:
        """Encrypts with this keyring's primary key from now on.

        The packet counter isn't reset, so the receivers' replay protection is unaffected.
        """
        self._keyring = keyring
        key = keyring._primary
        self._key_id = key.id
        self._aead = key.aead(self._pool, self._sender, self._salt)
        self._other_aeads: dict[bytes, tuple[int, AESGCM]] = {}

    def seal(self, body: bytes, key: bytes | None = None) -> bytes:
        """Encrypts `body`, and returns a packet that is `OVERHEAD` bytes longer.

        `key` selects a non-primary key, for a peer that lacks the new primary key (see `Opener.key_for`). It is ignored
        if it is no longer in the keyring.
        """
        counter = self._counter
        self._counter = counter + 1
        key_id, aead = (self._key_id, self._aead) if key is None else self._aead_for(key)
        header = _HEADER.pack(WIRE_VERSION, key_id, self._sender, self._salt, counter)
        return header + aead.encrypt(counter.to_bytes(12, "big"), body, header)

    def _aead_for(self, raw: bytes) -> tuple[int, AESGCM]:
        if raw not in self._other_aeads:
            key = self._keyring._find(raw) or self._keyring._primary
            self._other_aeads[raw] = key.id, key.aead(self._pool, self._sender, self._salt)
        return self._other_aeads[raw]


class _SaltState(msgspec.Struct, eq=False):
    """The ciphers and the replay window for packets with one salt. A sender picks a new salt at each start."""

    start_ms: int
    aeads: dict[bytes, AESGCM] = msgspec.field(default_factory=dict)
    """Ciphers by pool key, at most one per key of the ring."""
    top: int = -1
    """Highest counter opened so far."""
    opened_bits: int = 0
    """Bitmap of opened packets; bit i stands for counter `top - i`."""
    received_at: float = 0.0
    admitted: bool = True

    def is_new(self, counter: int) -> bool:
        behind = self.top - counter
        return behind < 0 or (behind < WINDOW and not self.opened_bits >> behind & 1)

    def add(self, counter: int, now: float) -> None:
        ahead = counter - self.top
        if ahead > 0:
            if ahead < WINDOW:
                self.opened_bits = (self.opened_bits << ahead | 1) & _WINDOW_MASK
            else:
                self.opened_bits = 1
            self.top = counter
        else:
            self.opened_bits |= 1 << -ahead
        self.received_at = now


class _Sender(msgspec.Struct, eq=False):
    """The replay protection for one sending node, with an entry for each of its recently used salts.

    A sender picks a new salt each time its process starts.
    """

    salts: dict[bytes, _SaltState]
    newest: _SaltState


class Opener:
    """Decrypts the packets of one pool. Only authentic packets change its state."""

    def __init__(self, keyring: Keyring, pool: str) -> None:
        self._keyring = keyring
        self._pool = pool.encode()
        self._senders = BoundedDict[int, _Sender](MAX_SENDERS)
        self._other_keys = BoundedDict[Hashable, bytes](MAX_NON_PRIMARY_ADDRS)
        self.other_key: Topic[[int, bytes]] = Topic()
        """Publishes (sender, key) for each packet that was encrypted with a non-primary key."""

    def rotate(self, keyring: Keyring) -> None:
        """Decrypts with this keyring from now on. Clears the cached ciphers, but keeps the replay protection."""
        self._keyring = keyring
        for sender in self._senders.values():
            for state in sender.salts.values():
                state.aeads.clear()
        for addr, raw in list(self._other_keys.items()):
            if keyring._find(raw) is None or raw == keyring._primary.raw:
                del self._other_keys[addr]

    def key_for(self, addr: Hashable) -> bytes | None:
        """Returns the non-primary key that `addr` last used, or None if it used the primary key.

        Replies should use the same key, because that peer may not have the new key yet.
        """
        return self._other_keys.get(addr) if self._other_keys else None

    def has_key_id(self, key_id: int) -> bool:
        """Returns True if a packet with this key id may belong to this pool."""
        return key_id in self._keyring

    def open(self, packet: bytes, now: float, addr: Hashable = None) -> tuple[int, bytes]:
        """Decrypts a packet, and returns (sender id, body). Raises SealError if the packet is invalid or replayed.

        The salt in the header identifies one run of the sender's process. Each salt has its own cached ciphers, and its
        own window of received packet counters to detect replays.

        `now` is in monotonic seconds. `addr` is the source address, which is recorded for `key_for`.
        """
        # This runs for every packet, so it is one function to avoid call overhead.
        if len(packet) < OVERHEAD:
            # Another wire version may have a shorter header.
            if packet and packet[0] != WIRE_VERSION:
                raise IncompatibleVersion(packet[0])
            raise ShortPacket(f"a packet of {len(packet)} bytes")
        version, key_id, sender_id, salt, counter = _HEADER.unpack_from(packet)
        if version != WIRE_VERSION:
            raise IncompatibleVersion(version)
        candidates = self._keyring._candidates(key_id)
        if not candidates:
            raise UnknownKey(f"sealed with a key ({key_id:02x}) that is not ours")

        sender = self._senders.get(sender_id)
        state = sender.salts.get(salt) if sender else None
        # Check for a replay first, which is cheaper than decrypting.
        if state is not None and not state.is_new(counter):
            raise Replayed("a replayed packet")

        header = packet[: _HEADER.size]
        nonce = counter.to_bytes(12, "big")
        ciphertext = packet[_HEADER.size :]
        for key in candidates:
            aead = state.aeads.get(key.raw) if state else None
            is_cached = aead is not None
            if aead is None:
                aead = key.aead(self._pool, sender_id, salt)
            try:
                body = aead.decrypt(nonce, ciphertext, header)
            except InvalidTag:
                continue  # Another key may have the same one-byte id.

            # The packet is authentic, so it may change the state.
            if state is None or not state.admitted:
                state = self._admit(sender_id, sender, salt, state, now)
            if not is_cached:
                state.aeads[key.raw] = aead
            state.add(counter, now)
            self._senders.move_to_end(sender_id)
            # During a key rotation, track the peers that use a non-primary key, so that replies can use it too.
            if key.raw != self._keyring._primary.raw:
                self._on_other_key(sender_id, key.raw, addr)
            elif self._other_keys:
                self._other_keys.pop(addr, None)
            return sender_id, body
        raise Forged("a packet with an invalid authentication tag")

    def _on_other_key(self, sender: int, raw: bytes, addr: Hashable) -> None:
        if addr is not None:
            self._other_keys[addr] = raw
        self.other_key.publish(sender, raw)

    def _admit(
        self, sender_id: int, sender: _Sender | None, salt: bytes, state: _SaltState | None, now: float
    ) -> _SaltState:
        """Starts to accept packets with `salt`, and returns their replay protection state.

        A salt identifies one run of the sender's process. Call this only for an authenticated packet. Raises OldSalt,
        and changes nothing, if a newer run of the sender has sent a packet within the last QUIET_S seconds.
        """
        if sender is None:
            state = _SaltState(int.from_bytes(salt[:8], "big"))
            self._senders[sender_id] = _Sender({salt: state}, state)
            return state
        is_newer = False
        if state is None:
            state = _SaltState(int.from_bytes(salt[:8], "big"))
            is_newer = state.start_ms > sender.newest.start_ms
        if is_newer:
            for other in sender.salts.values():
                other.admitted = False
            sender.newest = state
        elif now - sender.newest.received_at < QUIET_S:
            raise OldSalt("a packet of a process that a newer one replaced")
        state.admitted = True
        sender.salts[salt] = state
        if len(sender.salts) > MAX_SALTS_PER_SENDER:
            evictable = [
                (other.received_at, other_salt)
                for other_salt, other in sender.salts.items()
                if other is not sender.newest and other is not state
            ]
            _, oldest_salt = min(evictable)
            del sender.salts[oldest_salt]
        return state
