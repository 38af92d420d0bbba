"""Tunnels connections to a host's own sshd through its agent, and serves that sshd's host key.

A caller names a node, never an address or a port: the agent connects only to 127.0.0.1, at its configured `ssh_port`.
The tunnel carries end-to-end SSH, so relaying nodes can't read it. Each node records its own refusals.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.mesh.access.processor import OpProcessor
from agent.protocol.api.operations import TargetRequest
from agent.protocol.api.sshd import CONNECT, SSHD, SshdResponse
from agent.protocol.rights import HOME
from agent.rpc.routing.forward import Forwarder
from agent.system.processes.machine import machine
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.links import Handler, Link, Login, SocketStream, Tunnel, splice
from discovery.links.tunnel import Stream
from discovery.member import Member
lazy from discovery.links.host_key import host_key_at

logger = logging.getLogger(__name__)

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT_S = 3.0
TUNNEL_TIMEOUT_S = 4.0
FORWARD_TIMEOUT_S = 8.0
STREAMS_MAX = 128
"""Maximum number of open sshd tunnels on one node, counting both relayed and local ones."""
HOST_KEY_MAX_AGE_S = 60.0
"""Time for which the host key is cached, because an sshd may block clients that often connect without logging in."""


@dataclass
class SshdMethods:
    """Gives clients access to the sshd of a node's host: a tunnel to it (`connect`), and its port and host key (`sshd`)."""

    context: NodeContext
    forwarder: Forwarder
    processor: OpProcessor
    name_of: Callable[[int], str]
    port: int
    """The port of this host's sshd on the loopback address."""

    def __post_init__(self) -> None:
        self._open_streams = 0
        self._host_key = ("", float("-inf"))
        """The host key of the local sshd, and when it was read."""

    def methods(self) -> Mapping[str, Handler]:
        return {**CONNECT.serve(self.connect), **SSHD.serve(self.sshd)}

    async def connect(self, link: Link, request: TargetRequest, tunnel: Tunnel) -> None:
        """Opens a byte stream to the sshd of a node's host."""
        target = await self._target(link, request)
        if self._open_streams >= STREAMS_MAX:
            error = Refused(
                "busy", f"{self.context.name} already relays {self._open_streams} connections to sshd"
            )
            raise self._record_refusal(error, link, target)
        self._open_streams += 1
        try:
            if target is None:
                stream = await self._connect_local(link)
                target_name = self.context.name
            else:
                forwarded = TargetRequest(target=id_text(target.id))
                stream = await self.forwarder.tunnel(target, CONNECT, forwarded, TUNNEL_TIMEOUT_S)
                target_name = target.record.name
            self.context.events.emit("ssh.opened", by=self.caller_name(link.login), target=target_name)
            tunnel.accept()
            connection_lost = Unreachable(
                f"{target_name}: the connection was lost because a relaying agent stopped"
            )
            await splice(tunnel, stream, failed=lambda error: tunnel.fail(connection_lost))
        finally:
            self._open_streams -= 1

    async def sshd(self, link: Link, request: TargetRequest) -> SshdResponse:
        """Returns the port and the host key of the target's sshd."""
        target = await self._target(link, request)
        if target is None:
            return {"port": self.port, "key": await self._local_host_key(link)}
        forwarded = TargetRequest(target=id_text(target.id))
        response, _ = await self.forwarder.call(target, SSHD, forwarded, FORWARD_TIMEOUT_S)
        return {"port": response.get("port"), "key": response.get("key")}

    async def _target(self, link: Link, request: TargetRequest) -> Member | None:
        """Returns the requested node, or None for this one."""
        if machine().is_simulated:
            raise Refused("unsupported", "a demo host has no sshd; press ! in the demo's console")
        try:
            return await self.forwarder.resolve_target(link, request["target"])
        except Refused as error:
            raise self._record_refusal(error, link, request["target"][:16]) from error

    async def _connect_local(self, link: Link) -> Stream:
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (LOOPBACK, self.port))
        except (OSError, TimeoutError) as error:
            sock.close()
            raise self._record_refusal(self._sshd_error(error), link, None) from error
        except BaseException:
            sock.close()
            raise
        return SocketStream(sock)

    async def _local_host_key(self, link: Link) -> str:
        key, read_at = self._host_key
        if time.monotonic() - read_at > HOST_KEY_MAX_AGE_S:
            try:
                key = await host_key_at((LOOPBACK, self.port), CONNECT_TIMEOUT_S)
            except Unreachable as error:
                raise self._record_refusal(self._sshd_error(error), link, None) from error
            self._host_key = (key, time.monotonic())
        return key

    def _sshd_error(self, error: Exception) -> Refused:
        error_text = error.strerror if isinstance(error, OSError) and error.strerror else "no response"
        fix = "start it, or set its port as ssh_port in that node's configuration"
        return Refused(
            "no_sshd",
            f"{self.context.name}: no sshd at {LOOPBACK}:{self.port} of its host ({error_text}); {fix}",
        )

    def _record_refusal(self, error: Refused, link: Link, target: Member | str | None) -> Refused:
        logger.debug("refusing access to an sshd: %s", error.code)
        if isinstance(target, str):
            target_id = target
        else:
            target_id = id_text(self.context.id if target is None else target.id)
        self.processor.record_refused_login(
            error, CONNECT.name, target_id, link.login, self.caller_name(link.login)
        )
        return error

    def caller_name(self, login: Login) -> str:
        """Returns the caller's name for the audit log: an operator, a forwarding node, or "this machine"."""
        if login.kind == HOME:
            return "this machine"
        if login.node is not None:
            return self.name_of(login.node)
        return self.processor.name_of(login.key_line) or login.fingerprint
