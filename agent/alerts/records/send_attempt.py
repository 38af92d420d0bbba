"""The request and the failure of one delivery attempt. Failure reasons never quote the URL, which is a secret. Pure."""

import math
import re
from typing import Literal
from urllib.parse import unquote
lazy from email.utils import mktime_tz, parsedate_tz

import msgspec

from discovery.text import clean
from discovery.time_units import DAY_S

REASON_CHARS_MAX = 200
RETRY_AFTER_MAX_S = DAY_S
BUSY_STATUSES = (429, 503)
TRANSIENT_STATUSES = (408, 429)
"""HTTP 4xx statuses that are worth retrying."""
TEST_ID = "test"
"""The alert id of a test notification."""
_SHORTEST_PART = 3
_DELIMITERS = re.compile(r"[:/@?&=#,\s]+")


class SendRequest(msgspec.Struct, frozen=True):
    """The request that the agent passes to the subprocess that sends a notification (`agent.alerts.apprising`)."""

    url: str
    title: str = ""
    body: str = ""
    type: str = "info"
    id: str = ""
    action: Literal["send", "check", "connect", "ping"] = "send"
    """`check` only validates the URL, `connect` stops once connected, and `ping` requests an HTTP or HTTPS URL."""
    done: tuple[str, ...] = ()
    """Hashes of the recipients to skip, from the previous attempt's `SendFailure.done`."""
    severity: str = ""
    host: str = ""
    """The name of the host that the alert is about, if any."""
    store: str | None = None
    """The store that the previous process returned for this URL, or empty. None if no login session is wanted."""
    is_confined: bool = False
    """True if sending must not change this host (`send_sandbox`)."""


class SendFailure(msgspec.Struct, frozen=True):
    """Describes a failed attempt to send a notification: the reason, and whether a retry may succeed."""

    reason: str
    status: int | None = None
    """The HTTP status of the response, if there was a response."""
    retry_after_s: float | None = None
    """The pause that the receiver asked for."""
    unreached: bool = False
    """True if the receiver didn't respond, so sending from another host may succeed."""
    never_connected: bool = False
    """True if the receiver certainly got nothing."""
    bad_url: bool = False
    """True if nothing was tried, because this host can't use the URL."""
    done: tuple[str, ...] = ()
    """After a partial delivery: hashes of the recipients that accepted or permanently rejected the message."""
    left_out: str = ""
    """After a partial delivery: the recipients not reached.

    They are part of the URL, so reading needs role `operate`.
    """
    is_final: bool = False
    """True if all remaining recipients have permanently rejected the message, so a retry is pointless."""

    @property
    def is_transient(self) -> bool:
        """True if the receiver was unreachable, busy or broken, as opposed to having rejected the request."""
        status = self.status or 0
        return self.unreached or status in TRANSIENT_STATUSES or status >= 500

    @property
    def text(self) -> str:
        """The failure reason, which after a partial delivery also names the recipients not reached."""
        if not self.done:
            return self.reason
        return f"not sent to {self.left_out or 'some targets'}, only to the others: {self.reason}"


def retry_after_s(header: str, now_s: float) -> float | None:
    """Returns the delay in seconds from a `Retry-After` header, which is a number or a date; None if it is invalid."""
    try:
        seconds = float(header)
    except ValueError:
        try:
            date = parsedate_tz(header)
            if date is None:
                return None
            seconds = mktime_tz(date) - now_s
        except ValueError, OverflowError:
            return None
    return None if math.isnan(seconds) else min(max(0.0, seconds), RETRY_AFTER_MAX_S)


def without_url(text: str, url: str) -> str:
    """Returns an error message as one short line, with each part of the secret URL replaced by `…`."""
    rest = url.partition("://")[2]
    values = re.sub(r"[?&][^=&]*=", " ", rest)
    parts = {form for part in _DELIMITERS.split(values) for form in (part, unquote(part))}
    parts |= set(_DELIMITERS.split(unquote(values)))
    for part in sorted(parts, key=len, reverse=True):
        if len(part) >= _SHORTEST_PART:
            text = re.sub(re.escape(part), "…", text, flags=re.IGNORECASE)
    line = clean(" ".join(text.split()), escape=True)
    return line.replace("; ", ", ")[:REASON_CHARS_MAX]
