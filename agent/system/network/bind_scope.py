"""Restricts a node to the interface or network in its `bind` setting, such as `tailscale0` or `100.64.0.0/10`."""

import contextlib
import ipaddress
import socket

from agent.system.network.addresses import advertised_addresses, stable_addresses
from discovery.member import MAX_ADDRS, Addr

INTERFACE_NAME_MAX = 15
LOOPBACK = "127.0.0.1"


class BindScope:
    """The interface or network that a node is bound to. The host's addresses in it can change at any time."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._network = ipaddress.ip_network(name) if "/" in name else None
        self.addresses: dict[str, str] = {}
        """Maps this host's addresses in the scope to their interfaces, IPv4 first, as of the last `refresh`."""
        self.refresh()

    @classmethod
    def of(cls, bind: str) -> BindScope | None:
        """Parses `bind` as a network or the name of an existing interface. Returns None if it is neither."""
        return cls(bind) if "/" in bind or is_interface(bind) else None

    def refresh(self) -> None:
        """Reads this host's addresses again."""
        available = stable_addresses()
        if self._network is None:
            in_scope = [(name, address) for name, address in available if name == self.name]
        else:
            in_scope = [(name, address) for name, address in available if address in self._network]
        external = [(name, address) for name, address in in_scope if not address.is_loopback]
        preferred = external or in_scope
        self.addresses = {str(address): name for name, address in preferred[:MAX_ADDRS]}

    def source_for(self, host: str) -> str | None:
        """Returns the source address for packets to `host`, or None if they would leave the bound interface or network."""
        try:
            target = ipaddress.ip_address(host)
        except ValueError:
            return None
        if target.is_loopback and target.version == 4:
            return LOOPBACK
        if self._network is not None and target not in self._network:
            return None
        family = socket.AF_INET if target.version == 4 else socket.AF_INET6
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # sends nothing: the kernel only chooses the route
            source = str(probe.getsockname()[0])
            if source in self.addresses:
                return source
        return None


def own_addrs(scope: BindScope | None, bind: str, port: int, advertise: tuple[str, ...]) -> list[Addr]:
    """Returns the addresses that a node with these settings advertises, or loopback if it has none."""
    if scope is None or advertise:
        return advertised_addresses(bind, port, advertise)
    return [(host, port) for host in scope.addresses or (LOOPBACK,)]


def is_interface(name: str) -> bool:
    """Returns True if this host has a network interface of that name now."""
    try:
        return len(name) <= INTERFACE_NAME_MAX and ":" not in name and socket.if_nametoindex(name) > 0
    except OSError:
        return False
