"""Addresses of this host: those that a node advertises, and those at which local clients reach it."""

import errno
import hashlib
import ipaddress
import logging
import re
import socket
from pathlib import Path

from agent.system.network.interfaces import Address, interface_addresses
from discovery.error_log import log_and_ignore
from discovery.ip_mapping import ANY_ADDRESS
from discovery.member import MAX_ADDRS, Addr
from discovery.text import os_text

logger = logging.getLogger(__name__)

EVERY_IPV4 = "0.0.0.0"
CONTAINER_BRIDGES = re.compile(
    r"docker0|docker_gwbridge|br-[0-9a-f]{12}|(podman|cni-podman|cni|cbr|virbr|lxcbr|lxdbr|incusbr)\d+"
)
"""Matches the internal bridges of Docker, Podman, Kubernetes, libvirt and LXD. Other `br-…` may be the LAN."""
INTERFACES_IPV6 = Path("/proc/net/if_inet6")
TEMPORARY = 0x01
DUPLICATE = 0x08
DEPRECATED = 0x20
TENTATIVE = 0x40
UNSTABLE_FLAGS = TEMPORARY | DUPLICATE | DEPRECATED | TENTATIVE
"""Flags of IPv6 addresses that aren't advertised, because they are unusable or will soon change."""


def advertised_addresses(bind: str, port: int, advertise: tuple[str, ...] = ()) -> list[Addr]:
    """Returns up to MAX_ADDRS addresses that a node advertises to its peers.

    These are `advertise` if set, or else the bound address. A node that is bound to a wildcard advertises all usable
    addresses of the host, and loopback only if there are none.
    """
    if advertise:
        return [split_advertised(text, port) for text in advertise][:MAX_ADDRS]
    if bind != EVERY_IPV4 and bind not in ANY_ADDRESS:
        return [(numeric_host(bind), port)]

    usable = []
    for interface, address in sorted(stable_addresses(), key=lambda each: each[0]):
        if address.is_loopback or CONTAINER_BRIDGES.fullmatch(interface):
            continue
        if address.version == 6 and bind == EVERY_IPV4:
            continue
        usable.append(address)
    if not usable:
        return [("127.0.0.1", port)]
    usable.sort(key=lambda address: address.version)
    return [(str(address), port) for address in usable[:MAX_ADDRS]]


def stable_addresses() -> list[tuple[str, Address]]:
    """Returns this host's addresses that can be advertised, each with the name of its interface, IPv4 first."""
    unstable = flagged_addresses(UNSTABLE_FLAGS)
    return [
        (label.partition(":")[0], address)  # `eth0:1` is a further address of eth0
        for label, address in interface_addresses()
        if not (
            address.is_link_local or address.is_multicast or address.is_unspecified or address in unstable
        )
    ]


def flagged_addresses(flags: int) -> set[ipaddress.IPv6Address]:
    """Returns this host's IPv6 addresses that have one of these flags."""
    try:
        lines = INTERFACES_IPV6.read_bytes().splitlines()
    except OSError:
        return set()
    flagged = set()
    for line in lines:
        address, _index, _prefix, _scope, address_flags, *_ = line.split()
        if int(address_flags, 16) & flags:
            flagged.add(ipaddress.IPv6Address(int(address, 16)))
    return flagged


def split_advertised(text: str, port: int) -> Addr:
    """Parses `HOST` or `HOST:PORT`, and resolves the host. `port` is the default port."""
    host, sep, tail = text.rpartition(":")
    is_bare_ipv6 = ":" in host and not host.startswith("[")
    if sep and tail.isdigit() and not is_bare_ipv6:
        return numeric_host(host.strip("[]")), int(tail)
    return numeric_host(text.strip("[]")), port


def local_address(bind: str, port: int) -> Addr:
    """Returns the address at which a client on this host reaches a node bound to `bind`."""
    if bind == EVERY_IPV4 or bind in ANY_ADDRESS:
        return "127.0.0.1", port
    return numeric_host(bind), port


def is_missing(host: str) -> bool:
    """Returns True if `host` is an IP address that is not currently assigned to this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind(socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)[0][4])
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def is_own(host: str) -> bool:
    """Returns True if `host` is an IP address that is currently assigned to this machine."""
    return is_numeric((host, 0)) and not is_missing(host)


def resolve(addr: Addr) -> list[Addr]:
    """Resolves HOST:PORT to IP addresses, or to an empty list on failure. Does blocking I/O, so call it in a thread."""
    try:
        infos = socket.getaddrinfo(addr[0], addr[1], type=socket.SOCK_DGRAM)
    except socket.gaierror, UnicodeError:  # UnicodeError: the name is invalid
        logger.debug("a name lookup failed")
        return []
    return list(dict.fromkeys((info[4][0], info[4][1]) for info in infos))  # type: ignore[misc]


def host_fingerprint() -> bytes:
    """Returns an 8-byte hash of the boot id and network namespace.

    Processes with the same hash can reach each other over loopback.
    """
    seed = os_text(socket.gethostname())
    with log_and_ignore(logger, "identifying the network namespace", OSError):
        seed = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        seed += str(Path("/proc/self/ns/net").stat().st_ino)

    return hashlib.sha256(seed.encode()).digest()[:8]


def numeric_host(host: str) -> str:
    """Resolves a host name to an IP address, which may block. Returns the name unchanged if the lookup fails."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        # Debian's /etc/hosts has 127.0.1.1 for the host's own name, so loopback addresses come last.
        resolved = sorted(resolve((host, 0)), key=is_loopback)
        return resolved[0][0] if resolved else host
    return str(getattr(address, "ipv4_mapped", None) or address)


def is_loopback(addr: Addr) -> bool:
    """Returns True for a loopback address, which only its own host can reach."""
    try:
        return ipaddress.ip_address(addr[0]).is_loopback
    except ValueError:
        return False


def is_numeric(addr: Addr) -> bool:
    """Returns True if the address needs no name lookup."""
    try:
        ipaddress.ip_address(addr[0])
    except ValueError:
        return False
    return True
