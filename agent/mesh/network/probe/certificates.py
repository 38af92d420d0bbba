"""Matches certificates against host names, and computes when they are about to expire. Pure."""

import ipaddress
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from discovery.time_units import DAY_MS

NAME_CHARS = 48
EXPIRING_MAX_MS = 14 * DAY_MS
EXPIRING_SHARE = 6
"""A certificate is about to expire in the last sixth of its lifetime: ACME clients renew when a third is left."""


class Lifetime(NamedTuple):
    """The validity period of one certificate."""

    starts_at_ms: int
    ends_at_ms: int
    name: str = ""
    """The label in messages, such as `the intermediate certificate "R11"`. Empty for the checked site's own
    certificate.
    """

    @property
    def expiring_at_ms(self) -> int:
        """The Unix time from which the certificate counts as about to expire.

        That is 14 days before its expiry, or a sixth of its lifetime before if that is shorter.
        """
        lifetime_ms = max(0, self.ends_at_ms - self.starts_at_ms)
        return self.ends_at_ms - min(EXPIRING_MAX_MS, lifetime_ms // EXPIRING_SHARE)


def certificate_name(common_name: str, *, is_first: bool, is_root: bool, is_redirected: bool) -> str:
    """Returns the words that name a certificate in a message, such as `the root certificate "Example CA"`.

    `is_first` marks the server's own certificate. The result is empty for that one, unless a redirect led to the
    server.
    """
    if is_first and not is_redirected:
        return ""
    if is_first:
        name = "the certificate"
    elif is_root:
        name = "the root certificate"
    else:
        name = "the intermediate certificate"
    if common_name:
        name += f' "{common_name[:NAME_CHARS]}"'
    if is_redirected:
        name += " behind its redirect"
    return name


def matches_host(
    host: str, alternative_names: Iterable[tuple[str, str]], common_names: Sequence[str]
) -> bool:
    """Returns True if a certificate with these names is valid for `host`, by curl's rules.

    Without alternative names, the last common name is used, even for an IP address. `*` matches one label. OpenSSL
    is stricter: it rejects an address as the common name, and its `*` doesn't match a label with `_`.
    """
    names = [(kind, name) for kind, name in alternative_names if kind in ("DNS", "IP Address")]
    address = _parse_address(host)
    host = host.rstrip(".").lower()
    if address is not None and names:
        # An IP address must be listed as such. It never matches a DNS name.
        return any(kind == "IP Address" and _parse_address(name) == address for kind, name in names)

    patterns = [name for kind, name in names if kind == "DNS"] if names else common_names[-1:]
    accepted = [host]
    _, _, domain = host.partition(".")
    # `*.example.com` covers `www.example.com`, but `*.com` covers nothing, and no wildcard covers an IP address.
    if address is None and "." in domain:
        accepted.append(f"*.{domain}")
    return any(pattern.isascii() and pattern.rstrip(".").lower() in accepted for pattern in patterns)


def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text.strip().partition("%")[0])
    except ValueError:
        return None
