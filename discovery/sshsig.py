"""Detached signatures in OpenSSH's SSHSIG format, as made by `ssh-keygen -Y sign` and checked by `-Y verify`.

A signature covers the namespace and the hash of the message, so one made for another purpose is never valid here. It
carries the signer's public key or certificate; the caller must authorize that key. Formats: OpenSSH PROTOCOL.sshsig,
PROTOCOL.u2f (hardware keys) and PROTOCOL.certkeys. SHA-1 is refused everywhere.
"""

import base64
import binascii
import hashlib
from typing import Protocol

import msgspec

from discovery.errors import Refused, RemoteError
from discovery.sshkey import CERT_SUFFIX, PublicKey, Reader, strings

MAGIC = b"SSHSIG"
VERSION = 1
MAX_ARMORED_CHARS = 32_768

_BEGIN = "-----BEGIN SSH SIGNATURE-----"
_END = "-----END SSH SIGNATURE-----"
_LINE_CHARS = 70
_HASHES = {"sha512": hashlib.sha512, "sha256": hashlib.sha256}


class Ed25519Signer(Protocol):
    """An owner of an ed25519 key, such as an `Identity`."""

    @property
    def pub(self) -> bytes: ...
    def sign(self, data: bytes) -> bytes: ...


class SignerKey(msgspec.Struct, frozen=True):
    """The key that made a valid signature."""

    line: str
    """Key or certificate from the signature, in OpenSSH form without a comment."""
    blob: bytes
    """Key or certificate as bytes."""
    key_blob: bytes
    """Plain public key: `blob` itself, or the key in a certificate."""
    fingerprint: str
    """Fingerprint of the plain key, `SHA256:…`, as `ssh-keygen -l` prints it."""
    flags: int | None
    """Flags of a hardware key about its user (TOUCHED, VERIFIED); None for any other key."""

    @property
    def certificate(self) -> bytes | None:
        """The SSH certificate that is embedded in the signature, or None. It hasn't been validated."""
        return self.blob if self.blob != self.key_blob else None


def signed_data(message: bytes, namespace: str) -> bytes:
    """Returns the bytes that a key (or an ssh-agent) has to sign for a message in this namespace."""
    digest = hashlib.sha512(message).digest()
    return MAGIC + strings(namespace.encode(), b"", b"sha512", digest)


def armor(blob: bytes, namespace: str, signature: bytes) -> str:
    """Returns the armored text of a signature.

    `blob` is the signer's public key or certificate; `signature` is the SSH signature blob of `signed_data(…)`, as an
    ssh-agent returns it: algorithm and signature, each a string.
    """
    data = MAGIC + VERSION.to_bytes(4, "big") + strings(blob, namespace.encode(), b"", b"sha512", signature)
    text = base64.b64encode(data).decode()
    lines = [text[i : i + _LINE_CHARS] for i in range(0, len(text), _LINE_CHARS)]
    return "\n".join([_BEGIN, *lines, _END, ""])


def sign(message: bytes, signer: Ed25519Signer, namespace: str) -> str:
    """Returns the armored signature of a message by an ed25519 key."""
    if not namespace:
        raise ValueError("a signature needs a namespace")
    blob = strings(b"ssh-ed25519", signer.pub)
    return armor(blob, namespace, strings(b"ssh-ed25519", signer.sign(signed_data(message, namespace))))


def verify(message: bytes, armored: str, namespace: str) -> SignerKey:
    """Returns the key that signed `message`.

    Raises Refused `wrong_namespace` if the signature was made for another purpose, and `bad_signature` if it is wrong,
    unreadable or not accepted.
    """
    try:
        return _verify(message, armored, namespace)
    except RemoteError as error:
        raise Refused("bad_signature", f"the signature is not valid: {error}") from error


def _verify(message: bytes, armored: str, namespace: str) -> SignerKey:
    reader = Reader(_dearmor(armored))
    if reader.take(len(MAGIC)) != MAGIC:
        raise RemoteError("it is not an SSH signature")
    version = reader.number()
    if version != VERSION:
        raise RemoteError(f"it is of version {version}, not {VERSION}")
    blob = reader.string()
    signed_namespace = reader.string()
    reserved = reader.string()
    hash_name = reader.string()
    signature = reader.string()
    reader.end()
    if signed_namespace != namespace.encode():
        raise Refused(
            "wrong_namespace", f"the signature was made for {ascii(signed_namespace)[2:66]}, not {namespace}"
        )
    digest = _HASHES.get(hash_name.decode(errors="replace"))
    if digest is None:
        raise RemoteError("its hash is neither sha512 nor sha256")
    name = Reader(blob).text()
    key = PublicKey.certified(blob) if name.endswith(CERT_SUFFIX) else PublicKey.parse(blob)
    flags = key.verify(
        signature, MAGIC + strings(signed_namespace, reserved, hash_name, digest(message).digest())
    )
    line = f"{name} {base64.b64encode(blob).decode()}"
    return SignerKey(line, blob, key.blob, key.fingerprint, flags)


def _dearmor(armored: str) -> bytes:
    if len(armored) > MAX_ARMORED_CHARS:
        raise RemoteError(f"it has {len(armored)} characters; {MAX_ARMORED_CHARS} are allowed")
    text = armored.strip()
    if not text.startswith(_BEGIN) or not text.endswith(_END):
        raise RemoteError("it is not armored as an SSH signature")
    try:
        return base64.b64decode("".join(text[len(_BEGIN) : -len(_END)].split()), validate=True)
    except (binascii.Error, ValueError) as error:
        raise RemoteError("its armor is not base64") from error
