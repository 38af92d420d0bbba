"""Invitations for further hosts by one-time tokens: the format of a token, and the agent's part that issues
them.

A token is one word: `qd1_`, and in base32 the mesh, addresses and host key of the agent, a 128-bit secret, the
expiry and a checksum. The secret is never sent. The new host derives an ed25519 key from it and logs in with
that key as `join`, over SSH with the host key pinned. The agent stores only the public half of the key, in its
journal. So an invitation survives a restart, and the stored data admits nobody.

An invitation is valid once. It is marked as used on disk before any data is sent. If the answer is lost after
that, a new invitation is needed. Only the agent's clock decides about the expiry. Used and expired invitations
are remembered for a day, so that the refusal can say which it was (`invitation_used`, `invitation_expired`,
`invitation_unknown`). An unused invitation stops working when its author or its mesh key does (`invitation_withdrawn`).
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import ipaddress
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
from discovery.wording import span_text

if TYPE_CHECKING:
    from agent.core.api.operations import InvitationToken
    from discovery.links import Handler, Link

PREFIX = "qd1_"
SECRET_BYTES = 16
CHECKSUM_BYTES = 4
TOKEN_MAX_CHARS = 1024
ADDRS_MAX = 4
FIRST_KEYS_MAX = 12
OPEN_MAX = 64
SPENT_KEPT_MS = 24 * 3600 * 1000
SPENT_MAX = 256
TTL_MIN_MS = 1_000
TTL_MAX_MS = 24 * 3600 * 1000
REFUSAL_EVENTS_PER_MINUTE = 10
INVITATIONS_FACT = "invitations"

Host = Annotated[bytes, Meta(min_length=2, max_length=65)]
"""`4` or `6` and the bytes of an IP address, or `n` and a name."""


# --- tokens


class Token(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The contents of a token. The order of the fields is the wire format."""

    mesh: Annotated[str, Meta(max_length=64)]
    host_pub: Pub
    """The agent's node key, which is also its SSH host key."""
    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    expires_s: Annotated[int, Meta(ge=0, le=2**40)]
    """Unix seconds by the agent's clock."""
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
        """Returns the key that proves this token, for a login as `join`."""
        info = b"quarterdeck/join/1|" + self.mesh.encode()
        seed = HKDF(algorithm=SHA256(), length=32, salt=self.host_pub, info=info).derive(self.secret)
        return Identity.from_seed(seed)


_encode = msgspec.msgpack.Encoder().encode
_token = msgspec.msgpack.Decoder(Token)


def encode_token(token: Token) -> str:
    """Returns the token as one word."""
    blob = _encode(token)
    whole = blob + hashlib.sha256(blob).digest()[:CHECKSUM_BYTES]
    return PREFIX + base64.b32encode(whole).decode().rstrip("=").lower()


def decode_token(text: str) -> Token:
    """Returns the token in a text, whatever its case, spaces or line breaks. Raises LocalError if it was copied
    incorrectly."""
    word = "".join(text.split()).lower()
    if not word.startswith(PREFIX):
        raise LocalError(
            f"token: does not begin with {PREFIX}; copy the whole token that `qd invite` printed"
        )
    mistyped = LocalError(
        "token: mistyped or incomplete, its checksum is wrong; copy the whole token that `qd invite` printed"
    )
    body = word[len(PREFIX) :]
    if len(body) > TOKEN_MAX_CHARS:
        raise mistyped
    try:
        whole = base64.b32decode(body.upper() + "=" * (-len(body) % 8))
    except (binascii.Error, ValueError) as error:
        raise mistyped from error
    blob, checksum = whole[:-CHECKSUM_BYTES], whole[-CHECKSUM_BYTES:]
    if hashlib.sha256(blob).digest()[:CHECKSUM_BYTES] != checksum:
        raise mistyped
    try:
        token = _token.decode(blob)
        if not MESH_NAME.fullmatch(token.mesh) or not all(host for host, _ in token.addrs):
            raise ValueError("not a mesh name, or no host")
    except (msgspec.MsgspecError, ValueError) as error:
        raise LocalError(
            "token: this version of Quarterdeck can't read it; update Quarterdeck on this host"
        ) from error
    return token


def pack_host(host: str) -> bytes:
    """Returns an address in the form that a token uses."""
    try:
        address = ipaddress.ip_address(host)
        return str(address.version).encode() + address.packed
    except ValueError:
        return b"n" + host.encode()


def unpack_host(host: bytes) -> str:
    """Returns the address as text. Raises ValueError if it is none."""
    return host[1:].decode() if host[:1] == b"n" else str(ipaddress.ip_address(host[1:]))


def key_checksum(raw: bytes) -> bytes:
    """Returns 8 bytes that differ for two secret keys and reveal nothing else."""
    return hashlib.sha256(b"quarterdeck/key-mark/1\0" + raw).digest()[:8]


# --- issuing and redeeming


class Facts(Protocol):
    """Storage of the invitations: the node's journal."""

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
    """Builds the data for each new host: `agent.mesh.admission.join_bundle.JoinBundles`."""

    def preview(self) -> MeshFacts: ...
    def bundle(self) -> JoinBundle: ...


class Invitation(msgspec.Struct, frozen=True):
    """An issued invitation. Times are Unix milliseconds of this host."""

    pub: Pub
    made_ms: int
    expires_ms: int
    by: str
    used_ms: int | None = None
    used_from: str | None = None
    author: bytes | None = None
    """The key or certificate that signed the request. Like `mesh_key`, None before 0.7.0."""
    mesh_key: bytes | None = None
    """`key_checksum` of the mesh key at that time."""


class Rules(Protocol):
    """`agent.mesh.access.invitation_rules.InvitationRules`."""

    def current_key(self) -> bytes: ...
    def withdrawal(self, invitation: Invitation) -> str | None: ...


class Invitations:
    """Issues and redeems invitations. `addrs()` returns the addresses at which other hosts reach this agent,
    the best first."""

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
        """Number of refused hosts by code."""
        self._reserved: dict[str, tuple[int, str]] = {}
        """Signed ops whose token was not claimed yet, with its lifetime and the operator."""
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
        """Expiry of each open invitation in seconds since boot, so that neither a change of the clock nor a
        sleeping host extends one."""
        self._storing = asyncio.Lock()
        """Held from the check of an invitation until it is on disk, so that two hosts can't use the same one."""
        self._refusals_at: deque[float] = deque()
        now, now_ms = monotonic(), wall()
        for entry in facts.get(INVITATIONS_FACT, []):
            try:
                kept = msgspec.convert(entry, Invitation)
            except msgspec.ValidationError:
                continue
            self._invitations[kept.pub] = kept
            left_ms = min(kept.expires_ms - now_ms, kept.expires_ms - kept.made_ms)
            self._expires_at[kept.pub] = now + left_ms / 1000

    @property
    def open_count(self) -> int:
        """Number of invitations that can still be used."""
        return sum(self._state(given) == "open" for given in self._invitations.values())

    def reserve_token(self, op_id: str, ttl_ms: int, operator: str) -> None:
        """Allows one token for a signed op. Refused `bad_ttl` or `too_many_invitations`."""
        self._check_request(ttl_ms)
        self._reserved[op_id] = (ttl_ms, operator)

    async def claim_token(self, op_id: str, by: str, author: bytes) -> InvitationToken:
        """Returns the token of an op, once: a later reader of the op gets none. Refused `op_id_reused`, and as
        by `invite`."""
        promised = self._reserved.pop(op_id, None)
        if promised is None:
            raise Refused(
                "op_id_reused",
                "invite: this command has already returned its token; get another one with `qd invite`",
            )
        return await self.invite(promised[0], by, author, promised[1], op_id)

    async def invite(
        self, ttl_ms: int, by: str, author: bytes, operator: str | None = None, op_id: str | None = None
    ) -> InvitationToken:
        """Returns a new token. `by` is the login that asked; `author`, `operator` and `op_id` belong to its op.
        Refused `bad_ttl`, `too_many_invitations` or `journal_full`."""
        made_ms = self._wall()
        addrs = list(self._addrs())[:ADDRS_MAX]
        token = Token(
            self._mesh,
            self._host_pub,
            os.urandom(SECRET_BYTES),
            (made_ms + ttl_ms) // 1000,
            [(pack_host(host), port) for host, port in addrs],
        )
        given = Invitation(
            token.key().pub, made_ms, made_ms + ttl_ms, by, author=author, mesh_key=self._rules.current_key()
        )
        expires_at = self._monotonic() + ttl_ms / 1000
        async with self._storing:
            self._check_request(ttl_ms)
            self._forget_spent()
            await self._store(given)
            self._expires_at[given.pub] = expires_at
        event_fields = {"by": by, "operator": operator, "op_id": op_id, "expires_at_ms": given.expires_ms}
        self._emit("admission.invited", **event_fields, key=pub_fingerprint(given.pub))
        return {
            "token": encode_token(token),
            "mesh": self._mesh,
            "addrs": [addr_text(addr) for addr in addrs],
            "ttl_ms": ttl_ms,
            "expires_at_ms": given.expires_ms,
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
        """Returns True if this key may log in as `join`. Keys of used and expired invitations may too, so that
        the host learns the reason."""
        if pub in self._invitations:
            return True
        self._count_refusal("invitation_unknown", addr, pub)
        return False

    def preview(self, pub: bytes) -> MeshPreview:
        """Returns the facts for the holder of an invitation, which stays valid."""
        given = self._invitations.get(pub)
        state = "expired" if given is None else self._state(given)
        return MeshPreview(**self._bundles.preview(), state=state, wall_ms=self._wall())

    async def redeem(self, pub: bytes, addr: Addr) -> JoinBundle:
        """Uses an invitation and returns the data for the new host. Refused `invitation_used`,
        `invitation_expired`, `invitation_withdrawn`, `invitation_unknown` or `journal_full`; then the invitation is
        unchanged."""
        async with self._storing:
            given = self._invitations.get(pub)
            state = "unknown" if given is None else self._state(given)
            if given is None or state != "open":
                self._count_refusal(f"invitation_{state}", addr, pub)
                raise Refused(f"invitation_{state}", self._refusal_text(given, state))
            bundle = self._bundles.bundle()
            await self._store(msgspec.structs.replace(given, used_ms=self._wall(), used_from=addr[0]))
        if self._rules.withdrawal(given) is not None:  # a slow write leaves time for a revocation
            self._count_refusal("invitation_withdrawn", addr, pub)
            raise Refused("invitation_withdrawn", self._refusal_text(given, "withdrawn"))
        self._emit("admission.joined", by=given.by, addr=addr_text(addr), key=pub_fingerprint(pub))
        return bundle

    # --- methods of a link

    def methods(self) -> dict[str, Handler]:
        return {**ADMISSION.serve(self._serve_preview), **JOIN.serve(self._serve_join)}

    async def _serve_preview(self, link: Link, request: Empty) -> MeshPreview:
        return self.preview(_join_key(link))

    async def _serve_join(self, link: Link, request: Empty) -> JoinBundle:
        return await self.redeem(_join_key(link), link.addr)

    # --- storage

    def _state(self, given: Invitation) -> str:
        if given.used_ms is not None:
            return "used"
        if self._expires_at[given.pub] <= self._monotonic():
            return "expired"
        return "open" if self._rules.withdrawal(given) is None else "withdrawn"

    def _refusal_text(self, given: Invitation | None, state: str) -> str:
        again = "ask for a new one with `qd invite`"
        if given is None:
            return f"invitation: unknown to this node; {again}"
        if state == "withdrawn":
            return f"invitation: {self._rules.withdrawal(given)}; {again}"
        if state == "expired":
            ago = self._monotonic() - self._expires_at[given.pub]
            return f"invitation: expired {span_text(ago * 1000)} ago by that host's clock; {again}"
        ago = (self._wall() - (given.used_ms or 0)) / 1000
        return f"invitation: already used {span_text(ago * 1000)} ago from {given.used_from}; {again}"

    def _forget_spent(self) -> None:
        """Drops invitations that were used or have expired long ago."""
        since = self._wall() - SPENT_KEPT_MS
        spent = [g for g in self._invitations.values() if self._state(g) != "open"]
        spent.sort(key=lambda g: g.used_ms or g.expires_ms)
        old = [g for g in spent if (g.used_ms or g.expires_ms) < since]
        for given in {g.pub: g for g in (*old, *spent[: max(0, len(spent) - SPENT_MAX)])}.values():
            del self._invitations[given.pub], self._expires_at[given.pub]

    async def _store(self, changed: Invitation) -> None:
        """Stores a new or changed invitation on disk, or raises Refused and changes nothing."""
        invitations = {**self._invitations, changed.pub: changed}
        await self._facts.set_durably(
            INVITATIONS_FACT, [msgspec.to_builtins(g) for g in invitations.values()]
        )
        self._invitations[changed.pub] = changed

    def _count_refusal(self, code: str, addr: Addr, pub: bytes) -> None:
        self.counters[code] += 1
        now = self._monotonic()
        while self._refusals_at and self._refusals_at[0] < now - 60:
            self._refusals_at.popleft()
        if len(self._refusals_at) < REFUSAL_EVENTS_PER_MINUTE:
            self._refusals_at.append(now)
            self._emit("admission.refused", reason=code, addr=addr_text(addr), key=pub_fingerprint(pub))


def _join_key(link: Link) -> bytes:
    if link.login.kind != "join" or link.login.pub is None:
        raise Refused("login", "not logged in with an invitation")
    return link.login.pub
