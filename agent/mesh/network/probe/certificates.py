"""The names and the end of certificates. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from typing import NamedTuple

NAME_CHARS = 48
EXPIRING_MAX_MS = 14 * 86_400_000
EXPIRING_SHARE = 6
"""A certificate is about to expire in the last sixth of its lifetime: ACME clients renew when a third is left."""


class Lifetime(NamedTuple):
    starts_at_ms: int
    ends_at_ms: int
    name: str = ""
    """Tells a certificate from that of the checked site: `the intermediate certificate "R11"`. Empty for that one."""

    @property
    def expiring_at_ms(self) -> int:
        """The time from which less than 14 days and less than a sixth of the lifetime are left."""
        lifetime_ms = max(0, self.ends_at_ms - self.starts_at_ms)
        return self.ends_at_ms - min(EXPIRING_MAX_MS, lifetime_ms // EXPIRING_SHARE)


def certificate_name(common_name: str, *, is_first: bool, is_root: bool, is_redirected: bool) -> str:
    """Returns `Lifetime.name` for a certificate of a chain."""
    if is_first and not is_redirected:
        return ""
    kind = "" if is_first else "root " if is_root else "intermediate "
    name = f' "{common_name[:NAME_CHARS]}"' * bool(common_name)
    return f"the {kind}certificate{name}" + " behind its redirect" * is_redirected


def names_host(host: str, alternative_names: Iterable[tuple[str, str]], common_names: Sequence[str]) -> bool:
    """Returns True if a certificate is for this host, by curl's rules: the last common name counts if there is no
    alternative name, also for an address, and `*` stands for one label. OpenSSL's own rules refuse both an address as the
    common name and a `_` in the place of `*`."""
    names = [(kind, name) for kind, name in alternative_names if kind in ("DNS", "IP Address")]
    host, address = host.rstrip(".").lower(), _address(host)
    if address is not None and names:
        return any(kind == "IP Address" and _address(name) == address for kind, name in names)
    patterns = [name for kind, name in names if kind == "DNS"] if names else common_names[-1:]
    domain = host.partition(".")[2]
    wildcard = f"*.{domain}" if address is None and "." in domain else host
    return any(pattern.isascii() and pattern.rstrip(".").lower() in (host, wildcard) for pattern in patterns)


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text.strip().partition("%")[0])
    except ValueError:
        return None
