"""Reads `authorized_operators`, the file with the operators of this host's nodes, in the format of OpenSSH's
`authorized_keys`.

    environment="QD_ROLE=operate",expiry-time="20270101" ssh-ed25519 AAAA… ops@laptop
    cert-authority,principals="ops",environment="QD_ROLE=admin" ssh-ed25519 AAAA… the-ca

Every option of a line is enforced. A line with an unknown option is ignored and listed in `problems`, because an
option that is read and not enforced would only look like protection. The first line that matches a key counts,
as in sshd.

The syntax and options follow sshd(8). `restrict`, `pty`, `agent-forwarding` and their opposites apply to logins with a
plain ssh client. Options for port forwarding, X11 and tunnels have no effect, because the agent offers none of these.

Four rules are stricter than in sshd:

- `command` makes a line invalid.
- `from` needs an address; host names never match.
- `verify-required` needs a security key.
- A certificate needs a principal from the line's `principals`, which defaults to the login name `op`.
"""

from __future__ import annotations

import ipaddress
import logging
import math
import os
import re
import shlex
import stat
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path

import msgspec

from agent.core.ops.message import ROLES
from agent.process.system.textfiles import decode_text
from discovery.errors import Refused, RemoteError
from discovery.sshkey import (
    CERT_TYPES,
    KEY_TYPES,
    TOUCHED,
    USER_CERT,
    VERIFIED,
    Certificate,
    PublicKey,
    blob_of,
)

logger = logging.getLogger(__name__)

LOGIN_NAME = "op"
FILE_MAX_BYTES = 1024 * 1024
ROLE_VARIABLE = "QD_ROLE"

RESTRICTING_OPTIONS = frozenset(
    {"restrict", "no-pty", "no-port-forwarding", "no-agent-forwarding", "no-x11-forwarding", "no-user-rc"}
)
"""Options that only forbid something, in lower case."""
SESSION_PERMISSIONS = ("pty", "agent-forwarding")
"""The session permissions that key options can remove. They apply only to logins with a plain ssh client."""
_PERMITTING_OPTIONS = frozenset({"pty", "port-forwarding", "agent-forwarding", "x11-forwarding", "user-rc"})
"""Options that restore a permission which `restrict` removes."""
_SESSION_ONLY_OPTIONS = RESTRICTING_OPTIONS | _PERMITTING_OPTIONS | {"permitopen", "permitlisten", "tunnel"}
"""Options that have no effect on an operator's commands."""
_FLAGS = (
    RESTRICTING_OPTIONS | _PERMITTING_OPTIONS | {"cert-authority", "verify-required", "no-touch-required"}
)

_EXPIRY = re.compile(r"(\d{8}(?:\d{4}(?:\d{2})?)?)(Z|UTC)?", re.ASCII | re.IGNORECASE)
_BLANKS = re.compile(r"[ \t]+")
_OPTION = r'(?P<name>[A-Za-z0-9-]+)(?:(?P<equals>=)(?:"(?P<value>(?:\\"|[^"])*)")?)?'
_ADDRESS_PATTERN = re.compile(r"[0-9a-fA-F:.*?]+")
_HOST_PATTERN = re.compile(r"(?=.*[g-zG-Z])[A-Za-z0-9_.*?-]+")


class LoginSource(Enum):
    """Replaces the client's address when another node has already checked the key's address restrictions."""

    JUDGED = "checked by the node that received it"


Peer = str | None | LoginSource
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


class Line(msgspec.Struct):
    """One valid line of the file."""

    number: int
    key: PublicKey
    comment: str
    text: str
    """The line without its options."""
    role: str = "observe"
    names_role: bool = False
    """True if the line sets its role explicitly."""
    authority: bool = False
    """True if the line has the option `cert-authority`."""
    expires_s: float | None = None
    sources: tuple[str, ...] | None = None
    """The address patterns of the `from` option."""
    principals: tuple[str, ...] | None = None
    verify_required: bool = False
    no_touch: bool = False
    without: set[str] = msgspec.field(default_factory=set)
    """The permissions in SESSION_PERMISSIONS that the line removes."""
    seen: set[str] = msgspec.field(default_factory=set)
    """The names of the options parsed so far."""
    newer: list[str] = msgspec.field(default_factory=list)
    """Parts of the line that versions up to 0.2.0 can't read."""
    raw: str = ""
    """The whole line, with its options."""

    def has_expired(self, now_ms: int) -> bool:
        return self.expires_s is not None and now_ms > self.expires_s * 1000


class InvalidLine(Exception):
    """Raised for a line of the operators file that is invalid, and so grants no access."""


def parse_operators(text: str) -> tuple[list[Line], list[str]]:
    """Parses an operators file. Returns (valid lines, an error message for each invalid line)."""
    lines: list[Line] = []
    problems: list[str] = []
    for number, raw in enumerate(text.split("\n"), 1):
        line = raw.strip(" \t\r")
        if not line or line.startswith("#"):
            continue
        try:
            lines.append(_parse_line(number, line))
        except (InvalidLine, RemoteError) as error:
            problems.append(f"line {number}: {_printable(str(error))}; the line is ignored")
    return lines, problems


def _parse_line(number: int, line: str) -> Line:
    raw = line
    options: list[tuple[str, str | None]] = []
    if _BLANKS.split(line, 1)[0] not in KEY_TYPES | CERT_TYPES:
        options_text, line = _split_options(line)
        options = list(_parse_options(options_text))
    fields = _BLANKS.split(line, 2)
    if fields[0] in CERT_TYPES:
        raise InvalidLine("a certificate where a key or a cert-authority is expected")
    if fields[0] not in KEY_TYPES:
        raise InvalidLine(f"not a key of a supported type ({fields[0][:40] or 'nothing'})")
    key = PublicKey.parse(blob_of(line))
    comment = _printable(fields[2].strip())[:128] if len(fields) > 2 else ""
    parsed = Line(number, key, comment or key.fingerprint, line, raw=raw)
    for name, value in options:
        _apply_option(parsed, name, value)
    if parsed.principals is not None and not parsed.authority:
        parsed.newer.append("principals without cert-authority")  # it has no effect, as in sshd
    if parsed.verify_required and not parsed.authority and not key.hardware:
        raise InvalidLine("verify-required needs a security key (sk-…)")
    return parsed


def _split_options(line: str) -> tuple[str, str]:
    """Returns (options, rest of the line), split at the first whitespace outside quotes."""
    is_quoted = False
    offset = 0
    while offset < len(line) and (is_quoted or line[offset] not in " \t"):
        if line[offset] == "\\" and line[offset + 1 : offset + 2] == '"':
            offset += 1
        elif line[offset] == '"':
            is_quoted = not is_quoted
        offset += 1
    if is_quoted:
        raise InvalidLine("unclosed quote")
    return line[:offset], line[offset:].strip(" \t")


def _parse_options(text: str) -> Iterable[tuple[str, str | None]]:
    """Yields (name, value) for each comma-separated option. The value is None for a flag."""
    offset = 0
    while offset <= len(text):
        match = re.compile(_OPTION).match(text, offset)
        if match is None or (match["equals"] and match["value"] is None):
            raise InvalidLine(f"can't parse the options at {text[offset : offset + 24]!r}")
        value = match["value"].replace('\\"', '"') if match["equals"] else None
        yield match["name"], value
        offset = match.end()
        if offset == len(text):
            return
        if text[offset] != ",":
            raise InvalidLine(f"can't parse the options at {text[offset : offset + 24]!r}")
        offset += 1


def portable_line(line: str, role: str | None = None) -> str:
    """Normalises a key line so that every host and version reads it the same way, and adds `role` if given.

    Converts `expiry-time` to UTC, and removes options that don't affect commands. Raises InvalidLine or RemoteError if the
    line is invalid, and InvalidLine if it already sets a different role.
    """
    parsed = _parse_line(1, line.strip(" \t\r"))
    if role and parsed.names_role and parsed.role != role:
        raise InvalidLine(f"the line already sets {ROLE_VARIABLE}={parsed.role}, but {role} was requested")

    flags = {
        "cert-authority": parsed.authority,
        "verify-required": parsed.verify_required,
        "no-touch-required": parsed.no_touch,
    }
    options = [name for name, is_set in flags.items() if is_set]
    for name, value in _portable_values(parsed, role):
        escaped = value.replace('"', '\\"')
        options.append(f'{name}="{escaped}"')
    return f"{','.join(options)} {parsed.text}" if options else parsed.text


def _portable_values(line: Line, role: str | None) -> Iterable[tuple[str, str]]:
    """Yields (name, value) for each option of the normalised line that takes a value."""
    if role or line.names_role:
        yield "environment", f"{ROLE_VARIABLE}={role or line.role}"
    if line.expires_s is not None:
        yield "expiry-time", _utc_text(line.expires_s)
    if line.sources is not None:
        yield "from", ",".join(line.sources)
    if line.authority and line.principals:
        yield "principals", ",".join(line.principals)


def _utc_text(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y%m%d%H%M%SZ")


def _check_option(name: str, value: str | None) -> None:
    """Raises InvalidLine if an option is unknown, lacks a required value, or is a flag with a value."""
    if name.lower() in _FLAGS:
        if value is not None:
            raise InvalidLine(f"option {name} takes no value")
    elif name.lower() not in _VALUE_OPTIONS:
        raise InvalidLine(f"option {name} is not enforced here")
    elif value is None:
        raise InvalidLine(f"option {name} needs a value")


def _apply_option(line: Line, name: str, value: str | None) -> None:
    _check_option(name, value)
    option = name.lower()
    if option in line.seen or option in _SESSION_ONLY_OPTIONS:
        line.newer.append(name)
    line.seen.add(option)
    match option:
        case "cert-authority":
            line.authority = True
        case "verify-required":
            line.verify_required = True
        case "no-touch-required":
            line.no_touch = True
        case "restrict":
            line.without.update(SESSION_PERMISSIONS)
        case _ if option in _VALUE_OPTIONS:
            _VALUE_OPTIONS[option](line, value or "")
        case _ if option in SESSION_PERMISSIONS:
            line.without.discard(option)
        case _ if option.removeprefix("no-") in SESSION_PERMISSIONS:
            line.without.add(option.removeprefix("no-"))


def _set_role(line: Line, value: str) -> None:
    name, equals, role = value.partition("=")
    if not equals or (name != ROLE_VARIABLE and name.upper().startswith("QD_")):
        raise InvalidLine(
            f"environment={value[:40]!r} has no effect here; only {ROLE_VARIABLE}=ROLE is known"
        )
    if name != ROLE_VARIABLE:
        line.newer.append(f"environment variable {name[:40]}")
        return
    if role.lower() not in ROLES:
        raise InvalidLine(f"role {role[:40]!r} is unknown; use one of {', '.join(ROLES)}")
    if line.names_role:
        raise InvalidLine(f"{ROLE_VARIABLE} appears twice")
    line.role = role.lower()
    line.names_role = True


def _set_expiry(line: Line, value: str) -> None:
    line.expires_s = min(parse_expiry(value), line.expires_s or math.inf)


def _set_sources(line: Line, value: str) -> None:
    if line.sources is not None:
        raise InvalidLine("from= appears twice")
    line.sources = parse_sources(value)
    if len(line.sources) < len(value.split(",")):
        line.newer.append("host names in from=")


def _ignore(line: Line, value: str) -> None:
    """Ignores an option for port forwarding or tunnels, which the agent never offers."""


def _set_principals(line: Line, value: str) -> None:
    names = tuple(name for name in value.split(",") if name)
    if not names or line.principals is not None:
        raise InvalidLine(f"principals= {'appears twice' if names else 'is empty'}")
    line.principals = names


_VALUE_OPTIONS: dict[str, Callable[[Line, str], None]] = {
    "environment": _set_role,
    "expiry-time": _set_expiry,
    "from": _set_sources,
    "principals": _set_principals,
    "permitopen": _ignore,
    "permitlisten": _ignore,
    "tunnel": _ignore,
}


def parse_expiry(value: str) -> float:
    """Converts `YYYYMMDD[HHMM[SS]]` to Unix seconds. Raises InvalidLine for other text.

    The time is in this host's zone, unless it ends with `Z` or `UTC` in upper or lower case.
    """
    match = _EXPIRY.fullmatch(value)
    if not match:
        raise InvalidLine(f"expiry-time {value[:24]!r} is not YYYYMMDD[HHMM[SS]][Z]")
    digits, utc_suffix = match.groups()
    try:
        moment = datetime.strptime(digits.ljust(14, "0"), "%Y%m%d%H%M%S")
        return (moment.replace(tzinfo=UTC) if utc_suffix else moment).timestamp()
    except (ValueError, OverflowError) as error:
        raise InvalidLine(f"expiry-time {value[:24]!r} is not a date") from error


def parse_sources(value: str) -> tuple[str, ...]:
    """Parses a `from` option into addresses, CIDR blocks and wildcard patterns. A leading `!` denies a pattern."""
    patterns = [part.strip() for part in value.split(",")]
    host_names = [pattern for pattern in patterns if _HOST_PATTERN.fullmatch(pattern)]
    # Host names are dropped. If there are only host names, they stay so that the loop below rejects the line.
    if len(host_names) < len(patterns):
        patterns = [pattern for pattern in patterns if pattern not in host_names]
    for pattern in patterns:
        bare = pattern.removeprefix("!")
        if "*" in bare or "?" in bare:
            if not _ADDRESS_PATTERN.fullmatch(bare):
                raise InvalidLine(f"from= {bare[:64]!r}: host names are not supported, use addresses")
            continue
        try:
            ipaddress.ip_network(bare)
        except ValueError as error:
            raise InvalidLine(
                f"from= {bare[:64]!r} is not an address, block or pattern of addresses"
            ) from error
    return tuple(patterns)


def source_allowed(patterns: Iterable[str], addr: str | None) -> bool:
    """Returns True if an address matches a pattern and no `!` pattern. An unknown address (None) never does."""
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
    if certificate is not None:
        _check_certificate(line, certificate, peer_addr, now_ms)
    if line.has_expired(now_ms):
        raise Refused("key_expired", f"the key of {line.comment} expired")
    if line.sources is not None and not _may_come_from(line.sources, peer_addr):
        raise Refused(
            "from_address", f"the key of {line.comment} may not be used from {peer_addr or 'there'}"
        )
    verify_required = line.verify_required or (
        certificate is not None and "verify-required" in certificate.critical
    )
    is_touch_waived = line.no_touch and (certificate is None or "no-touch-required" in certificate.extensions)
    key_id = _printable(certificate.key_id)[:128] if certificate else ""
    return Operator(
        role=line.role,
        comment=key_id or line.comment,
        fingerprint=key.fingerprint,
        line=line.number,
        verify_required=verify_required,
        touch_required=key.hardware and not is_touch_waived,
        without=_removed_options(line, certificate),
    )


def _removed_options(line: Line, certificate: Certificate | None) -> frozenset[str]:
    removed = set(line.without)
    if certificate is not None:
        removed |= {
            option for option in SESSION_PERMISSIONS if f"permit-{option}" not in certificate.extensions
        }
    return frozenset(removed)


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


def _printable(text: str) -> str:
    return "".join(c if c.isprintable() else "?" for c in text)


class Operators:
    """The operators file, which is read again after a change.

    A file that other users can write, or that another user owns, is refused as a whole.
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
        """The current valid lines."""
        self._refresh()
        return self._lines

    @property
    def text(self) -> str:
        """The text that `lines` was read from."""
        self._refresh()
        return self._text

    @property
    def problems(self) -> list[str]:
        """A sentence about each problem in the current file."""
        self._refresh()
        return self._problems

    @property
    def missing(self) -> bool:
        """True if there is no file."""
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
        """Returns the comment of a key's line, even if the key is not accepted now, or None if it is unknown."""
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
            text = "" if file_problem else decode_text(file.read(FILE_MAX_BYTES + 1), "replace")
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
