"""Ed25519 keys in OpenSSH form, node ids and names.

A node is identified by its key: the id is the first 8 bytes of the public key, and all statements of a node are signed
with that key. Other nodes pin all 32 bytes; the id is only a short name.
"""

import base64
import functools
import re

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from discovery.errors import LocalError

NODE_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,127}")
MESH_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
KIND_NAME = re.compile(r"[a-z0-9-]{1,32}")
KNOWN_KINDS = ("gateway", "broker", "compute", "registry", "console")


def node_id(pub: bytes) -> int:
    """Returns the node id of a 32-byte ed25519 public key: its first 8 bytes, little-endian."""
    return int.from_bytes(pub[:8], "little")


def id_text(node: int) -> str:
    """Returns a node id as 16 hex digits, the form for users and JSON."""
    return format(node, "016x")


def default_name(mesh: str, kind: str, node: int) -> str:
    """Returns the default name of a node: `<mesh>.<kind>.<first 6 digits of the id>`."""
    return f"{mesh}.{kind}.{id_text(node)[:6]}"


def check_mesh(name: str) -> str:
    """Returns `name` if it is a valid mesh name. Otherwise raises LocalError, which explains the naming rule."""
    if not MESH_NAME.fullmatch(name):
        raise LocalError(
            f"mesh {name!r}: not a mesh name; use a-z, 0-9 and '-', at most 64, starting with a letter or digit"
        )
    return name


def check_kind(name: str) -> str:
    """Returns `name` if it is a valid node kind, such as `compute`. Otherwise raises LocalError."""
    if not KIND_NAME.fullmatch(name):
        raise LocalError(
            f"kind {name!r}: not a kind; use one of {', '.join(KNOWN_KINDS)}, or a-z, 0-9 and '-', at most 32"
        )
    return name


def check_node_name(name: str) -> str:
    """Returns `name` if it is a valid node name. Otherwise raises LocalError, which explains the naming rule."""
    if not NODE_NAME.fullmatch(name):
        raise LocalError(
            f"name {name!r}: not a node name; use a-z, 0-9, '.', '_' and '-', at most 128, starting with a letter or digit"
        )
    return name


class Identity(msgspec.Struct, frozen=True):
    """A private ed25519 key, its public key `pub` (32 bytes) and its `id` (64-bit integer)."""

    key: Ed25519PrivateKey
    pub: bytes
    id: int

    @classmethod
    def of(cls, key: Ed25519PrivateKey) -> Identity:
        pub = key.public_key().public_bytes_raw()
        return cls(key, pub, node_id(pub))

    @classmethod
    def generate(cls) -> Identity:
        """Returns a new identity from the operating system's randomness."""
        return cls.of(Ed25519PrivateKey.generate())

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        """Returns the identity of a 32-byte seed. The same seed gives the same node, for tests and simulations."""
        return cls.of(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def from_openssh(cls, text: bytes) -> Identity:
        """Returns the identity of an unencrypted OpenSSH private key.

        Raises LocalError if it isn't one, or isn't ed25519.
        """
        try:
            key = serialization.load_ssh_private_key(text, None)
        except (ValueError, TypeError) as error:
            raise LocalError(f"not an unencrypted OpenSSH private key: {error}") from error
        if not isinstance(key, Ed25519PrivateKey):
            raise LocalError("not an ed25519 key")
        return cls.of(key)

    def to_openssh(self) -> bytes:
        """Returns the private key in the format of `ssh-keygen` (no passphrase, no comment)."""
        return self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
        )

    def pub_openssh(self, comment: str = "") -> str:
        """Returns the public key as one line without a newline: `ssh-ed25519 AAAA… comment`."""
        return openssh_line(self.pub) + (f" {comment}" if comment else "")

    def sign(self, data: bytes) -> bytes:
        """Returns the 64-byte ed25519 signature of `data`."""
        return self.key.sign(data)


def openssh_line(pub: bytes) -> str:
    """Returns the OpenSSH text of a raw 32-byte ed25519 public key."""
    key = Ed25519PublicKey.from_public_bytes(pub)
    return key.public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH).decode()


def openssh_blob(line: str) -> bytes:
    """Returns the key blob of `ssh-ed25519 AAAA… comment` (any algorithm). Raises ValueError if there is none."""
    return base64.b64decode(line.split()[1], validate=True)


def openssh_pub(line: str) -> bytes | None:
    """Returns the raw 32 bytes of a plain ed25519 key line; None for every other key or text."""
    try:
        return raw_ed25519(openssh_blob(line))
    except ValueError, IndexError:
        return None


def raw_ed25519(blob: bytes) -> bytes | None:
    """Returns the raw 32 bytes of a plain ed25519 key blob, else None."""
    prefix = b"\0\0\0\x0bssh-ed25519\0\0\0\x20"
    return blob[len(prefix) :] if blob.startswith(prefix) and len(blob) == len(prefix) + 32 else None


_public_key = functools.lru_cache(maxsize=256)(Ed25519PublicKey.from_public_bytes)


def verify(pub: bytes, data: bytes, sig: bytes) -> bool:
    """Returns True if `sig` is the ed25519 signature of `data` by the raw 32-byte key `pub`. Never raises."""
    try:
        _public_key(pub).verify(sig, data)
    except InvalidSignature, ValueError, TypeError:
        return False
    return True
