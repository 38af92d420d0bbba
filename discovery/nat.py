"""NAT between members: who is behind it, and which members can be dialled from anywhere. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable

from discovery.member import Member, Record

_NOT_PUBLIC = re.compile(
    r"(10|127|192\.168|169\.254|172\.(1[6-9]|2\d|3[01])|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7]))\."
    r"|f[cd][0-9a-f]{2}:|fe80:|::1$"
)
"""Addresses of LANs (RFC 1918, RFC 4193), of providers' NAT and Tailscale (RFC 6598), of one link, and loopback."""


def is_public(host: str) -> bool:
    """Returns True for a numeric address that means the same in every network."""
    return _NOT_PUBLIC.match(host) is None


def has_only_private_ipv4(record: Record) -> bool:
    """Returns True if a node has IPv4 addresses, and none of them is public."""
    hosts = [host for host, _ in record.addrs if ":" not in host]
    return bool(hosts) and not any(map(is_public, hosts))


def is_behind_nat(member: Member) -> bool:
    """Returns True if the member says so, or has private addresses and answers from a public one. Versions up to 0.3.0
    don't say it."""
    if member.record.outside:
        return True
    host = member.addr[0] if member.addr else ":"
    return ":" not in host and is_public(host) and has_only_private_ipv4(member.record)


def is_across_nat(member: Member, viewer: Record) -> bool:
    """Returns True if the member is behind a NAT router, and the viewer isn't behind the same one."""
    return is_behind_nat(member) and not (viewer.outside and viewer.outside == member.record.outside)


def public_hosts(members: Iterable[Member]) -> list[Member]:
    """Returns the present hosts with a public address, in an order on which members agree: those that have answered
    there come first, and of these the ones without NAT."""
    found = [
        member
        for member in members
        if any(is_public(host) for host, _ in ([member.addr] if member.addr else member.record.addrs))
        and member.present
        and member.record.kind != "console"
        and not member.record.workstation
    ]
    return sorted(found, key=lambda member: (member.addr is None, is_behind_nat(member), member.id))
