"""The token that `qd invite` prints. Pure.

A token is `qd1_` followed by the base32 encoding of its fields and a checksum. No agent ever sees its secret: the admin
signs only the public half of a key that is derived from it.
"""

import base64
import binascii
import hashlib
import ipaddress
from typing import Annotated

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta

from agent.protocol.api.admission import ADDRS_MAX, Pub
from discovery.errors import LocalError
from discovery.identity import MESH_NAME, Identity
from discovery.member import Addr
from discovery.time_units import DAY_MS

PREFIX = "qd1_"
SECRET_BYTES = 16
CHECKSUM_BYTES = 4
TOKEN_MAX_CHARS = 1024
FIRST_KEYS_MAX = 12
TTL_MIN_MS = 1_000
TTL_MAX_MS = DAY_MS

type Host = Annotated[bytes, Meta(min_length=2, max_length=65)]
"""A packed host: the byte `4` or `6` followed by a binary IP address, or `n` followed by a host name."""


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
    """Hashes of the keys that the agent may name as the mesh's first operators."""
    record_id: Annotated[bytes, Meta(max_length=16)] = b""
    """Id of the invitation's access record, so that the agent can't present another one."""

    @property
    def addrs(self) -> list[Addr]:
        """Addresses of the agent, best first."""
        return [(unpack_host(host), port) for host, port in self.hosts]

    def key(self) -> Identity:
        """Derives an SSH key from the token. A new host uses it to log in as `join`, and to sign its own admission."""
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
