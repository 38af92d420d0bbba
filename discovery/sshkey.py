"""Strict parser for SSH public keys and OpenSSH user certificates.

Access to hosts depends on this parser, so nothing is left to a library: every field of a certificate is read, its CA's
signature is checked with an algorithm that fits the CA's key, and anything unknown is refused. Formats: OpenSSH
PROTOCOL, PROTOCOL.certkeys and PROTOCOL.u2f.
"""

import base64
import binascii
import hashlib

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from discovery.errors import RemoteError

RSA_MIN_BITS = 2048
CERT_SUFFIX = "-cert-v01@openssh.com"
USER_CERT = 1
TOUCHED = 0x01
"""Flag in a hardware key's signature: the user touched the key."""
VERIFIED = 0x04
"""Flag in a hardware key's signature: the key verified the user by PIN or fingerprint."""

_CURVES: dict[str, tuple[ec.EllipticCurve, hashes.HashAlgorithm]] = {
    "nistp256": (ec.SECP256R1(), hashes.SHA256()),
    "nistp384": (ec.SECP384R1(), hashes.SHA384()),
    "nistp521": (ec.SECP521R1(), hashes.SHA512()),
}
_RSA_HASHES: dict[str, hashes.HashAlgorithm] = {
    "rsa-sha2-256": hashes.SHA256(),
    "rsa-sha2-512": hashes.SHA512(),
}
_FIELDS = {
    "ssh-ed25519": 1,
    "sk-ssh-ed25519@openssh.com": 2,
    "ecdsa-sha2-nistp256": 2,
    "ecdsa-sha2-nistp384": 2,
    "ecdsa-sha2-nistp521": 2,
    "sk-ecdsa-sha2-nistp256@openssh.com": 3,
    "ssh-rsa": 2,
}
"""Number of strings in a key of each type, after the type's name."""

KEY_TYPES = frozenset(_FIELDS)
CERT_TYPES = frozenset(name.removesuffix("@openssh.com") + CERT_SUFFIX for name in _FIELDS)


class Reader:
    """Reads SSH strings and numbers. Raises RemoteError if the data has another structure."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, size: int) -> bytes:
        if size > len(self._data) - self._at:
            raise RemoteError("SSH data is truncated")
        self._at += size
        return self._data[self._at - size : self._at]

    def number(self, size: int = 4) -> int:
        return int.from_bytes(self.take(size), "big")

    def string(self) -> bytes:
        return self.take(self.number())

    def text(self) -> str:
        try:
            return self.string().decode()
        except UnicodeDecodeError as error:
            raise RemoteError("SSH data with a text that is not UTF-8") from error

    @property
    def position(self) -> int:
        return self._at

    def more(self) -> bool:
        return self._at < len(self._data)

    def end(self) -> None:
        if self.more():
            raise RemoteError("SSH data has trailing bytes")


def strings(*parts: bytes) -> bytes:
    """Returns these parts as SSH strings, one after the other."""
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)


class PublicKey(msgspec.Struct, frozen=True):
    """An SSH public key that isn't a certificate: its type name, and its fields in wire format."""

    type: str
    parts: tuple[bytes, ...]

    @classmethod
    def parse(cls, blob: bytes) -> PublicKey:
        """Parses an SSH public key blob. Raises RemoteError unless it is a key that can verify signatures."""
        reader = Reader(blob)
        kind = reader.text()
        if kind not in _FIELDS:
            raise RemoteError(f"key type {ascii(kind)[:64]} is not supported")
        key = cls._read(reader, kind)
        reader.end()
        key._load()
        return key

    @classmethod
    def certified(cls, blob: bytes) -> PublicKey:
        """Extracts the public key from an SSH certificate, ignoring its other fields. Raises RemoteError as `parse` does."""
        key = cls._read_certified_key(Reader(blob))
        key._load()
        return key

    @classmethod
    def _read_certified_key(cls, reader: Reader) -> PublicKey:
        name = reader.text()
        if name not in CERT_TYPES:
            raise RemoteError(f"certificate type {ascii(name)[:64]} is not supported")
        plain = name.removesuffix(CERT_SUFFIX)
        reader.string()  # nonce
        return cls._read(reader, f"{plain}@openssh.com" if plain.startswith("sk-") else plain)

    @classmethod
    def _read(cls, reader: Reader, kind: str) -> PublicKey:
        return cls(kind, tuple(reader.string() for _ in range(_FIELDS[kind])))

    @property
    def blob(self) -> bytes:
        return strings(self.type.encode(), *self.parts)

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.blob)

    @property
    def hardware(self) -> bool:
        """True for a FIDO key, whose signatures include flags for user presence and user verification."""
        return self.type.startswith("sk-")

    def _load(self) -> Ed25519PublicKey | ec.EllipticCurvePublicKey | rsa.RSAPublicKey:
        try:
            if self.type.endswith("ssh-ed25519") or self.type == "sk-ssh-ed25519@openssh.com":
                return Ed25519PublicKey.from_public_bytes(self.parts[0])
            if self.type == "ssh-rsa":
                e, n = (int.from_bytes(part, "big") for part in self.parts)
                if n.bit_length() < RSA_MIN_BITS:
                    raise RemoteError(f"an RSA key of {n.bit_length()} bits; the minimum is {RSA_MIN_BITS}")
                return rsa.RSAPublicNumbers(e, n).public_key()
            name = self.parts[0].decode()
            if f"ecdsa-sha2-{name}" != self.type.removeprefix("sk-").removesuffix("@openssh.com"):
                raise RemoteError("an ECDSA key whose curve is not that of its type")
            return ec.EllipticCurvePublicKey.from_encoded_point(_CURVES[name][0], self.parts[1])
        except (ValueError, KeyError, UnsupportedAlgorithm) as error:
            raise RemoteError(f"a broken {self.type} key") from error

    def verify(self, signature: bytes, data: bytes) -> int | None:
        """Verifies an SSH signature.

        Returns the signed flags for a FIDO hardware key, and None for other keys. Raises RemoteError if the signature is
        wrong.
        """
        reader = Reader(signature)
        algorithm = reader.text()
        raw = reader.string()
        flags = None
        if self.hardware:
            flags = reader.number(1)
            counter = reader.take(4)
            application = hashlib.sha256(self.parts[-1]).digest()
            data = application + bytes([flags]) + counter + hashlib.sha256(data).digest()
        reader.end()
        key = self._load()
        try:
            if isinstance(key, rsa.RSAPublicKey):
                if algorithm not in _RSA_HASHES:
                    raise RemoteError(f"signed with {ascii(algorithm)[:32]}, which is not accepted")
                key.verify(raw, data, padding.PKCS1v15(), _RSA_HASHES[algorithm])
            elif algorithm != self.type:
                raise RemoteError("signed with an algorithm that doesn't match the key")
            elif isinstance(key, Ed25519PublicKey):
                key.verify(raw, data)
            else:
                pair = Reader(raw)
                r, s = (int.from_bytes(pair.string(), "big") for _ in range(2))
                pair.end()
                _, curve_hash = _CURVES[self.parts[0].decode()]
                key.verify(encode_dss_signature(r, s), data, ec.ECDSA(curve_hash))
        except (InvalidSignature, ValueError) as error:
            raise RemoteError("the signature doesn't match") from error
        return flags


class Certificate(msgspec.Struct, frozen=True):
    """An OpenSSH certificate as parsed; the caller must check whether it is valid."""

    key: PublicKey
    serial: int
    kind: int
    key_id: str
    principals: tuple[str, ...]
    valid_after_s: int
    valid_before_s: int
    critical: dict[str, str]
    """Critical options by name; a flag has an empty value."""
    extensions: frozenset[str]
    ca: PublicKey
    signed: bytes
    signature: bytes

    @classmethod
    def parse(cls, blob: bytes) -> Certificate:
        """Parses an OpenSSH certificate blob, without checking its signature.

        Raises RemoteError if the blob is malformed.
        """
        reader = Reader(blob)
        key = PublicKey._read_certified_key(reader)
        key._load()
        serial = reader.number(8)
        usage = reader.number(4)
        key_id = reader.text()
        principals = _parse_strings(reader.string())
        after = reader.number(8)
        before = reader.number(8)
        critical = _parse_options(reader.string())
        extensions = frozenset(_parse_options(reader.string()))
        reader.string()  # reserved
        ca = PublicKey.parse(reader.string())
        signed = blob[: reader.position]
        signature = reader.string()
        reader.end()
        return cls(
            key, serial, usage, key_id, principals, after, before, critical, extensions, ca, signed, signature
        )

    def check_signature(self) -> None:
        """Raises RemoteError unless the CA named in the certificate signed it."""
        self.ca.verify(self.signature, self.signed)


def _parse_strings(data: bytes) -> tuple[str, ...]:
    reader = Reader(data)
    texts = []
    while reader.more():
        texts.append(reader.text())
    return tuple(texts)


def _parse_options(data: bytes) -> dict[str, str]:
    reader = Reader(data)
    options = {}
    while reader.more():
        name = reader.text()
        value = reader.string()
        if name in options:
            raise RemoteError("a certificate option appears twice")
        inner = Reader(value)
        options[name] = inner.text() if value else ""
        if value:
            inner.end()
    return options


def fingerprint(blob: bytes) -> str:
    """Returns the fingerprint of a key blob, `SHA256:…`, as `ssh-keygen -l` prints it."""
    return "SHA256:" + base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip("=")


def pub_fingerprint(pub: bytes) -> str:
    """Returns the fingerprint of a raw 32-byte ed25519 public key."""
    return fingerprint(strings(b"ssh-ed25519", pub))


def blob_of(line: str) -> bytes:
    """Decodes the key blob in a line `type base64 [comment]`. Raises RemoteError for bad base64 or a mismatched type."""
    fields = line.split(None, 2)
    if len(fields) < 2:
        raise RemoteError("no key here")
    try:
        blob = base64.b64decode(fields[1], validate=True)
    except (binascii.Error, ValueError) as error:
        raise RemoteError("a key that is not base64") from error
    if Reader(blob).text() != fields[0]:
        raise RemoteError("the key doesn't match its declared type")
    return blob
