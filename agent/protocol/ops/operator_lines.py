"""Parses the lines of an operators file, which has the format of OpenSSH's `authorized_keys`.

    environment="QD_ROLE=operate",expiry-time="20270101" ssh-ed25519 AAAA… ops@laptop
    cert-authority,principals="ops",environment="QD_ROLE=admin" ssh-ed25519 AAAA… the-ca

Every option of a line is enforced. A line with an unknown option is ignored and reported as a problem, because an
option that is read and not enforced would only look like protection.

The syntax and options follow sshd(8). `restrict`, `pty`, `agent-forwarding` and their opposites apply to logins with a
plain ssh client. Options for port forwarding, X11 and tunnels have no effect, because the agent offers none of these.

Four rules are stricter than in sshd:

- `command` makes a line invalid.
- `from` needs an address; host names never match.
- `verify-required` needs a security key.
- A certificate needs a principal from the line's `principals`, which defaults to the login name `op`.
"""

import ipaddress
import math
import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime

import msgspec

from agent.protocol.ops.message import ROLES
from discovery.errors import RemoteError
from discovery.sshkey import (
    CERT_TYPES,
    KEY_TYPES,
    PublicKey,
    blob_of,
)
from discovery.text import clean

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


class Line(msgspec.Struct):
    """A parsed line of the `authorized_operators` file: a public key, its role and its restrictions."""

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
    ineffective: list[str] = msgspec.field(default_factory=list)
    """Parts of the line that have no effect, and that `parse_grant` refuses."""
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
            problems.append(f"line {number}: {clean(error, escape=True)}; the line is ignored")
    return lines, problems


def _parse_line(number: int, line: str) -> Line:
    """Parses a line of the form `[OPTIONS] KEY_TYPE BASE64 [COMMENT]`, as in OpenSSH's `authorized_keys`.

    `number` is the line number. Raises InvalidLine for an unsupported key type or option.
    """
    raw = line
    options: list[tuple[str, str | None]] = []
    # A line that doesn't start with a key type starts with options.
    if _BLANKS.split(line, 1)[0] not in KEY_TYPES | CERT_TYPES:
        options_text, line = _split_options(line)
        options = list(_parse_options(options_text))
    fields = _BLANKS.split(line, 2)
    if fields[0] in CERT_TYPES:
        raise InvalidLine("a certificate where a key or a cert-authority is expected")
    if fields[0] not in KEY_TYPES:
        raise InvalidLine(f"not a key of a supported type ({fields[0][:40] or 'nothing'})")
    key = PublicKey.parse(blob_of(line))
    comment = clean(fields[2].strip(), escape=True)[:128] if len(fields) > 2 else ""
    parsed = Line(number, key, comment or key.fingerprint, line, raw=raw)
    for name, value in options:
        _apply_option(parsed, name, value)
    if parsed.principals is not None and not parsed.authority:
        # The option has no effect, as in sshd.
        parsed.ineffective.append("principals without cert-authority")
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
        yield "expiry-time", datetime.fromtimestamp(line.expires_s, UTC).strftime("%Y%m%d%H%M%SZ")
    if line.sources is not None:
        yield "from", ",".join(line.sources)
    if line.authority and line.principals:
        yield "principals", ",".join(line.principals)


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
        line.ineffective.append(name)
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
        line.ineffective.append(f"environment variable {name[:40]}")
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
        line.ineffective.append("host names in from=")


def _ignore(line: Line, value: str) -> None:
    """Accepts and ignores a key's option for port forwarding or tunnels, because the agent offers neither."""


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
