"""Addresses of this host's network interfaces, by rtnetlink(7). `psutil.net_if_addrs` fails for all of them if the name of
one is not UTF-8."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator

from agent.process.host_text import host_text

Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_MESSAGE = struct.Struct("=IHHII")
_ADDRESS = struct.Struct("=BBBBI")
_ATTRIBUTE = struct.Struct("=HH")
_NLMSG_ERROR, _NLMSG_DONE, _RTM_NEWADDR, _RTM_GETADDR = 2, 3, 20, 22
_REQUEST_ALL = 0x301
_IFA_ADDRESS, _IFA_LOCAL, _IFA_LABEL = 1, 2, 3
_ANSWER_BYTES = 65_536
_ADDRESS_GROUPS = 0x10 | 0x100
"""Groups of netlink that report changes of IPv4 and IPv6 addresses."""


class AddressWatch:
    """Collects the kernel's reports of changed addresses."""

    def __init__(self) -> None:
        self._kernel: socket.socket | None = None
        try:
            self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
            self._kernel.bind((0, _ADDRESS_GROUPS))
        except OSError:
            self.close()

    def has_changed(self) -> bool:
        """Returns True if an address may have changed since the last call."""
        if self._kernel is None:
            return True
        found = False
        try:
            while self._kernel.recv(_ANSWER_BYTES):
                found = True
        except BlockingIOError:
            return found
        except OSError:  # the kernel has dropped some
            return True
        return found

    async def wait(self, most_s: float) -> None:
        """Returns once an address may have changed since the last call of `has_changed`, or after this time."""
        if self._kernel is not None:
            with contextlib.suppress(OSError):  # also the timeout
                async with asyncio.timeout(most_s):
                    await asyncio.get_running_loop().sock_recv(self._kernel, _ANSWER_BYTES)

    def close(self) -> None:
        if self._kernel is not None:
            self._kernel.close()
            self._kernel = None


def interface_addresses() -> list[tuple[str, Address]]:
    """Returns each IP address with the name of its interface, IPv4 first. Raises OSError if the kernel refuses."""
    return [(name, each.ip) for name, each in interface_networks()]


def interface_networks() -> list[tuple[str, ipaddress.IPv4Interface | ipaddress.IPv6Interface]]:
    """Returns the same as `interface_addresses`, each address with its network."""
    found = []
    for message in _address_messages():
        family, prefix_bits, _, _, index = _ADDRESS.unpack_from(message)
        fields = dict(_parts(message[_ADDRESS.size :], _ATTRIBUTE))
        packed = fields.get(_IFA_LOCAL) or fields.get(_IFA_ADDRESS)  # with both, the second is the peer's
        if packed and family in (socket.AF_INET, socket.AF_INET6):
            with contextlib.suppress(OSError):  # the interface is gone
                name = fields.get(_IFA_LABEL, b"").partition(b"\0")[0] or socket.if_indextoname(index)
                found.append((host_text(name), ipaddress.ip_interface((packed, prefix_bits))))
    return found


def _address_messages() -> Iterator[bytes]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        head = _MESSAGE.pack(_MESSAGE.size + _ADDRESS.size, _RTM_GETADDR, _REQUEST_ALL, 1, 0)
        kernel.send(head + bytes(_ADDRESS.size))
        while True:
            for kind, body in _parts(kernel.recv(_ANSWER_BYTES), _MESSAGE):
                if kind == _NLMSG_DONE:
                    return
                if kind == _NLMSG_ERROR:
                    number = -struct.unpack_from("=i", body)[0]
                    raise OSError(number, os.strerror(number))
                if kind == _RTM_NEWADDR:
                    yield body


def _parts(data: bytes, head: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yields type and body of messages or attributes. Both begin with length and type, at a multiple of four bytes."""
    at = 0
    while at + head.size <= len(data):
        size, kind, *_ = head.unpack_from(data, at)
        yield kind, data[at + head.size : at + size]
        at += (max(size, head.size) + 3) & ~3
