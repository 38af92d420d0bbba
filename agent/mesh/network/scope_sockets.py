"""Binds a UDP and a TCP socket to each of the host's addresses, when `bind` names an interface or a network.

Sockets are opened and closed as the addresses change. The pair on 127.0.0.1 is opened at start-up, and always stays
open.
"""

import asyncio
import socket
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.mesh.network.advertise import BIND_CHECK_S, AdvertisedAddrs
from agent.system.network.bind_scope import LOOPBACK, BindScope
from agent.system.runtime.tasks import Tasks
from agent.system.runtime.ticker import tick
from discovery.errors import LocalError
from discovery.links import Listener
from discovery.udp_mux import UdpMux, bind_pair


@dataclass
class ScopeSockets:
    """Listens on each address of the interface or network in the setting `bind`, and follows changes to them."""

    context: NodeContext
    scope: BindScope
    port: UdpMux
    listener: Listener
    advertised: AdvertisedAddrs

    def __post_init__(self) -> None:
        self._tasks = Tasks("addresses")
        self._accepting: dict[str, asyncio.Task[None]] = {}
        self._failed: set[str] = set()
        """Addresses whose bind failure has already been reported."""

    def begin(self) -> None:
        """Listens on the current addresses, and starts polling for address changes."""
        self._update()
        self._tasks.keep_running(self._poll_addresses)

    async def close(self) -> None:
        """Closes the TCP sockets. The UDP sockets are owned and closed by the `UdpMux`."""
        await self._tasks.close()

    async def _poll_addresses(self) -> None:
        while True:
            await tick(BIND_CHECK_S)
            before = self.scope.addresses
            self.scope.refresh()
            self._update()
            if self.scope.addresses != before:
                self.advertised.scope_changed()

    def _update(self) -> None:
        wanted = self.scope.addresses.keys() - {LOOPBACK}
        for host in self._accepting.keys() - wanted:
            self._accepting.pop(host).cancel()
            self.port.remove_socket(host)
        self._failed &= wanted
        for host in wanted - self._accepting.keys():
            try:
                udp, tcp = bind_pair(host, self.context.local_addr[1], early=True)
            except LocalError as error:
                if host not in self._failed:
                    self.context.events.emit("address.awaited", reason=f"{host}: {error}")
                self._failed.add(host)
            else:
                self.port.add_socket(udp)
                self._accepting[host] = self._accept(tcp)

    def _accept(self, tcp: socket.socket) -> asyncio.Task[None]:
        task = self._tasks.spawn(self.listener.accept_on(tcp))
        task.add_done_callback(lambda _: tcp.close())
        return task
