"""Advertises this node by mDNS, and discovers other nodes on the LAN to use as join seeds.

An announcement is as trustworthy as any packet on the LAN: it only gives addresses for hellos, which are encrypted.
Multicast uses the interfaces of this node's private addresses, because a provider's public network is shared with
strangers. A loopback address is never announced to another host. Failures are reported by `on_problem`, and nothing waits
for mDNS: a mesh works without it. zeroconf is imported late, in a thread, because it takes 40 ms and 6 MB.
"""

import asyncio
import contextlib
import importlib
import ipaddress
import logging
import re
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import Any

lazy import ifaddr
lazy from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo

from discovery.bounded_dict import BoundedDict
from discovery.error_log import ignore_library_errors
from discovery.identity import MESH_NAME, id_text
from discovery.member import MAX_ADDRS, Addr
from discovery.nat import is_public

logger = logging.getLogger(__name__)

SERVICE = "_quarterdeck._udp.local."
REQUEST_TIMEOUT_MS = 3000
MAX_REQUESTS = 64
"""Maximum number of parallel requests for details.

Further services are ignored for now, because they announce themselves again.
"""
MAX_REMEMBERED = 1024

_ID = re.compile(r"[0-9a-f]{16}")
_CLOSE_TIMEOUT_S = 0.5

type OnFound = Callable[[str, int, list[Addr]], None]
"""Called with `(mesh, node id, addresses)` for another node of any mesh that is new or has new addresses."""


class _PrivateSenders(asyncio.DatagramProtocol):
    """Wraps a datagram protocol, and drops the datagrams that come from public IP addresses."""

    def __init__(self, protocol: asyncio.DatagramProtocol) -> None:
        self._protocol = protocol

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if not is_public(addr[0].removeprefix("::ffff:")):
            self._protocol.datagram_received(data, addr)


class Mdns:
    """Advertises one node and browses for others, on the running event loop.

    If `interface` is set, all traffic is restricted to that interface, and `addrs` must belong to it.
    """

    def __init__(
        self,
        *,
        mesh: str,
        node: int,
        addrs: Iterable[Addr],
        on_found: OnFound,
        on_problem: Callable[[str], None],
        announce: bool = True,
        interface: str | None = None,
    ) -> None:
        self._announce = announce
        self._interface = interface
        self._mesh = mesh
        self._node = node
        self._addrs = [(host, port) for host, port in addrs]
        self._on_found = on_found
        self._on_problem = on_problem
        self._zeroconf: Any = None
        self._browser: Any = None
        self._info: Any = None
        self._requests: dict[str, asyncio.Task[None]] = {}
        self._reported = BoundedDict[int, tuple[str, list[Addr]]](MAX_REMEMBERED)

    async def start(self) -> None:
        """Starts browsing and advertising. Takes a second or two, and raises nothing."""
        loop = asyncio.get_running_loop()
        try:
            advertised, interfaces = await loop.run_in_executor(None, plan_advertising, self._addrs)
            if self._interface is not None:  # Never fall back to another interface.
                interfaces = [host for host, _ in self._addrs if not is_public(host)]
            if not interfaces:
                logger.debug("mDNS is off, because this host has no private address")
                return
            library = await loop.run_in_executor(None, importlib.import_module, "zeroconf.asyncio")
            _disable_zeroconf_log()
            self._zeroconf = library.AsyncZeroconf(interfaces=interfaces)
            await self._restrict_sockets()
            await self.browse(True)
            if advertised and self._announce:
                self._info = self._service_info(advertised)
                # No check that the name is free: it is the node's key.
                register = self._zeroconf.async_register_service
                announcing = await register(self._info, cooperating_responders=True)
                await announcing
        except Exception as error:
            self._report_problem("mDNS does not work here", error)

    async def browse(self, on: bool) -> None:
        """Starts or stops browsing for other nodes. This doesn't affect the advertisement of this node."""
        if self._zeroconf is None:
            return
        if on and self._browser is None:
            self._browser = AsyncServiceBrowser(
                self._zeroconf.zeroconf, [SERVICE], handlers=[self._on_service]
            )
        elif not on and self._browser is not None:
            browser = self._browser
            self._browser = None
            await browser.async_cancel()

    async def _restrict_sockets(self) -> None:
        """Restricts zeroconf's sockets to private senders, and to this node's interface if it has one.

        Otherwise zeroconf would also respond to unicast queries that arrive on other interfaces.
        """
        await self._zeroconf.zeroconf.async_wait_for_start()
        for reader in self._zeroconf.zeroconf.engine.readers:
            reader.transport.set_protocol(_PrivateSenders(reader.transport.get_protocol()))
            if self._interface is not None:
                reader.sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self._interface.encode())

    async def update(self, addrs: Iterable[Addr]) -> None:
        """Replaces the addresses that mDNS advertises. The interfaces stay those that were chosen at startup."""
        self._addrs = [(host, port) for host, port in addrs]
        try:
            advertised, _ = plan_advertising(self._addrs)
            if self._info is not None and advertised:
                self._info = self._service_info(advertised)
                await self._zeroconf.async_update_service(self._info)
        except Exception as error:
            self._report_problem("mDNS could not announce the new addresses", error)

    async def close(self) -> None:
        """Withdraws this node's mDNS advertisement and stops, within half a second."""
        for task in self._requests.values():
            task.cancel()
        zeroconf = self._zeroconf
        self._zeroconf = None
        if zeroconf is None:
            return
        with ignore_library_errors(logger, "closing mDNS"):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                goodbye = zeroconf.zeroconf.generate_unregister_all_services()
                if goodbye is not None:
                    zeroconf.zeroconf.async_send(goodbye)
                zeroconf.zeroconf.registry.async_remove(zeroconf.zeroconf.registry.async_get_service_infos())
                if self._browser is not None:
                    await self._browser.async_cancel()
                await zeroconf.async_close()

    # --- announcements of others

    def _on_service(self, zeroconf: Any, service_type: str, name: str, state_change: Any) -> None:
        """Handles a service that mDNS has discovered. zeroconf calls this on the event loop, for any sender."""
        label = name.removesuffix("." + SERVICE)
        if state_change.name == "Removed" or not _ID.fullmatch(label) or label == id_text(self._node):
            return
        if name not in self._requests and len(self._requests) < MAX_REQUESTS:
            task = asyncio.get_running_loop().create_task(self._request_info(zeroconf, name, int(label, 16)))
            self._requests[name] = task
            task.add_done_callback(lambda _: self._requests.pop(name, None))

    async def _request_info(self, zeroconf: Any, name: str, node: int) -> None:
        try:
            info = AsyncServiceInfo(SERVICE, name)
            if not await info.async_request(zeroconf, REQUEST_TIMEOUT_MS):
                return
            mesh = (info.properties.get(b"mesh") or b"").decode("ascii", "replace")
            addrs = usable_addrs(info.parsed_addresses(), info.port or 0)
        except Exception as error:
            self._report_problem("mDNS could not read an announcement", error)
            return
        if not addrs or not MESH_NAME.fullmatch(mesh) or self._reported.get(node) == (mesh, addrs):
            return
        self._reported[node] = (mesh, addrs)
        logger.debug("mDNS found %016x of mesh %s", node, mesh)
        self._on_found(mesh, node, addrs)

    def _service_info(self, addrs: Sequence[Addr]) -> Any:
        node = id_text(self._node)
        return AsyncServiceInfo(
            SERVICE,
            f"{node}.{SERVICE}",
            parsed_addresses=[host for host, _ in addrs],
            port=addrs[0][1],
            properties={"mesh": self._mesh, "id": node},
            server=f"qd-{node}.local.",
        )

    def _report_problem(self, summary: str, error: Exception) -> None:
        logger.debug("%s: %s", summary, type(error).__name__)
        text = str(error).partition("\n")[0]
        self._on_problem(f"{summary}: {text or type(error).__name__}")


def plan_advertising(addrs: Sequence[Addr]) -> tuple[list[Addr], list[str]]:
    """Returns (addresses to advertise by mDNS, local IPs of the interfaces on which to run mDNS).

    Public addresses are never used. Loopback addresses are advertised only if `addrs` has no others, and then only on
    the loopback interface. If `addrs` is empty, nothing is advertised, and all private interfaces are used to discover
    other nodes.
    """
    local_ips = {ip for ip in _local_ips() if not is_public(ip)}
    external = [(host, port) for host, port in addrs if not ipaddress.ip_address(host).is_loopback]
    advertised = [(host, port) for host, port in external or addrs if not is_public(host)]
    if advertised:
        # An mDNS service has a single port, so addresses with another port are omitted.
        _, first_port = advertised[0]
        advertised = [(host, port) for host, port in advertised if port == first_port][:MAX_ADDRS]

    interfaces = [host for host, _ in advertised if host in local_ips]
    if external and not advertised:
        return [], []
    is_loopback_only = bool(addrs) and not external
    if not interfaces and not is_loopback_only:
        interfaces = _routable_ips(local_ips)
    return advertised, interfaces or ["127.0.0.1"]


def _local_ips() -> set[str]:
    ips: set[str] = set()
    for adapter in ifaddr.get_adapters():
        # ifaddr reports an IPv6 address as (address, flow info, scope id).
        ips.update(entry.ip if isinstance(entry.ip, str) else entry.ip[0] for entry in adapter.ips)
    return ips


def _routable_ips(hosts: Iterable[str]) -> list[str]:
    ips = map(ipaddress.ip_address, hosts)
    return sorted(str(ip) for ip in ips if not (ip.is_loopback or ip.is_link_local))


def usable_addrs(hosts: Iterable[str], port: int) -> list[Addr]:
    """Pairs each usable IP address in `hosts` with `port`. Returns an empty list if there is no port."""
    addrs = []
    for host in hosts:
        with contextlib.suppress(ValueError):
            ip = ipaddress.ip_address(host)
            if not (ip.is_link_local or ip.is_multicast or ip.is_unspecified or ip.is_reserved):
                addrs.append((str(ip), port))
    return sorted(addrs)[:MAX_ADDRS] if port else []


def _disable_zeroconf_log() -> None:
    """Turns off zeroconf's log, which reports strangers' packets and network errors.

    Problems are reported by `on_problem`.
    """
    library_logger = logging.getLogger("zeroconf")
    library_logger.setLevel(logging.CRITICAL)
    library_logger.propagate = False
