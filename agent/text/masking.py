"""Masks secrets in text from outside the agent, before that text is stored or sent.

Call `mask` where the text enters, and before anything splits or truncates a line: half a secret is not recognised. The
known secrets are global, as `logging` is, because every log line of the process has to be masked. This module doesn't log,
because the log handlers call it.
"""

import base64
import hashlib
import json
import re
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, Flag, auto, unique
from typing import NamedTuple, NewType, cast
from urllib.parse import quote, quote_plus, unquote

from agent.text import HIDDEN, SECRET_MIN_CHARS
from discovery.text import clean
lazy from agent.text.passwords import without_passwords, without_url_keys

Masked = NewType("Masked", str)
"""Text that `mask` has returned. Fields that hold a program's output have this type, so mypy rejects raw text."""

SECRETS_MAX = 1024
"""Number of secrets remembered. Replaced secrets stay masked, because a running daemon may still use the old value."""
TRACE_PREFIX_CHARS = 3
QUOTE_MAX_CHARS = 1000
"""Length to which a text is truncated before the search for passwords, whose patterns backtrack."""
ADDRESS_SCHEMES = frozenset({"http", "https", "tcp", "tls", "dns", "ping", "nats", "json", "jsons"})
"""URL schemes whose host is an address. In other contact URLs, such as tgram://, the host is a token."""

_URL = re.compile(r"\b([A-Za-z][A-Za-z0-9]{0,31})://(\S+)")
_QUOTED_URL = re.compile(r"""\b([A-Za-z][A-Za-z0-9]{0,31})://[^\s"'\\]+""")
_AUTHORITY_END = re.compile(r"[/?#]|\Z")
_URL_TOKEN = re.compile(r"[\w%~+-]{12,}")
_INVITATION = re.compile(r"qd1_[\w-]+")
_AUTHORIZATION = re.compile(r"\b(Bearer|Basic) [\w.~+/=-]{8,}")
_BASE64 = re.compile(r"[A-Za-z0-9+/%]{32}")  # in a URL, + and / are escaped with %
_MAY_HOLD_KEY = re.compile(r"(?i)[=@]|hook|hc-ping|telegram|[\w-]{20}|/(ping|push)/")


class Hide(Flag):
    """Flags that select what `mask` hides in a text, such as passwords or URLs. Each `Source` sets its own."""

    SECRETS = 0
    """The secrets and contacts that this node holds. They are masked in every source."""
    PASSWORDS = auto()
    """Text that looks like a password. For text that reaches every role or a contact; a log would lose too much."""
    URLS = auto()
    """Invitations, authorization values, and all of a URL except its host."""
    URL_KEYS = auto()
    """Keys and tokens in a text that is a single URL."""


_QUOTE = Hide.SECRETS | Hide.PASSWORDS


@unique
class Source(Enum):
    """The origin of a text that may contain a secret, such as a daemon's log. It selects what `mask` hides.

    A new member needs a case in `tests/fleet/test_masking.py`, which fails without one.
    """

    DAEMON_LOG = "a line of a daemon's log", Hide.SECRETS
    UNIT_LOG = "a line of the systemd journal or of a file under /var/log", Hide.SECRETS
    CONTAINER_LOG = "a line of a container's log", Hide.SECRETS
    KERNEL_LOG = "an error of the kernel", Hide.SECRETS
    COMMAND_LINE = "the command line of a process", _QUOTE
    JOB_OUTPUT = "the last lines of a job's command", Hide.SECRETS
    FAILED_COMMAND = "the output that is kept of a failed command", Hide.SECRETS
    SETTING = "the value of a setting", Hide.SECRETS
    INCIDENT_FILE = "any text in a response for an incident file", Hide.SECRETS
    QUOTED_LOG = "a log line that is quoted in a reason", _QUOTE
    DAEMON_STATUS = "the status or health that a daemon reports", _QUOTE
    DAEMON_COMMAND = "the output of a daemon's health check or hook", _QUOTE
    CONTAINER_STATE = "an error of a container engine, or the output of a health check", _QUOTE
    COMMAND_CHECK = "the output of a command check", _QUOTE
    HEARTBEAT = "the output of a heartbeat's job", _QUOTE
    UNDO_COMMAND = "the output of a command that rolls back a change", _QUOTE
    COPY_DIFF = "a line of a private file in the preview of a copy", _QUOTE
    PACKAGE_MANAGER = "an error of apt or dnf", Hide.SECRETS
    HOST_COMMAND = "the error of a reader or tool, or of a reboot or update command", _QUOTE
    ALERT_PROGRAM = "the error of a program that receives alerts", _QUOTE
    NOTIFICATION = "a line of a notification, which may quote a host that holds no secrets", _QUOTE
    CHECK_URL = "the URL of a check", Hide.SECRETS | Hide.URL_KEYS
    LOGGED_EVENT = "an event, as it is written to the agent's log", Hide.SECRETS | Hide.URLS
    MESSAGE = "the message of a log record or an exception", _QUOTE | Hide.URLS

    def __init__(self, description: str, hide: Hide) -> None:
        # Evaluated once, because a test of a Flag takes longer than masking a log line.
        self.hides_passwords = Hide.PASSWORDS in hide
        self.hides_urls = Hide.URLS in hide
        self.hides_url_keys = Hide.URL_KEYS in hide


class _Spellings(NamedTuple):
    """The strings to mask, longest first: each known secret, verbatim and in escaped forms such as JSON."""

    every: tuple[str, ...] = ()
    without_base64: tuple[str, ...] = ()
    """Enough for a text without base64. This saves a search for each of the many lines of a private key."""


class Trace(NamedTuple):
    """A salted hash of one form of a deleted secret, with which old logs can be masked without storing the secret."""

    prefix: str
    """The first few characters, so that only a few positions in a text have to be hashed."""
    length: int
    salt: bytes
    digest: bytes

    @classmethod
    def of(cls, spelling: str, salt: bytes) -> Trace:
        digest = hashlib.blake2s(spelling.encode(errors="replace"), key=salt).digest()
        return cls(spelling[: min(TRACE_PREFIX_CHARS, len(spelling) // 4)], len(spelling), salt, digest)

    def find_in(self, text: str) -> str | None:
        """Returns the part of `text` that matches this hash, or None."""
        start = text.find(self.prefix)
        while 0 <= start <= len(text) - self.length:
            candidate = text[start : start + self.length]
            if Trace.of(candidate, self.salt) == self:
                return candidate
            start = text.find(self.prefix, start + 1)
        return None


_traces: tuple[Trace, ...] = ()
_spellings_by_secret: dict[str, set[str]] = {}
_spellings = _Spellings()
"""Replaced as a whole, because other threads mask too."""


def remember_secret(value: bytes) -> None:
    """Registers a secret or a notification URL, so that later calls of `mask` in this process hide it."""
    global _spellings
    secret = value.decode(errors="backslashreplace")
    _spellings_by_secret.pop(secret, None)
    _spellings_by_secret[secret] = _spellings_of(secret)
    if len(_spellings_by_secret) > SECRETS_MAX:
        oldest = next(iter(_spellings_by_secret))
        del _spellings_by_secret[oldest]
    every = sorted(set[str]().union(*_spellings_by_secret.values()), key=len, reverse=True)
    without_base64 = [spelling for spelling in every if not _BASE64.search(spelling)]
    _spellings = _Spellings(tuple(every), tuple(without_base64))


def traces_of(value: bytes, salt: bytes) -> list[Trace]:
    """Returns salted hashes of a secret's plain and escaped forms, with which a later process can mask it."""
    return [Trace.of(each, salt) for each in sorted(_spellings_of(value.decode(errors="backslashreplace")))]


def remember_traces(traces: Iterable[Trace]) -> None:
    """Registers the hashes of secrets that were deleted before this process started, so that `mask` hides them too."""
    global _traces
    _traces = tuple(sorted({*_traces, *traces}, key=lambda trace: trace.length, reverse=True))


def _spellings_of(secret: str) -> set[str]:
    """Returns the strings to mask for a secret: its lines and embedded credentials, verbatim and escaped.

    None of the strings contains a line break, so a text may be split into lines before it is masked.
    """
    pieces = {line.strip() for line in secret.splitlines()}
    if secret.startswith(("Bearer ", "Basic ")):
        scheme, _, credentials = secret.splitlines()[0].partition(" ")
        pieces.add(credentials.strip())
        if scheme == "Basic":
            pieces.update(_basic_password(credentials).splitlines())
    url = _URL.fullmatch(secret.strip())
    if url is not None:
        pieces |= _url_credentials(url[2])
    spellings = set()
    for piece in pieces:
        if len(piece) < SECRET_MIN_CHARS:
            continue
        spellings |= {piece, quote(piece, safe=""), quote_plus(piece), json.dumps(piece)[1:-1]}
        spellings |= {repr(piece)[1:-1], repr(piece.encode())[2:-1]}
        # Readers replace control characters or collapse whitespace before they mask a line.
        spellings |= {clean(piece), clean(piece, escape=True), " ".join(piece.split())}
    return {spelling for spelling in spellings if len(spelling) >= SECRET_MIN_CHARS}


def _basic_password(credentials: str) -> str:
    """Returns the password in the base64 part of a Basic authorization value; empty if that part isn't base64."""
    try:
        login = base64.b64decode(credentials)
    except ValueError:
        return ""
    return login.decode(errors="backslashreplace").partition(":")[2]


def _url_credentials(after_scheme: str) -> set[str]:
    """Returns the parts of a URL that a server may echo: tokens, the password, and the Basic authorization value."""
    authority, _, path = after_scheme.partition("/")
    login, _, host = authority.rpartition("@")
    credentials = set(_URL_TOKEN.findall(f"{login}/{path}"))
    domain = host.partition("?")[0]
    for token in _URL_TOKEN.findall(host):
        # A word of a domain name, such as that of a company, is in many log lines.
        is_domain_word = "." in domain and token in domain and token.replace("-", "").isalpha()
        if not is_domain_word:
            credentials.add(token)
    if login:
        credentials.add(login.partition(":")[2])
        credentials.add(base64.b64encode(unquote(login).encode()).decode())
    return credentials | {unquote(each) for each in credentials}


def mask(
    source: Source,
    text: str,
    *,
    max_chars: int | None = None,
    is_truncated: bool = False,
    public_names: Collection[str] = (),
) -> Masked:
    """Masks the secrets in `text`, and then truncates the result to `max_chars`.

    `source` is the origin of the text, and selects whether passwords and URLs are masked too. Pass `is_truncated` if
    the text was already cut off, possibly inside a secret; its end is then removed.

    A secret that occurs in one of the `public_names`, such as a unit's name, is not masked. Masking it would make the
    name unreadable, and anyone who knows the name could infer the secret from the masked part.
    """
    text = _hide_secrets(text, public_names)
    if is_truncated:
        text = _without_end(text)
    if source.hides_urls:
        text = _URL.sub(_shorten_url, text)
        text = _INVITATION.sub(f"qd1_{HIDDEN}", text)
        text = _AUTHORIZATION.sub(rf"\1 {HIDDEN}", text)
    # These conditions spare an idle agent the memory of the patterns, which are imported lazily.
    if source.hides_url_keys and _MAY_HOLD_KEY.search(text):
        text = without_url_keys(text)
    if source.hides_passwords:
        text = without_passwords(text[:QUOTE_MAX_CHARS])
    return Masked(text[:max_chars])


def mask_lines(source: Source, lines: Sequence[str]) -> list[Masked]:
    """Masks many lines at once. They must have no line breaks, and `source` must hide only secrets."""
    return cast("list[Masked]", mask(source, "\n".join(lines)).split("\n")) if lines else []


def mask_spec_urls(text: str) -> str:
    """Returns the text of a spec without the keys and passwords in its URLs. The result is still valid TOML."""

    def mask_url(url: re.Match[str]) -> str:
        is_address = url[1].lower() in ADDRESS_SCHEMES
        return mask(Source.CHECK_URL if is_address else Source.LOGGED_EVENT, url[0])

    return _QUOTED_URL.sub(mask_url, text)


def mask_message(text: str) -> Masked:
    """Masks the secrets in the message of a log record or an exception."""
    return mask(Source.MESSAGE, text)


def mask_last_line(source: Source, output: str, *, max_chars: int | None = None) -> Masked:
    """Returns the last line of a program's output that isn't blank, masked; empty if there is none."""
    lines = output.rstrip().splitlines()
    last_line = lines[-1].strip() if lines else ""
    return mask(source, last_line, max_chars=max_chars)


def without_first_line(tail: bytes) -> bytes:
    """Drops the first line of output whose beginning was cut off, because that line may start in the middle of a secret."""
    return b"".join(tail.splitlines(keepends=True)[1:])


def _hide_secrets(text: str, public_names: Collection[str]) -> str:
    spellings = _spellings.every
    if len(_spellings.without_base64) < len(spellings) and not _BASE64.search(text):
        spellings = _spellings.without_base64
    if _traces:
        found = (trace.find_in(text) for trace in _traces if trace.prefix in text)
        deleted = [spelling for spelling in found if spelling is not None]
        if deleted:
            spellings = tuple(sorted([*spellings, *deleted], key=len, reverse=True))
    for spelling in spellings:
        if spelling in text and not any(spelling in name for name in public_names):
            text = text.replace(spelling, HIDDEN)
    return text


def _without_end(text: str) -> str:
    """Replaces the end of a truncated text with an ellipsis, because it may be the first part of a secret.

    The removed length is always that of the longest known secret. If the end were removed only when it matched a
    secret, anyone who controls the text could guess the secret one character at a time, by watching what is removed.
    """
    longest = len(_spellings.every[0]) if _spellings.every else 0
    longest = max(longest, _traces[0].length if _traces else 0)
    return text[: max(0, len(text) - longest)] + "…"


def _shorten_url(url: re.Match[str]) -> str:
    """Hides a URL's credentials, path and query. Hides the host too if the scheme isn't in ADDRESS_SCHEMES.

    The second rule covers the URLs of notification services. `unix` and `file` URLs are returned unchanged.
    """
    scheme = url[1]
    if scheme in ("unix", "file"):
        return url[0]
    address = url[2].rstrip("'\".,:;)")
    punctuation = url[2][len(address) :]
    authority = _AUTHORITY_END.split(address, maxsplit=1)[0]
    path = address[len(authority) :]
    # With an @ in the path, the apparent host may be the start of a password that contains a slash.
    if scheme.lower() not in ADDRESS_SCHEMES or "@" in path:
        return f"{scheme}://{HIDDEN}{punctuation}"
    if path not in ("", "/"):
        path = f"/{HIDDEN}"
    host = authority.rpartition("@")[2]
    return f"{scheme}://{host}{path}{punctuation}"
