"""Reads the addresses of this host's network interfaces with rtnetlink(7).

`psutil.net_if_addrs` isn't used, because it fails if any interface name is not UTF-8.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import os
import socket
import struct
from collections.abc import Iterator

from agent.process.host_text import host_text

logger = logging.getLogger(__name__)

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_MESSAGE = struct.Struct("=IHHII")
_ADDRESS = struct.Struct("=BBBBI")
_ATTRIBUTE = struct.Struct("=HH")
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_RTM_NEWADDR = 20
_RTM_GETADDR = 22
_REQUEST_ALL = 0x301
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFA_LABEL = 3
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


def interface_networks() -> list[tuple[str, ipaddress.IPv4Interface | ipaddress.IPv6Interface]]:
    """Returns (interface name, address with prefix length) for each IP address of this host, IPv4 first."""
    networks = []
    for message in _address_messages():
        family, prefix_bits, _, _, index = _ADDRESS.unpack_from(message)
        fields = dict(_split_records(message[_ADDRESS.size :], _ATTRIBUTE))
        packed = fields.get(_IFA_LOCAL) or fields.get(_IFA_ADDRESS)  # with both, the second is the peer's
        if packed and family in (socket.AF_INET, socket.AF_INET6):
            with contextlib.suppress(OSError):  # the interface is gone
                name = fields.get(_IFA_LABEL, b"").partition(b"\0")[0] or socket.if_indextoname(index)
                networks.append((host_text(name), ipaddress.ip_interface((packed, prefix_bits))))
    return networks


def _address_messages() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        header = _MESSAGE.pack(_MESSAGE.size + _ADDRESS.size, _RTM_GETADDR, _REQUEST_ALL, 1, 0)
        netlink.send(header + bytes(_ADDRESS.size))
        while True:
            for kind, body in _split_records(netlink.recv(_RECEIVE_BYTES), _MESSAGE):
                if kind == _NLMSG_DONE:
                    return
                if kind == _NLMSG_ERROR:
                    number = -struct.unpack_from("=i", body)[0]
                    raise OSError(number, os.strerror(number))
                if kind == _RTM_NEWADDR:
                    yield body


def _split_records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yields (type, body) of netlink messages or attributes. Both start with length and type, aligned to 4 bytes."""
    offset = 0
    while offset + header.size <= len(data):
        size, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + size]
        offset += (max(size, header.size) + 3) & ~3
