"""The options and the result of one network probe. Pure."""

from typing import Literal

import msgspec

type Result = Literal[
    "open", "refused", "timeout", "unreachable", "no_name", "tls", "http", "content", "unable"
]
"""The outcome of a probe: `open` for success, or the kind of failure.

`content` means that the response lacks the required text or has forbidden text. `unable` means that this host
couldn't run the probe, so the target's state is unknown.
"""
PING_NEEDS_GRANT = "ping isn't permitted; set net.ipv4.ping_group_range to `0 2147483647` on the host"
"""The detail of a ping from a sandbox or container that may not send ICMP. Other hosts compare it exactly."""
GOOD_STATUSES = range(200, 400)
REDIRECTS_MAX = 10


class Expectation(msgspec.Struct, frozen=True, kw_only=True):
    """The options and success criteria of a network probe, such as HTTP headers and accepted statuses.

    `qd reach` uses the defaults.
    """

    statuses: tuple[int, ...] = ()
    """The accepted HTTP statuses; empty for 200 to 399. A redirect with a listed status isn't followed."""
    contains: str = ""
    """Text that must be in the first MiB of the body; for `dns`, an address that the name must resolve to."""
    absent: str = ""
    """Text that must not be in the first MiB of the body."""
    method: str = "GET"
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    """Request headers, also sent after redirects. `Host` is sent only to the host of the first URL."""
    secrets: tuple[tuple[str, bytes], ...] = ()
    """Headers that are sent to the origin of the first URL only."""
    verify: bool = True
    tls_name: str = ""
    """Replaces the host of the first URL in TLS handshakes."""
    ca: str = ""
    """The only authority to trust, as PEM text or an absolute path. Empty for the host's authorities."""
    if_untrusted: str = ""
    """Advice appended to the error if this host doesn't trust the certificate's issuer, or the TLS is too old."""
    redirects: int = 0
    """Maximum number of redirects to follow before failing. With 0, the first response is evaluated."""
    awaits_close: bool = False
    """True if a `tcp` probe must connect in full, to find out whether the server closes the connection at once."""


class ProbeResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one network probe, such as an HTTP request or a ping, sent from one host."""

    result: Result
    detail: str | None = None
    """A short message for users, which never quotes a response's headers or body."""
    took_ms: float = 0.0
    address: str | None = None
    """The IP address that responded, or else the first resolved address. Redirects don't change it."""
    addresses: tuple[str, ...] = ()
    """The addresses that the target's name resolves to on the probing host."""
    status: int | None = None
    """The status of the last HTTP response."""
    no_connection: bool = False
    """True if the target accepted no connection, or didn't respond to a ping or DNS query."""
    cert_expires_at_ms: int | None = None
    """The earliest expiry time in the certificate chain, even if verification failed."""
    cert_name: str = ""
    """A label for the certificate that expires first. Empty if that is the target's own certificate."""
    cert_expiring_at_ms: int | None = None
    """The time from which a certificate of the chain counts as expiring soon."""
    was_closed: bool = False
    """With `Expectation.awaits_close`: True if the server closed the connection without sending anything."""

    @property
    def ok(self) -> bool:
        return self.result == "open"
