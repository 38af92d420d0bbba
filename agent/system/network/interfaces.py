"""Lists the addresses of this host's network interfaces, and detects their changes."""

import asyncio
import contextlib
import ipaddress
import logging
import re
import socket
import subprocess
from collections.abc import Iterator

lazy import ifaddr

from agent.system.runtime import activity

logger = logging.getLogger(__name__)

type Address = ipaddress.IPv4Address | ipaddress.IPv6Address
type Network = ipaddress.IPv4Interface | ipaddress.IPv6Interface

IP_TIMEOUT_S = 5.0
_IP_LINE = re.compile(r"^\d+: (\S+)\s+inet6? ([^\s/]+)(?: peer [^\s/]+)?/(\d+)", re.MULTILINE)
"""Matches interface name, address and prefix length in the output of `ip -oneline address`."""
_RECEIVE_BYTES = 65_536
_ADDRESS_GROUPS = 0x10 | 0x100
"""The netlink multicast groups that report changes of IPv4 and IPv6 addresses."""


class AddressWatch:
    """Detects changes of this host's IP addresses through netlink notifications."""

    def __init__(self) -> None:
        self._netlink: socket.socket | None = None
        try:
            self._netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
            self._netlink.bind((0, _ADDRESS_GROUPS))
            activity.add_source(self._netlink.fileno())
        except OSError as error:
            logger.debug("can't subscribe to address changes: %s", type(error).__name__)
            self.close()

    def has_changed(self) -> bool:
        """Returns True if an address may have changed since the last call."""
        if self._netlink is None:
            return True
        has_events = False
        try:
            while self._netlink.recv(_RECEIVE_BYTES):
                has_events = True
        except BlockingIOError:
            return has_events
        except OSError:  # the kernel dropped notifications
            return True
        return has_events

    async def wait(self, timeout_s: float) -> None:
        """Waits up to `timeout_s` for an address change. Returns immediately if netlink is unavailable."""
        if self._netlink is not None:
            with contextlib.suppress(OSError):  # also the timeout
                async with asyncio.timeout(timeout_s):
                    await asyncio.get_running_loop().sock_recv(self._netlink, _RECEIVE_BYTES)

    def close(self) -> None:
        if self._netlink is not None:
            self._netlink.close()
            self._netlink = None


def interface_addresses() -> list[tuple[str, Address]]:
    """Returns each IP address with the name of its interface, IPv4 first. Raises OSError if the kernel refuses."""
    return [(name, each.ip) for name, each in interface_networks()]


def interface_networks() -> list[tuple[str, Network]]:
    """Returns (interface name, address with prefix length) for each IP address of this host, IPv4 first."""
    try:
        networks = list(_networks_from_ifaddr())
    except UnicodeDecodeError:  # ifaddr lists nothing if the name of any interface is not UTF-8
        networks = _networks_from_ip()
    return sorted(networks, key=lambda each: each[1].version)


def _networks_from_ifaddr() -> Iterator[tuple[str, Network]]:
    for adapter in ifaddr.get_adapters():
        for entry in adapter.ips:
            # An IPv6 address comes with its flow info and scope id.
            address = entry.ip if isinstance(entry.ip, str) else entry.ip[0]
            yield adapter.name, ipaddress.ip_interface((address, entry.network_prefix))


def _networks_from_ip() -> list[tuple[str, Network]]:
    try:
        output = subprocess.check_output(["ip", "-oneline", "address"], timeout=IP_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        raise OSError(str(error)) from error
    return [
        (name, ipaddress.ip_interface(f"{address}/{prefix_bits}"))
        for name, address, prefix_bits in _IP_LINE.findall(output.decode(errors="backslashreplace"))
    ]
