"""One-time invitations for new hosts: the token format, and the agent component that issues and redeems tokens.

A token is `qd1_` followed by the base32 encoding of the mesh name, the agent's addresses and host key, a 128-bit
secret, the expiry and a checksum. The new host never sends the secret. It derives an ed25519 key from the secret, and
logs in with that key as `join`, over SSH with the host key pinned. The agent stores only the public key, in its
journal. An invitation therefore survives a restart, and the stored data can't be used to join.

An invitation is marked as used on disk before any data is sent. If the response is lost after that, a new invitation is
needed. Expiry depends only on the agent's clock. Used and expired invitations are retained for a day, so that the
refusal can be specific (`invitation_used` or `invitation_expired` instead of `invitation_unknown`). An unused
invitation is refused with `invitation_withdrawn` once its author is no longer an admin or its mesh key has retired.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import ipaddress
import logging
import os
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Protocol, TypedDict

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta

from agent.core.api.admission import ADMISSION, JOIN, JoinBundle, MeshPreview, Pub
from agent.process.event_log import wall_ms
from agent.process.system.boottime import boottime_s
from discovery.errors import LocalError, Refused
from discovery.identity import MESH_NAME, Identity
from discovery.member import Addr, addr_text
from discovery.rpc import Empty
from discovery.sshkey import pub_fingerprint
from discovery.time_units import DAY_MS
from discovery.wording import span_text

if TYPE_CHECKING:
    from agent.core.api.operations import InvitationToken
    from discovery.links import Handler, Link

logger = logging.getLogger(__name__)


PREFIX = "qd1_"
SECRET_BYTES = 16
CHECKSUM_BYTES = 4
TOKEN_MAX_CHARS = 1024
ADDRS_MAX = 4
FIRST_KEYS_MAX = 12
OPEN_MAX = 64
SPENT_RETENTION_MS = DAY_MS
SPENT_MAX = 256
TTL_MIN_MS = 1_000
TTL_MAX_MS = DAY_MS
REFUSAL_EVENTS_PER_MINUTE = 10
INVITATIONS_FACT = "invitations"

Host = Annotated[bytes, Meta(min_length=2, max_length=65)]
"""A packed host: the byte `4` or `6` followed by a binary IP address, or `n` followed by a host name."""


# --- tokens


class Token(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The contents of an invitation token. Fields are serialized by position, so their order must not change."""

    mesh: Annotated[str, Meta(max_length=64)]
    host_pub: Pub
    """The agent's node key, which is also its SSH host key."""
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    expires_s: Annotated[int, Meta(ge=0, le=2**40)]
    """Expiry as a Unix time, by the inviting agent's clock."""
    hosts: Annotated[
        list[tuple[Host, Annotated[int, Meta(ge=1, le=65535)]]], Meta(min_length=1, max_length=ADDRS_MAX)
    ]
    first_keys: Annotated[tuple[bytes, ...], Meta(max_length=FIRST_KEYS_MAX)] = ()
    """Hashes of the keys that the agent may name as the mesh's first operators. `qd invite` adds them, not the agent."""

    @property
    def addrs(self) -> list[Addr]:
        """Addresses of the agent, best first."""
        return [(unpack_host(host), port) for host, port in self.hosts]

    def key(self) -> Identity:
        """Derives the SSH key with which the token's holder logs in as `join`."""
        info = b"quarterdeck/join/1|" + self.mesh.encode()
        seed = HKDF(algorithm=SHA256(), length=32, salt=self.host_pub, info=info).derive(self.secret)
        return Identity.from_seed(seed)


_encode = msgspec.msgpack.Encoder().encode
_token_decoder = msgspec.msgpack.Decoder(Token)


def encode_token(token: Token) -> str:
    """Returns the `qd1_…` text that `qd invite` prints."""
    blob = _encode(token)
    with_checksum = blob + hashlib.sha256(blob).digest()[:CHECKSUM_BYTES]
    return PREFIX + base64.b32encode(with_checksum).decode().rstrip("=").lower()


def decode_token(text: str) -> Token:
    """Parses a `qd1_…` token, ignoring case and whitespace. Raises LocalError if the token is invalid."""
    normalized = "".join(text.split()).lower()
    if not normalized.startswith(PREFIX):
        raise LocalError(
            f"token: does not begin with {PREFIX}; copy the whole token that `qd invite` printed"
        )
    mistyped = LocalError(
        "token: mistyped or incomplete, its checksum is wrong; copy the whole token that `qd invite` printed"
    )
    body = normalized[len(PREFIX) :]
    if len(body) > TOKEN_MAX_CHARS:
        raise mistyped
    try:
        with_checksum = base64.b32decode(body.upper() + "=" * (-len(body) % 8))
    except (binascii.Error, ValueError) as error:
        raise mistyped from error
    blob = with_checksum[:-CHECKSUM_BYTES]
    checksum = with_checksum[-CHECKSUM_BYTES:]
    if hashlib.sha256(blob).digest()[:CHECKSUM_BYTES] != checksum:
        raise mistyped
    try:
        token = _token_decoder.decode(blob)
        if not MESH_NAME.fullmatch(token.mesh) or not all(host for host, _ in token.addrs):
            raise ValueError("not a mesh name, or no host")
    except (msgspec.MsgspecError, ValueError) as error:
        raise LocalError(
            "token: this version of Quarterdeck can't read it; update Quarterdeck on this host"
        ) from error
    return token


def pack_host(host: str) -> bytes:
    """Encodes an IP address or a host name compactly for a token."""
    try:
        address = ipaddress.ip_address(host)
        return str(address.version).encode() + address.packed
    except ValueError:
        return b"n" + host.encode()


def unpack_host(host: bytes) -> str:
    """Decodes the result of `pack_host`. Raises ValueError if the bytes are malformed."""
    return host[1:].decode() if host[:1] == b"n" else str(ipaddress.ip_address(host[1:]))


def key_checksum(raw: bytes) -> bytes:
    """Returns an 8-byte hash with which secret keys can be compared without revealing them."""
    return hashlib.sha256(b"quarterdeck/key-mark/1\0" + raw).digest()[:8]


# --- issuing and redeeming


class Facts(Protocol):
    """The key-value store for invitations. Implemented by the node's journal."""

    def get(self, key: str, default: Any = None) -> Any: ...
    async def set_durably(self, key: str, value: Any) -> None: ...


class MeshFacts(TypedDict):
    """The fields of a MeshPreview that are the same for every invitation."""

    mesh: str
    node: str
    mesh_pub: bytes
    ring: tuple[int, bytes]
    backbone: bytes | None


class Bundles(Protocol):
    """Builds the keys and addresses that are sent to a joining host. Implemented by `JoinBundles`."""

    def preview(self) -> MeshFacts: ...
    def bundle(self) -> JoinBundle: ...


class Invitation(msgspec.Struct, frozen=True):
    """An issued invitation. Times are Unix milliseconds of this host."""

    pub: Pub
    made_ms: int
    expires_ms: int
    by: str
    author: bytes
    """The key or certificate that signed the request."""
    mesh_key: bytes
    """`key_checksum` of the mesh key that was current when the invitation was issued."""
    used_ms: int | None = None
    used_from: str | None = None


class Rules(Protocol):
    """Decides whether an unused invitation has been withdrawn. Implemented by `InvitationRules`."""

    def current_key(self) -> bytes: ...
    def withdrawal_reason(self, invitation: Invitation) -> str | None: ...


class Invitations:
    """Issues and redeems invitations.

    `addrs()` returns the addresses at which other hosts can reach this agent, best first.
    """

    def __init__(
        self,
        *,
        mesh: str,
        host_pub: bytes,
        facts: Facts,
        addrs: Callable[[], Sequence[Addr]],
        bundles: Bundles,
        rules: Rules,
        emit: Callable[..., Any],
        wall: Callable[[], int] = wall_ms,
        monotonic: Callable[[], float] = boottime_s,
    ) -> None:
        self.counters: Counter[str] = Counter()
        """Number of refused join attempts, by refusal code."""
        self._reserved: dict[str, tuple[int, str]] = {}
        """(lifetime in ms, operator) of each `invite` op whose token hasn't been claimed yet, by op id."""
        self._mesh = mesh
        self._host_pub = host_pub
        self._facts = facts
        self._addrs = addrs
        self._bundles = bundles
        self._rules = rules
        self._emit = emit
        self._wall = wall
        self._monotonic = monotonic
        self._invitations: dict[bytes, Invitation] = {}
        self._expires_at: dict[bytes, float] = {}
        """Expiry of each invitation in seconds since boot, so that a clock change or a suspend can't extend it."""
        self._storing = asyncio.Lock()
        """Held from the check of an invitation until it is on disk, so that two hosts can't use the same one."""
        self._refusals_at: deque[float] = deque()
        now = monotonic()
        now_ms = wall()
        for entry in facts.get(INVITATIONS_FACT, []):
            try:
                invitation = msgspec.convert(entry, Invitation)
            except msgspec.ValidationError:
                logger.debug("skipping a stored invitation that is malformed or names no author")
                continue
            self._invitations[invitation.pub] = invitation
            remaining_ms = min(invitation.expires_ms - now_ms, invitation.expires_ms - invitation.made_ms)
            self._expires_at[invitation.pub] = now + remaining_ms / 1000

    @property
    def open_count(self) -> int:
        """Number of invitations that can still be used."""
        return sum(self._state(invitation) == "open" for invitation in self._invitations.values())

    def reserve_token(self, op_id: str, ttl_ms: int, operator: str) -> None:
        """Reserves an invitation token for the signed `invite` operation `op_id`; `claim_token` then issues it.

        Raises Refused `bad_ttl` or `too_many_invitations`.
        """
        self._check_request(ttl_ms)
        self._reserved[op_id] = (ttl_ms, operator)

    async def claim_token(self, op_id: str, by: str, author: bytes) -> InvitationToken:
        """Issues the token that was reserved for an op.

        This works only once, so that replaying the op yields no token. Raises Refused `op_id_reused` after that, and
        whatever `invite` raises.
        """
        reservation = self._reserved.pop(op_id, None)
        if reservation is None:
            raise Refused(
                "op_id_reused",
                "invite: this command has already returned its token; get another one with `qd invite`",
            )
        ttl_ms, operator = reservation
        return await self.invite(ttl_ms, by, author, operator, op_id)

    async def invite(
        self, ttl_ms: int, by: str, author: bytes, operator: str | None = None, op_id: str | None = None
    ) -> InvitationToken:
        """Stores a new invitation, and returns its token.

        `by` names the requesting login. `author` is the key that signed the op `op_id`, and `operator` is that key's
        owner. Raises Refused `bad_ttl`, `too_many_invitations` or `journal_full`.
        """
        made_ms = self._wall()
        addrs = list(self._addrs())[:ADDRS_MAX]
        token = Token(
            self._mesh,
            self._host_pub,
            os.urandom(SECRET_BYTES),
            (made_ms + ttl_ms) // 1000,
            [(pack_host(host), port) for host, port in addrs],
        )
        invitation = Invitation(
            token.key().pub, made_ms, made_ms + ttl_ms, by, author=author, mesh_key=self._rules.current_key()
        )
        expires_at = self._monotonic() + ttl_ms / 1000
        async with self._storing:
            self._check_request(ttl_ms)
            self._forget_spent()
            await self._store(invitation)
            self._expires_at[invitation.pub] = expires_at
        event_fields = {
            "by": by,
            "operator": operator,
            "op_id": op_id,
            "expires_at_ms": invitation.expires_ms,
        }
        self._emit("admission.invited", **event_fields, key=pub_fingerprint(invitation.pub))
        return {
            "token": encode_token(token),
            "mesh": self._mesh,
            "addrs": [addr_text(addr) for addr in addrs],
            "ttl_ms": ttl_ms,
            "expires_at_ms": invitation.expires_ms,
            "open": self.open_count,
        }

    def _check_request(self, ttl_ms: int) -> None:
        if not TTL_MIN_MS <= ttl_ms <= TTL_MAX_MS:
            raise Refused(
                "bad_ttl", "invite: an invitation is valid for 1 s to 24 h; use a --ttl in that range"
            )
        if self.open_count >= OPEN_MAX:
            raise Refused(
                "too_many_invitations",
                f"invite: {OPEN_MAX} invitations of this node are open; wait until one is used or expires",
            )

    def admits_key(self, pub: bytes, addr: Addr) -> bool:
        """Returns True if this key may log in as `join`.

        The keys of used and expired invitations may log in too, so that the host receives the reason for its refusal.
        """
        if pub in self._invitations:
            return True
        self._count_refusal("invitation_unknown", addr, pub)
        return False

    def preview(self, pub: bytes) -> MeshPreview:
        """Returns the mesh's public details and the state of an invitation, without redeeming the invitation."""
        invitation = self._invitations.get(pub)
        state = "expired" if invitation is None else self._state(invitation)
        return MeshPreview(**self._bundles.preview(), state=state, wall_ms=self._wall())

    async def redeem(self, pub: bytes, addr: Addr) -> JoinBundle:
        """Marks an invitation as used, and returns the keys and addresses for the new host.

        Raises Refused `invitation_used`, `invitation_expired`, `invitation_withdrawn`, `invitation_unknown` or
        `journal_full`. The invitation is then unchanged, unless it was withdrawn while it was being marked as used.
        """
        async with self._storing:
            invitation = self._invitations.get(pub)
            state = "unknown" if invitation is None else self._state(invitation)
            if invitation is None or state != "open":
                self._count_refusal(f"invitation_{state}", addr, pub)
                raise Refused(f"invitation_{state}", self._refusal_text(invitation, state))
            bundle = self._bundles.bundle()
            await self._store(msgspec.structs.replace(invitation, used_ms=self._wall(), used_from=addr[0]))
        # The author's key may have been revoked during a slow write.
        if self._rules.withdrawal_reason(invitation) is not None:
            self._count_refusal("invitation_withdrawn", addr, pub)
            raise Refused("invitation_withdrawn", self._refusal_text(invitation, "withdrawn"))
        self._emit("admission.joined", by=invitation.by, addr=addr_text(addr), key=pub_fingerprint(pub))
        return bundle

    # --- RPC methods

    def methods(self) -> dict[str, Handler]:
        return {**ADMISSION.serve(self._serve_preview), **JOIN.serve(self._serve_join)}

    async def _serve_preview(self, link: Link, request: Empty) -> MeshPreview:
        return self.preview(_join_key(link))

    async def _serve_join(self, link: Link, request: Empty) -> JoinBundle:
        return await self.redeem(_join_key(link), link.addr)

    # --- storage

    def _state(self, invitation: Invitation) -> str:
        if invitation.used_ms is not None:
            return "used"
        if self._expires_at[invitation.pub] <= self._monotonic():
            return "expired"
        return "open" if self._rules.withdrawal_reason(invitation) is None else "withdrawn"

    def _refusal_text(self, invitation: Invitation | None, state: str) -> str:
        fix = "ask for a new one with `qd invite`"
        if invitation is None:
            return f"invitation: unknown to this node; {fix}"
        if state == "withdrawn":
            return f"invitation: {self._rules.withdrawal_reason(invitation)}; {fix}"
        if state == "expired":
            age_s = self._monotonic() - self._expires_at[invitation.pub]
            return f"invitation: expired {span_text(age_s * 1000)} ago by that host's clock; {fix}"
        age_s = (self._wall() - (invitation.used_ms or 0)) / 1000
        return f"invitation: already used {span_text(age_s * 1000)} ago from {invitation.used_from}; {fix}"

    def _forget_spent(self) -> None:
        """Drops the unusable invitations that are past their retention, and the oldest ones beyond SPENT_MAX."""

        def ended_ms(invitation: Invitation) -> int:
            return invitation.used_ms or invitation.expires_ms

        cutoff_ms = self._wall() - SPENT_RETENTION_MS
        spent = [invitation for invitation in self._invitations.values() if self._state(invitation) != "open"]
        excess = len(spent) - SPENT_MAX
        for position, invitation in enumerate(sorted(spent, key=ended_ms)):
            if position < excess or ended_ms(invitation) < cutoff_ms:
                del self._invitations[invitation.pub]
                del self._expires_at[invitation.pub]

    async def _store(self, changed: Invitation) -> None:
        """Stores a new or changed invitation on disk, or raises Refused and changes nothing."""
        invitations = {**self._invitations, changed.pub: changed}
        await self._facts.set_durably(
            INVITATIONS_FACT, [msgspec.to_builtins(invitation) for invitation in invitations.values()]
        )
        self._invitations[changed.pub] = changed

    def _count_refusal(self, code: str, addr: Addr, pub: bytes) -> None:
        self.counters[code] += 1
        now = self._monotonic()
        while self._refusals_at and self._refusals_at[0] < now - 60:
            self._refusals_at.popleft()
        if len(self._refusals_at) < REFUSAL_EVENTS_PER_MINUTE:
            logger.debug("join refused: %s", code)
            self._refusals_at.append(now)
            self._emit("admission.refused", reason=code, addr=addr_text(addr), key=pub_fingerprint(pub))


def _join_key(link: Link) -> bytes:
    if link.login.kind != "join" or link.login.pub is None:
        raise Refused("login", "not logged in with an invitation")
    return link.login.pub
