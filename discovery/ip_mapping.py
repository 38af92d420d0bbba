"""Addresses of a socket for both IPv4 and IPv6, which shows IPv4 addresses in IPv6 form (`::ffff:192.0.2.1`).

Only the kernel sees that form. Everywhere else an address has a single text, so that equal addresses compare equal.
"""

MAPPED = "::ffff:"
ANY_ADDRESS = frozenset({"", "::"})
"""Bind addresses that stand for all addresses of both families."""


def unmap_ipv4(host: str) -> str:
    """Converts an IPv4-mapped address such as `::ffff:192.0.2.1` to `192.0.2.1`. Others are returned unchanged."""
    return host.removeprefix(MAPPED) if "." in host else host


def map_ipv4(host: str) -> str:
    """Converts `192.0.2.1` to `::ffff:192.0.2.1` for a dual-stack socket. IPv6 addresses are returned unchanged."""
    return host if ":" in host else MAPPED + host
