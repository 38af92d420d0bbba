"""The expectation of one probe, and its result. Pure."""

from __future__ import annotations

from typing import Literal

import msgspec

Result = Literal["open", "refused", "timeout", "unreachable", "no_name", "tls", "http", "content", "unable"]
"""`open`, or the step that failed. `content`: the answer lacks `contains`, or has `absent`. `unable`: this host can't
make the probe, which says nothing about the target."""
GOOD_STATUSES = range(200, 400)
REDIRECTS_MAX = 10


class Expectation(msgspec.Struct, frozen=True, kw_only=True):
    """The answer that a probe wants, and the way it asks. The defaults are those of `qd reach`."""

    statuses: tuple[int, ...] = ()
    """Good statuses of HTTP; without any, 200 to 399. A redirect whose status stands here is not followed."""
    contains: str = ""
    """Text in the first MiB of the body; for `dns` one of the addresses."""
    absent: str = ""
    """Text that must not be in the first MiB of the body."""
    method: str = "GET"
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    """Sent after redirects, too; `Host` only to the host of the first URL."""
    secrets: tuple[tuple[str, bytes], ...] = ()
    """Headers that are sent to the origin of the first URL only."""
    verify: bool = True
    tls_name: str = ""
    """Replaces the host of the first URL in TLS handshakes."""
    if_untrusted: str = ""
    """Advice that follows the detail if this host doesn't trust the certificate's issuer, or the server's TLS is too old."""
    redirects: int = 0
    """Number of redirects that are followed; one more is a failure. With 0 the first answer is judged."""


class ProbeResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one probe from one host."""

    result: Result
    detail: str | None = None
    """A few words for people. They never quote a header or the body."""
    took_ms: float = 0.0
    address: str | None = None
    """The address that answered, or the first one; that of the first URL, not of a redirect."""
    addresses: tuple[str, ...] = ()
    """All addresses that the name has here."""
    status: int | None = None
    """Status of the last HTTP answer."""
    no_connection: bool = False
    """True if the address took no connection, or gave no answer to a ping or a query."""
    cert_expires_at_ms: int | None = None
    """The earliest end of a certificate of the chain, also of one that is refused."""
    cert_name: str = ""
    """Names that certificate, unless it is the target's own."""
    cert_expiring_at_ms: int | None = None
    """From this time on, a certificate of the chain is about to expire."""

    @property
    def ok(self) -> bool:
        return self.result == "open"
