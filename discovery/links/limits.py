"""Resource limits of links and listeners, the peer's login identity, and handshake rate limiting."""

import ipaddress
from typing import Literal

import msgspec

from discovery.bounded_dict import BoundedDict
from discovery.token_bucket import TokenBucket

type Role = Literal["append", "observe", "operate", "admin"]
type LoginKind = Literal["member", "home", "op", "mesh", "backbone", "join", "knock", "node"]


class Login(msgspec.Struct, frozen=True):
    """The authenticated identity and the permissions of a link's peer."""

    kind: LoginKind
    node: int | None
    """Node id of a member, else None."""
    pub: bytes | None
    """The 32 bytes of an ed25519 key, else None."""
    fingerprint: str
    """Fingerprint of the key, `SHA256:…`, as `ssh-keygen -l` prints it."""
    role: Role | None
    key_line: str
    """Key or certificate as presented, in OpenSSH form: `ssh-ed25519 AAAA…`."""
    need_verified: bool = False
    """True if the login's signature must show that a hardware key verified its user, by PIN or fingerprint."""
    need_touch: bool = True
    """True if the signature of a hardware key must show that the user touched it."""
    without: frozenset[str] = frozenset()
    """Features that a session with a stock ssh client doesn't get: `pty`, `agent-forwarding`."""
    has_proven_mesh_key: bool = False
    """True if the server of a dialled link has sent a valid proof of the mesh key."""

    @property
    def may_need_touch(self) -> bool:
        """True for an operator's login, whose key may need a touch or a PIN."""
        return self.kind == "op"


class Limits(msgspec.Struct, frozen=True):
    """Resource limits of the SSH server and of each RPC connection.

    An outgoing connection uses only `max_frame_bytes`, `max_calls`, `stream_window_bytes` and `max_unsent_bytes`.
    """

    max_unauthenticated: int = 32
    """Maximum number of connections without a link yet.

    Beyond that, the oldest is closed if it has waited a second, else the new one is closed at once.
    """
    max_unauthenticated_per_addr: int = 8
    """Maximum number of unauthenticated connections per address or IPv6 /64. Loopback is exempt."""
    login_timeout_s: float = 5.0
    """Timeout from the accept to an open link."""
    max_touch_waits: int = 8
    """Maximum number of logins that wait for a touch or a PIN, at most one per key.

    They don't count towards `max_unauthenticated`. Knowing a public key is enough to start such a login.
    """
    touch_timeout_s: float = 120.0
    """Timeout of a login that waits for a touch or a PIN, counted from the offer of the key."""
    handshakes_per_s: float = 20.0
    """Handshakes per second that one address may make in the long run."""
    handshake_burst: int = 40
    loopback_handshakes_per_s: float = 500.0
    loopback_handshake_burst: int = 1000
    max_links: int = 1024
    max_offers: int = 20
    """Maximum number of keys that a client may offer before it is disconnected."""
    max_frame_bytes: int = 2**20
    max_calls: int = 256
    """Maximum number of parallel calls and streams of the peer on one link."""
    stream_window_bytes: int = 2**18
    """Bytes that a new stream may send ahead of its consumer. Both ends must have the same value."""
    max_unsent_bytes: int = 16 * 2**20
    """Maximum number of unsent bytes for a side that doesn't read; beyond that, the link is closed."""


def address_key(host: str) -> tuple[str, bool]:
    """Returns (key, is_loopback), where `key` groups addresses for rate limiting. IPv6 is grouped by /64."""
    try:
        ip = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host, False
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped:
            return str(ip.ipv4_mapped), ip.ipv4_mapped.is_loopback
        if not ip.is_loopback:
            return str(ipaddress.ip_network((ip, 64), strict=False)), False
    return str(ip), ip.is_loopback


class HandshakeBuckets:
    """Limits the rate of SSH handshakes, with a token bucket for each recent client address.

    The caller passes the current time in seconds.
    """

    MAX_ADDRESSES = 4096

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._buckets = BoundedDict[str, TokenBucket](self.MAX_ADDRESSES)

    def take_token(self, key: str, loopback: bool, now: float) -> bool:
        """Takes one token from the address's bucket. Returns False if it is empty."""
        limits = self._limits
        rate = limits.loopback_handshakes_per_s if loopback else limits.handshakes_per_s
        burst = limits.loopback_handshake_burst if loopback else limits.handshake_burst
        bucket = self._buckets[key] = self._buckets.get(key) or TokenBucket(burst, now)
        return bucket.take(rate, now)
