"""NATS authentication with an NKey or a `.creds` file, by signing the server's nonce. Pure.

An NKey is an ed25519 key in base32, with a type prefix and a checksum.
"""

import base64
import binascii
import re
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from discovery.errors import LocalError

SEED = 18 << 3
USER = 20 << 3
"""NKey prefix bytes of seeds and of user keys. They encode as the letters S and U."""
SEED_BYTES = 32
_SECTION = re.compile(r"-+BEGIN ([A-Z ]+)-+\s+(\S+)\s+-+END")


@dataclass(frozen=True)
class NatsLogin:
    """The credentials of a NATS user: an NKey, and optionally a JWT for that key."""

    key: Ed25519PrivateKey = field(repr=False)
    token: str | None = field(default=None, repr=False)

    def connect_fields(self, nonce: str) -> dict[str, str]:
        """Returns the authentication fields of the CONNECT command, which include the signed `nonce`."""
        signature = base64.b64encode(self.key.sign(nonce.encode())).decode()
        if self.token is not None:
            return {"jwt": self.token, "sig": signature}
        return {
            "nkey": encode_nkey(bytes([USER]) + self.key.public_key().public_bytes_raw()),
            "sig": signature,
        }


def parse_login(text: str) -> NatsLogin:
    """Parses the text of a `.creds` file, or the seed of a user's NKey. Raises LocalError otherwise."""
    sections = dict(_SECTION.findall(text))
    token = sections.get("NATS USER JWT")
    seed = sections.get("USER NKEY SEED") if sections else text.strip()
    if seed is None or (sections and token is None):
        raise LocalError("not a .creds file: it needs a user's token and the seed of its key")
    return NatsLogin(Ed25519PrivateKey.from_private_bytes(_parse_seed(seed)), token)


def encode_nkey(data: bytes) -> str:
    """Encodes the bytes of a NATS NKey, which start with its type prefix, as text."""
    checksum = binascii.crc_hqx(data, 0).to_bytes(2, "little")
    return base64.b32encode(data + checksum).decode().rstrip("=")


def _parse_seed(text: str) -> bytes:
    """Decodes a NATS user's NKey seed (`SU…`) to the 32-byte private key. Raises LocalError if it is invalid."""
    message = "not the seed of a user's NKey, which begins with SU"
    try:
        data = base64.b32decode(text + "=" * (-len(text) % 8))
    except ValueError as error:
        raise LocalError(message) from error
    is_user = data[:2] == bytes([SEED | USER >> 5, USER << 3 & 0xFF])
    if not is_user or len(data) != SEED_BYTES + 4 or encode_nkey(data[:-2]) != text:
        raise LocalError(message)
    return data[2:-2]
