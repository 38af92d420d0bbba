"""Reads `authorized_operators`, the file with the operators of this host's nodes, and authorizes keys against it.

The first line that matches a key counts, as in sshd. `operator_lines` describes the syntax and the options.
"""

import ipaddress
import logging
import os
import re
import shlex
import stat
from collections.abc import Iterable
from enum import Enum
from pathlib import Path

import msgspec

from agent.protocol.ops.operator_lines import (
    SESSION_PERMISSIONS,
    InvalidLine,
    Line,
    parse_operators,
    parse_sources,
)
from agent.text.textfiles import decode_text
from discovery.errors import Refused, RemoteError
from discovery.sshkey import (
    CERT_TYPES,
    TOUCHED,
    USER_CERT,
    VERIFIED,
    Certificate,
    PublicKey,
    blob_of,
)
from discovery.text import clean

logger = logging.getLogger(__name__)

LOGIN_NAME = "op"
FILE_MAX_BYTES = 1024 * 1024


class LoginSource(Enum):
    """A sentinel that is passed instead of a client's IP address, to skip a key's source address check.

    Used when another node received the request from the client, and has already done that check.
    """

    ALREADY_CHECKED = "checked by the node that received it"


type Peer = str | LoginSource | None
"""The address from which a key is used. None means unknown, which fails every address restriction."""


class Operator(msgspec.Struct, frozen=True):
    """The identity and rights of a key that has been authorized for the current time and client address."""

    role: str
    comment: str
    """The display name: a certificate's key id, the line's comment, or else the fingerprint."""
    fingerprint: str
    line: int
    """The number of the matching line in the operators file."""
    verify_required: bool = False
    touch_required: bool = False
    without: frozenset[str] = frozenset()
    """The permissions in SESSION_PERMISSIONS that the operator does not have."""

    def check_presence(self, flags: int | None) -> None:
        """Raises Refused if the key requires a touch or user verification that the signature's `flags` don't confirm.

        `flags` is None if the key isn't a hardware key, or if the flags are unknown.
        """
        if self.verify_required and not (flags or 0) & VERIFIED:
            raise Refused(
                "not_verified", "this key requires a PIN or biometrics to sign, and neither was used"
            )
        if self.touch_required and not (flags or 0) & TOUCHED:
            raise Refused("not_touched", "this key has to be touched to sign, and was not")


def source_allowed(patterns: Iterable[str], addr: str | None) -> bool:
    """Returns True if an address matches one of the patterns and no negated (`!`) pattern. False if `addr` is None."""
    if addr is None:
        return False
    try:
        ip = ipaddress.ip_address(addr.split("%", 1)[0].strip("[]"))
    except ValueError:
        return False
    mapped = ip.ipv4_mapped if isinstance(ip, ipaddress.IPv6Address) else None
    ip = mapped or ip
    allowed = False
    for pattern in patterns:
        bare = pattern.removeprefix("!")
        if "*" in bare or "?" in bare:
            regex = re.escape(bare.lower()).replace(r"\*", ".*").replace(r"\?", ".")
            is_match = re.fullmatch(regex, str(ip)) is not None
        else:
            is_match = ip in ipaddress.ip_network(bare)
        if is_match and pattern.startswith("!"):
            return False
        allowed = allowed or is_match
    return allowed


def _may_come_from(patterns: Iterable[str], peer: Peer) -> bool:
    return isinstance(peer, LoginSource) or source_allowed(patterns, peer)


def match_operator(lines: Iterable[Line], blob: bytes, peer_addr: Peer, now_ms: int) -> Operator:
    """Authorizes a key or certificate for the given time and client address, and returns its operator.

    Raises Refused `unknown_key`, `key_expired`, `from_address`, `certificate` or `principal`.
    """
    try:
        certificate = Certificate.parse(blob) if _is_certificate(blob) else None
        key = certificate.key if certificate else PublicKey.parse(blob)
    except RemoteError as error:
        raise Refused("unknown_key", f"this key can't be used: {error}") from error
    listed_key = certificate.ca if certificate else key
    refusal = Refused("unknown_key", f"key {key.fingerprint} has no role here")
    for line in lines:
        if line.key != listed_key or line.authority != (certificate is not None):
            continue
        try:
            return _authorize_with_line(line, key, certificate, peer_addr, now_ms)
        except Refused as error:
            refusal = error  # A later line may still accept the key.
    raise refusal


def _authorize_with_line(
    line: Line, key: PublicKey, certificate: Certificate | None, peer_addr: Peer, now_ms: int
) -> Operator:
    """Checks a key against the restrictions of its line in the operators file, and returns its identity and rights.

    Raises Refused if the certificate is invalid, the line has expired, or the client's address isn't allowed.
    """
    if certificate is not None:
        _check_certificate(line, certificate, peer_addr, now_ms)
    if line.has_expired(now_ms):
        raise Refused("key_expired", f"the key of {line.comment} expired")
    if line.sources is not None and not _may_come_from(line.sources, peer_addr):
        raise Refused(
            "from_address", f"the key of {line.comment} may not be used from {peer_addr or 'there'}"
        )
    # For hardware keys, the stricter of line and certificate wins: either can require user verification
    # (such as a PIN), and both must agree to waive the touch.
    verify_required = line.verify_required or (
        certificate is not None and "verify-required" in certificate.critical
    )
    is_touch_waived = line.no_touch and (certificate is None or "no-touch-required" in certificate.extensions)
    key_id = ""
    without = set(line.without)
    if certificate is not None:
        key_id = clean(certificate.key_id, escape=True)[:128]
        without |= {name for name in SESSION_PERMISSIONS if f"permit-{name}" not in certificate.extensions}
    return Operator(
        role=line.role,
        comment=key_id or line.comment,
        fingerprint=key.fingerprint,
        line=line.number,
        verify_required=verify_required,
        touch_required=key.hardware and not is_touch_waived,
        without=frozenset(without),
    )


def _check_certificate(line: Line, certificate: Certificate, peer_addr: Peer, now_ms: int) -> None:
    try:
        certificate.check_signature()
    except RemoteError as error:
        raise Refused(
            "certificate", f"the certificate is not signed by the CA {line.comment}: {error}"
        ) from error
    if certificate.kind != USER_CERT:
        raise Refused("certificate", "the certificate is a host certificate, not a user certificate")
    if now_ms < certificate.valid_after_s * 1000:
        raise Refused("certificate", "the certificate is not valid yet")
    if now_ms >= certificate.valid_before_s * 1000:
        raise Refused("key_expired", "the certificate expired")
    accepted = line.principals or (LOGIN_NAME,)
    if not set(accepted) & set(certificate.principals):
        raise Refused("principal", f"the certificate has none of the principals {', '.join(accepted)}")
    _check_critical_options(certificate, peer_addr)


def _check_critical_options(certificate: Certificate, peer_addr: Peer) -> None:
    """Raises Refused if a certificate's `source-address` excludes the client, or a critical option is unsupported."""
    for name, value in certificate.critical.items():
        if name == "source-address":
            try:
                is_allowed = _may_come_from(parse_sources(value), peer_addr)
            except InvalidLine as error:
                raise Refused("certificate", "the certificate's source-address can't be read") from error
            if not is_allowed:
                raise Refused("from_address", f"the certificate may not be used from {peer_addr or 'there'}")
        elif name != "verify-required":
            raise Refused(
                "certificate", f"the certificate requires {ascii(name)[:64]}, which is not enforced here"
            )


def _is_certificate(blob: bytes) -> bool:
    size = int.from_bytes(blob[:4], "big")
    return size < 64 and blob[4 : 4 + size].decode("ascii", "replace") in CERT_TYPES


class Operators:
    """The `authorized_operators` file, which is reloaded when it changes.

    All its keys are rejected if other users can write to the file, or if another user owns it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._problems: list[str] = []
        self._missing = False
        self._version: tuple[int, ...] | None = None
        self._lines: list[Line] = []
        self._text = ""

    @property
    def lines(self) -> list[Line]:
        """The valid key lines of the operators file, which is reloaded if it has changed."""
        self._refresh()
        return self._lines

    @property
    def text(self) -> str:
        """The raw contents of the operators file, which is reloaded if it has changed."""
        self._refresh()
        return self._text

    @property
    def problems(self) -> list[str]:
        """An error message for each problem in the operators file, such as an invalid line."""
        self._refresh()
        return self._problems

    @property
    def missing(self) -> bool:
        """True if the `authorized_operators` file doesn't exist."""
        self._refresh()
        return self._missing

    def authorize_key(self, key: str | bytes, peer_addr: Peer, now_ms: int) -> Operator:
        """Returns the operator for a key or certificate, given as an OpenSSH line or a blob. Raises Refused otherwise."""
        try:
            blob = blob_of(key) if isinstance(key, str) else key
        except RemoteError as error:
            raise Refused("unknown_key", f"not a key: {error}") from error
        return match_operator(self.lines, blob, peer_addr, now_ms)

    def name_of(self, blob: bytes) -> str | None:
        """Returns the comment on a key's line, even if the key is currently rejected. Returns None for an unknown key."""
        try:
            key = Certificate.parse(blob).ca if _is_certificate(blob) else PublicKey.parse(blob)
        except RemoteError:
            return None
        return next((line.comment for line in self.lines if line.key == key), None)

    def lookup(self, key: str | bytes, peer_addr: str | None, now_ms: int) -> Operator | None:
        """Returns the operator for a key, or None if the key isn't authorized."""
        try:
            return self.authorize_key(key, peer_addr, now_ms)
        except Refused:
            return None

    def _refresh(self) -> None:
        try:
            info = self.path.stat()
            if not stat.S_ISREG(info.st_mode):
                self._refuse_all(f"{self.path}: not a regular file; no operator in it can control this node")
            elif _version(info) != self._version:
                self._read()
        except FileNotFoundError:
            self._refuse_all(
                f"{self.path}: missing, so only the mesh's operators can control this node; create it with `qd init`"
            )
            self._missing = True
        except OSError as error:
            self._refuse_all(f"{self.path}: {error.strerror}; no operator in it can control this node")

    def _read(self) -> None:
        with self.path.open("rb") as file:
            info = os.fstat(file.fileno())
            mode = stat.S_IMODE(info.st_mode)
            file_problem = None
            if mode & (stat.S_IWGRP | stat.S_IWOTH):
                file_problem = f"other users can write it (mode {mode:04o}); run `chmod go-w {shlex.quote(str(self.path))}`"
            elif info.st_uid not in (0, os.geteuid()):
                file_problem = f"it belongs to another user (uid {info.st_uid})"
            elif info.st_size > FILE_MAX_BYTES:
                file_problem = f"larger than {FILE_MAX_BYTES} bytes"
            else:
                try:
                    text = decode_text(file.read(FILE_MAX_BYTES + 1), "replace")
                except ValueError as error:
                    file_problem = str(error)
        if file_problem:
            logger.debug(
                "rejecting the operators file: mode %o, uid %s, %s bytes", mode, info.st_uid, info.st_size
            )
            self._refuse_all(f"{self.path}: {file_problem}; no operator in it can control this node")
        else:
            self._text = text
            self._lines, line_problems = parse_operators(text)
            self._problems = [f"{self.path} {problem}" for problem in line_problems]
            logger.debug(
                "read the operators file: %s valid and %s invalid lines", len(self._lines), len(line_problems)
            )
            self._missing = False
        self._version = _version(info)

    def _refuse_all(self, problem: str) -> None:
        self._lines = []
        self._text = ""
        self._version = None
        self._problems = [problem]
        self._missing = False


def _version(info: os.stat_result) -> tuple[int, ...]:
    return (info.st_mtime_ns, info.st_ctime_ns, info.st_size, info.st_ino, info.st_mode, info.st_uid)
