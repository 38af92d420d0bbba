"""Determines which members are behind NAT, and which are publicly reachable. Pure."""

import re
from collections.abc import Iterable

from discovery.member import Member, Record

_NOT_PUBLIC = re.compile(
    r"(10|127|192\.168|169\.254|172\.(1[6-9]|2\d|3[01])|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7]))\."
    r"|f[cd][0-9a-f]{2}:|fe80:|::1$"
)
"""Addresses of LANs (RFC 1918, RFC 4193), of providers' NAT and Tailscale (RFC 6598), of one link, and loopback."""


def is_public(host: str) -> bool:
    """Returns True if an IP address is neither private, link-local nor loopback."""
    return _NOT_PUBLIC.match(host) is None


def has_only_private_ipv4(record: Record) -> bool:
    """Returns True if a node has IPv4 addresses, and none of them is public."""
    hosts = [host for host, _ in record.addrs if ":" not in host]
    return bool(hosts) and not any(map(is_public, hosts))


def is_behind_nat(member: Member) -> bool:
    """Returns True if the member reports a NAT router, or has only private addresses and responds from a public one.

    A node reports a NAT router only once a member outside its network has sent it the router's address.
    """
    if member.record.outside:
        return True
    if not member.addr:
        return False
    host, _ = member.addr
    return ":" not in host and is_public(host) and has_only_private_ipv4(member.record)


def is_across_nat(member: Member, viewer: Record) -> bool:
    """Returns True if the member is behind a NAT router, and the viewer isn't behind the same one."""
    return is_behind_nat(member) and not (viewer.outside and viewer.outside == member.record.outside)


def public_hosts(members: Iterable[Member]) -> list[Member]:
    """Returns the live hosts that have a public IP address, in a deterministic order.

    Hosts that have responded come first, and among them the hosts without NAT.
    """
    hosts = []
    for member in members:
        addrs = [member.addr] if member.addr else member.record.addrs
        if member.present and member.record.is_host and any(is_public(host) for host, _ in addrs):
            hosts.append(member)
    return sorted(hosts, key=lambda member: (member.addr is None, is_behind_nat(member), member.id))
