"""Reads `authorized_operators`, the file with the operators of this host's nodes, in the format of OpenSSH's
`authorized_keys`.

    environment="QD_ROLE=operate",expiry-time="20270101" ssh-ed25519 AAAA… ops@laptop
    cert-authority,principals="ops",environment="QD_ROLE=admin" ssh-ed25519 AAAA… the-ca

Every option of a line is enforced. A line with an unknown option is void and listed in `problems`, because an
option that is read and not enforced would only look like protection. The first line that matches a key counts,
as in sshd.

Forms and options are those of sshd(8). `restrict`, `pty`, `agent-forwarding` and their opposites apply to visitors with
a stock ssh; options about port forwarding, X11 and tunnels concern what no login here gets. The file is stricter than that
of sshd: `command` makes a line void, `from` needs an address, `verify-required` a security key, and a certificate a
principal (from the line's `principals`, else the login name `op`).
"""

from __future__ import annotations

import ipaddress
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

LOGIN_NAME = "op"
FILE_MAX_BYTES = 1024 * 1024
ROLE_VARIABLE = "QD_ROLE"

RESTRICTING_OPTIONS = frozenset(
    {"restrict", "no-pty", "no-port-forwarding", "no-agent-forwarding", "no-x11-forwarding", "no-user-rc"}
)
"""Options that only forbid something, in lower case."""
VISITOR_OPTIONS = ("pty", "agent-forwarding")
"""The permissions that such options can remove here. Only visitors with a stock ssh have them."""
_PERMITTING_OPTIONS = frozenset({"pty", "port-forwarding", "agent-forwarding", "x11-forwarding", "user-rc"})
"""Options that give back what `restrict` removes."""
_IDLE_OPTIONS = RESTRICTING_OPTIONS | _PERMITTING_OPTIONS | {"permitopen", "permitlisten", "tunnel"}
"""Options that have no effect on an operator's commands."""
_FLAGS = (
    RESTRICTING_OPTIONS | _PERMITTING_OPTIONS | {"cert-authority", "verify-required", "no-touch-required"}
)

_EXPIRY = re.compile(r"(\d{8}(?:\d{4}(?:\d{2})?)?)(Z|UTC)?", re.ASCII | re.IGNORECASE)
_BLANKS = re.compile(r"[ \t]+")
_ADDRESS_PATTERN = re.compile(r"[0-9a-fA-F:.*?]+")
_HOST_PATTERN = re.compile(r"(?=.*[g-zG-Z])[A-Za-z0-9_.*?-]+")


class LoginSource(Enum):
    """Source of a key whose address another node has checked."""

    JUDGED = "checked by the node that received it"


Peer = str | None | LoginSource
"""The address from which a key is used. None: unknown, so every condition on the address fails."""


class Operator(msgspec.Struct, frozen=True):
    """A key that is accepted now, from its current address."""

    role: str
    comment: str
    """Name for people: the comment of the line, the key id of a certificate, or else the fingerprint."""
    fingerprint: str
    line: int
    """Number of its line in the file."""
    verify_required: bool = False
    touch_required: bool = False
    without: frozenset[str] = frozenset()
    """The permissions in VISITOR_OPTIONS that the operator does not have."""

    def check_presence(self, flags: int | None) -> None:
        """Refused if the key requires a touch or a user check and the `flags` of its signature don't confirm
        it. `flags` is None if the key is no hardware key or they are unknown."""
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
    authority: bool = False
    expires_s: float | None = None
    sources: tuple[str, ...] | None = None
    principals: tuple[str, ...] | None = None
    verify_required: bool = False
    no_touch: bool = False
    without: set[str] = msgspec.field(default_factory=set)
    """The permissions in VISITOR_OPTIONS that the line removes."""
    seen: set[str] = msgspec.field(default_factory=set)
    newer: list[str] = msgspec.field(default_factory=list)
    """Parts of the line that versions up to 0.2.0 can't read."""
    raw: str = ""
    """The whole line, with its options."""

    def has_expired(self, now_ms: int) -> bool:
        return self.expires_s is not None and now_ms > self.expires_s * 1000


class VoidLine(Exception):
    """Raised for a line that authorises nobody; the text says why."""


def parse_operators(text: str) -> tuple[list[Line], list[str]]:
    """Returns the valid lines of the file, and a sentence about each void one."""
    lines: list[Line] = []
    problems: list[str] = []
    for number, raw in enumerate(text.split("\n"), 1):
        line = raw.strip(" \t\r")
        if not line or line.startswith("#"):
            continue
        try:
            lines.append(_parse_line(number, line))
        except (VoidLine, RemoteError) as error:
            problems.append(f"line {number}: {_printable(str(error))}; the line is ignored")
    return lines, problems


def _parse_line(number: int, line: str) -> Line:
    raw = line
    options: list[tuple[str, str | None]] = []
    if _BLANKS.split(line, 1)[0] not in KEY_TYPES | CERT_TYPES:
        head, line = _split_options(line)
        options = list(_options(head))
    words = _BLANKS.split(line, 2)
    if words[0] in CERT_TYPES:
        raise VoidLine("a certificate where a key or a cert-authority is expected")
    if words[0] not in KEY_TYPES:
        raise VoidLine(f"not a key of a supported type ({words[0][:40] or 'nothing'})")
    key = PublicKey.parse(blob_of(line))
    comment = _printable(words[2].strip())[:128] if len(words) > 2 else ""
    found = Line(number, key, comment or key.fingerprint, line, raw=raw)
    for name, value in options:
        _apply(found, name.lower(), name, value)
    if found.principals is not None and not found.authority:
        found.newer.append("principals without cert-authority")  # it has no effect, as in sshd
    if found.verify_required and not found.authority and not key.hardware:
        raise VoidLine("verify-required needs a security key (sk-…)")
    return found


def _split_options(line: str) -> tuple[str, str]:
    quoted = False
    at = 0
    while at < len(line) and (quoted or line[at] not in " \t"):
        if line[at] == "\\" and line[at + 1 : at + 2] == '"':
            at += 1
        elif line[at] == '"':
            quoted = not quoted
        at += 1
    if quoted:
        raise VoidLine("unclosed quote")
    return line[:at], line[at:].strip(" \t")


def _options(text: str) -> Iterable[tuple[str, str | None]]:
    at = 0
    while at <= len(text):
        match = re.compile(r'([A-Za-z0-9-]+)(?:(=)("((?:\\"|[^"])*)")?)?').match(text, at)
        if match is None or (match[2] and match[3] is None):
            raise VoidLine(f"can't parse the options at {text[at : at + 24]!r}")
        yield match[1], match[4].replace('\\"', '"') if match[2] else None
        at = match.end()
        if at == len(text):
            return
        if text[at] != ",":
            raise VoidLine(f"can't parse the options at {text[at : at + 24]!r}")
        at += 1


def portable_line(line: str, role: str | None = None) -> str:
    """Returns the line in a form that every host and every build reads the same way: an `expiry-time` is in UTC, and
    options without an effect on commands are removed. `role` adds that role. Raises VoidLine or RemoteError if the line
    can't be read, and VoidLine if it names another role."""
    parsed = _parse_line(1, line.strip(" \t\r"))
    if role and parsed.names_role and parsed.role != role:
        raise VoidLine(f"the line already sets {ROLE_VARIABLE}={parsed.role}, but {role} was requested")
    values: dict[str, str | None] = {
        "environment": f"{ROLE_VARIABLE}={role or parsed.role}" if role or parsed.names_role else None,
        "expiry-time": None if parsed.expires_s is None else _utc_text(parsed.expires_s),
        "from": None if parsed.sources is None else ",".join(parsed.sources),
        "principals": ",".join(parsed.principals or ()) or None if parsed.authority else None,
    }
    flags = {
        "cert-authority": parsed.authority,
        "verify-required": parsed.verify_required,
        "no-touch-required": parsed.no_touch,
    }
    options = [name for name, is_set in flags.items() if is_set]
    for name, value in values.items():
        if value is not None:
            quoted = value.replace('"', '\\"')
            options.append(f'{name}="{quoted}"')
    key = parsed.text
    return f"{','.join(options)} {key}" if options else key


def _utc_text(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y%m%d%H%M%SZ")


def _apply(line: Line, option: str, shown: str, value: str | None) -> None:
    flag = option in _FLAGS
    if flag == (value is not None) or not (flag or option in _VALUE_OPTIONS):
        known = flag or option in _VALUE_OPTIONS
        raise VoidLine(
            f"option {shown} {'takes no value' if flag else 'needs a value'}"
            if known
            else f"option {shown} is not enforced here"
        )
    if option in line.seen or option in _IDLE_OPTIONS:
        line.newer.append(shown)
    line.seen.add(option)
    match option:
        case "cert-authority":
            line.authority = True
        case "verify-required":
            line.verify_required = True
        case "no-touch-required":
            line.no_touch = True
        case "restrict":
            line.without.update(VISITOR_OPTIONS)
        case _ if option in _VALUE_OPTIONS:
            _VALUE_OPTIONS[option](line, value or "")
        case _ if option.removeprefix("no-") in VISITOR_OPTIONS:
            change = line.without.add if option.startswith("no-") else line.without.discard
            change(option.removeprefix("no-"))


def _set_role(line: Line, value: str) -> None:
    name, equals, role = value.partition("=")
    if not equals or (name != ROLE_VARIABLE and name.upper().startswith("QD_")):
        raise VoidLine(f"environment={value[:40]!r} has no effect here; only {ROLE_VARIABLE}=ROLE is known")
    if name != ROLE_VARIABLE:
        line.newer.append(f"environment variable {name[:40]}")
        return
    if role.lower() not in ROLES:
        raise VoidLine(f"role {role[:40]!r} is unknown; use one of {', '.join(ROLES)}")
    if line.names_role:
        raise VoidLine(f"{ROLE_VARIABLE} appears twice")
    line.role, line.names_role = role.lower(), True


def _set_expiry(line: Line, value: str) -> None:
    line.expires_s = min(parse_expiry(value), line.expires_s or math.inf)


def _set_sources(line: Line, value: str) -> None:
    if line.sources is not None:
        raise VoidLine("from= appears twice")
    line.sources = parse_sources(value)
    if len(line.sources) < len(value.split(",")):
        line.newer.append("host names in from=")


def _ignore(line: Line, value: str) -> None:
    """Accepts an option about port forwarding or tunnels, which no login here gets."""


def _set_principals(line: Line, value: str) -> None:
    names = tuple(name for name in value.split(",") if name)
    if not names or line.principals is not None:
        raise VoidLine(f"principals= {'appears twice' if names else 'is empty'}")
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
    """Returns the Unix seconds of `YYYYMMDD[HHMM[SS]]`, in this host's time zone, or in UTC with `Z` or
    `UTC` behind it, in any case. Raises VoidLine for other text."""
    found = _EXPIRY.fullmatch(value)
    if not found:
        raise VoidLine(f"expiry-time {value[:24]!r} is not YYYYMMDD[HHMM[SS]][Z]")
    try:
        moment = datetime.strptime(found[1].ljust(14, "0"), "%Y%m%d%H%M%S")
        return (moment.replace(tzinfo=UTC) if found[2] else moment).timestamp()
    except (ValueError, OverflowError) as error:
        raise VoidLine(f"expiry-time {value[:24]!r} is not a date") from error


def parse_sources(value: str) -> tuple[str, ...]:
    """Returns the patterns of a `from` option: addresses, CIDR blocks, `*` and `?`, each with `!` in front to
    forbid."""
    patterns = [part.strip() for part in value.split(",")]
    named = [pattern for pattern in patterns if _HOST_PATTERN.fullmatch(pattern)]
    if len(named) < len(patterns):
        patterns = [pattern for pattern in patterns if pattern not in named]
    for pattern in patterns:
        bare = pattern.removeprefix("!")
        if "*" in bare or "?" in bare:
            if not _ADDRESS_PATTERN.fullmatch(bare):
                raise VoidLine(f"from= {bare[:64]!r}: host names are not supported, use addresses")
            continue
        try:
            ipaddress.ip_network(bare)
        except ValueError as error:
            raise VoidLine(f"from= {bare[:64]!r} is not an address, block or pattern of addresses") from error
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
            shape = re.escape(bare.lower()).replace(r"\*", ".*").replace(r"\?", ".")
            fits = re.fullmatch(shape, str(ip)) is not None
        else:
            fits = ip in ipaddress.ip_network(bare)
        if fits and pattern.startswith("!"):
            return False
        allowed = allowed or fits
    return allowed


def _may_come_from(patterns: Iterable[str], peer: Peer) -> bool:
    return isinstance(peer, LoginSource) or source_allowed(patterns, peer)


def match_operator(lines: Iterable[Line], blob: bytes, peer_addr: Peer, now_ms: int) -> Operator:
    """Returns the operator with this key or certificate, at this time and from this address.

    Refused `unknown_key`, `key_expired`, `from_address`, `certificate` or `principal`.
    """
    try:
        certificate = Certificate.parse(blob) if _is_certificate(blob) else None
        key = certificate.key if certificate else PublicKey.parse(blob)
    except RemoteError as error:
        raise Refused("unknown_key", f"this key can't be used: {error}") from error
    wanted = certificate.ca if certificate else key
    refusal = Refused("unknown_key", f"key {key.fingerprint} has no role here")
    for line in lines:
        if line.key != wanted or line.authority != (certificate is not None):
            continue
        try:
            return _judge_line(line, key, certificate, peer_addr, now_ms)
        except Refused as error:
            refusal = error
    raise refusal


def _judge_line(
    line: Line, key: PublicKey, certificate: Certificate | None, peer_addr: Peer, now_ms: int
) -> Operator:
    if certificate is not None:
        _judge_certificate(line, certificate, peer_addr, now_ms)
    if line.has_expired(now_ms):
        raise Refused("key_expired", f"the key of {line.comment} expired")
    if line.sources is not None and not _may_come_from(line.sources, peer_addr):
        raise Refused(
            "from_address", f"the key of {line.comment} may not be used from {peer_addr or 'there'}"
        )
    verify = line.verify_required or (certificate is not None and "verify-required" in certificate.critical)
    waived = line.no_touch and (certificate is None or "no-touch-required" in certificate.extensions)
    return Operator(
        role=line.role,
        comment=_printable(certificate.key_id)[:128] or line.comment if certificate else line.comment,
        fingerprint=key.fingerprint,
        line=line.number,
        verify_required=verify,
        touch_required=key.hardware and not waived,
        without=_removed_options(line, certificate),
    )


def _removed_options(line: Line, certificate: Certificate | None) -> frozenset[str]:
    taken = set(line.without)
    if certificate is not None:
        taken |= {what for what in VISITOR_OPTIONS if f"permit-{what}" not in certificate.extensions}
    return frozenset(taken)


def _judge_certificate(line: Line, certificate: Certificate, peer_addr: Peer, now_ms: int) -> None:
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
    for name, value in certificate.critical.items():
        if name == "source-address":
            try:
                passes = _may_come_from(parse_sources(value), peer_addr)
            except VoidLine as error:
                raise Refused("certificate", "the certificate's source-address can't be read") from error
            if not passes:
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

    def judge(self, key: str | bytes, peer_addr: Peer, now_ms: int) -> Operator:
        """Returns the operator of a key (OpenSSH line or blob, also of a certificate). Refused with the reason."""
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
        """Returns the operator of a key, or None if `judge` refuses."""
        try:
            return self.judge(key, peer_addr, now_ms)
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
            wrong = None
            if mode & 0o022:
                wrong = f"other users can write it (mode {mode:04o}); run `chmod go-w {shlex.quote(str(self.path))}`"
            elif info.st_uid not in (0, os.geteuid()):
                wrong = f"it belongs to another user (uid {info.st_uid})"
            elif info.st_size > FILE_MAX_BYTES:
                wrong = f"larger than {FILE_MAX_BYTES} bytes"
            text = "" if wrong else decode_text(file.read(FILE_MAX_BYTES + 1), "replace")
        if wrong:
            self._refuse_all(f"{self.path}: {wrong}; no operator in it can control this node")
        else:
            self._text = text
            self._lines, found = parse_operators(text)
            self._problems = [f"{self.path} {problem}" for problem in found]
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
