"""Reads another node's logs from that node or, while it is offline, from the copies on other nodes."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from dataclasses import dataclass

import msgspec

from agent.context.node_context import NodeContext
from agent.host.log_query import LogQuery, messages, select_lines
from agent.programs.supervisor.former_daemons import DAEMON_NAME
from agent.protocol.api.logs import LogFilter, LogMessage, SentLine
from agent.protocol.lists.daemons import ListedDaemon
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.list_spec import Row
from agent.protocol.rights import FORWARDERS, OPERATE, require_max_role
from agent.protocol.tickets import requester
from agent.rpc.routing.forward import Forwarder
from agent.rpc.routing.resolve import NodeResolver
from agent.spec.unit_names import unit_name
from agent.storage.last_copies import LastCopies
from agent.storage.log_copies import decode_lines, log_part
from agent.system.runtime.ticker import tick
from agent.text.masking import Source, mask
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Member
from discovery.rpc import StreamMethod
from discovery.swim import Swim
from discovery.text import clean
lazy from agent.rpc.logs.search_hits import Hits

logger = logging.getLogger(__name__)

SEARCHED_MAX = 32
"""Maximum number of dead nodes' daemon logs that one search reads."""
PRESENCE_POLL_S = 1.0
"""Interval for checking whether the node of a log request has gone offline or returned."""
LAST_SEEN = "last_seen"
"""Name of the replicated host report, which includes the last log lines of a node's failed services."""


@dataclass
class RemoteLogs:
    """Streams and searches the logs of other nodes. Copies of logs are available only within this mesh."""

    context: NodeContext
    swim: Swim
    resolver: NodeResolver
    forwarder: Forwarder
    copies: LastCopies

    async def search(self, hits: Hits, daemons: Iterable[Row]) -> None:
        """Searches the copies of the logs of dead nodes. `daemons` are the rows of `MissingDaemons`."""
        rows = (decode_row(ListedDaemon, row) for row in daemons)
        dead_daemons = [
            (int(row.node_id, 16), row) for row in rows if row.last_state is not None and row.node_id
        ]
        dead_daemons = dead_daemons[:SEARCHED_MAX]
        copies = await asyncio.gather(
            *(self.copies.find(node, log_part(row.name)) for node, row in dead_daemons)
        )
        for (_, row), copy in zip(dead_daemons, copies, strict=True):
            if copy is None:
                continue
            for line in decode_lines(copy.data):
                hits.add("log", line.at_ms, row.name, line.line, node=row.node)

    def is_remote(self, node: str) -> bool:
        return node != id_text(self.context.id)

    async def stream[LogRequest: LogFilter](
        self,
        link: Link,
        node: str,
        method: StreamMethod[LogRequest, LogMessage],
        request: LogRequest,
        program: str,
    ) -> AsyncIterator[LogMessage]:
        """Forwards a log request to another node, or reads a copy of the program's log if that node is offline.

        Each line from a copy has `kept_by`, the node that stored it.
        """
        unreachable = None
        if not self.is_away(link, node):
            target = await self.forwarder.resolve_target(link, node)
            assert target is not None
            has_sent_lines = False
            try:
                async with contextlib.aclosing(self.forwarder.stream(target, method, request)) as items:
                    first = await self._first_message(link, target, items)
                    if first is None:
                        return
                    has_sent_lines = True
                    yield first
                    async for item in items:
                        yield item
                return
            except Unreachable as error:
                # A copy would repeat the lines already sent, and other meshes' copies aren't available.
                if has_sent_lines or target.record.mesh != self.context.mesh:
                    raise
                unreachable = error

        logger.debug("node %s is offline or unreachable; reading a copy of its log", node)
        current = requester.get()
        if current.ticket is None:  # The nodes that hold the copies would return none.
            raise current.refusal(OPERATE)
        current.require_for_others(OPERATE)
        query = LogQuery.of(request)
        record = self.resolver.last_record(int(node, 16))
        if record is not None:
            require_max_role(record.name, record.max_role, OPERATE)  # copies may be older than the setting
        lines = await self._copied_lines(int(node, 16), program)
        if not lines:
            raise unreachable or self._no_copy_error(node, program)
        selected = select_lines(_as_async_generator(lines), msgspec.structs.replace(query, follow=False))
        async with contextlib.aclosing(messages(selected, query)) as response:
            async for message in response:
                yield message
        if query.follow:
            await self.wait_for_return(link, node)

    async def _first_message(
        self, link: Link, target: Member, items: AsyncIterator[LogMessage]
    ) -> LogMessage | None:
        """Returns the first message of a stream, or None if it is empty. Raises Unreachable if `target` dies meanwhile.

        The connection to a frozen agent stays open for a minute, and a timeout would also abort slow searches and quiet
        logs.
        """
        request = asyncio.ensure_future(anext(items, None))
        try:
            while True:
                await asyncio.wait([request], timeout=PRESENCE_POLL_S)
                if request.done():
                    return request.result()
                if self.is_away(link, id_text(target.id)):
                    raise Unreachable(f"{target.record.name}: stopped responding")
        finally:
            request.cancel()
            await asyncio.wait([request])  # the stream can't be closed while it is being read

    async def wait_for_return(self, link: Link, node_id: str) -> None:
        while self.is_away(link, node_id):
            await tick(PRESENCE_POLL_S)

    def is_away(self, link: Link, node_id: str) -> bool:
        """Returns True for a node of this mesh that is dead or has left."""
        if link.login.kind in FORWARDERS or not self.is_remote(node_id):
            return False
        try:
            node = int(node_id, 16)
        except ValueError:
            return False
        member = self.swim.members.get(node)
        if member is not None:
            return not member.present
        return self.resolver.departure(node) is not None

    def _no_copy_error(self, text: str, program: str) -> Refused:
        node = int(text, 16)
        member = self.swim.members.get(node)
        departure = self.resolver.departure(node)
        if departure is None:
            departure = Refused("gone", f"{text if member is None else member.record.name}: dead")
        return Refused("gone", f"{departure.sentence}; no other node has logs of {program[:64]}")

    async def _copied_lines(self, node: int, program: str) -> list[SentLine]:
        """Returns the replicated log lines of a program on an offline node.

        For systemd services and containers, only the last lines before a failure are replicated.
        """
        kind, _, name = program.rpartition(":")
        if kind in ("", "daemon") and DAEMON_NAME.fullmatch(name):
            copy = await self.copies.find(node, log_part(name))
            if copy is not None:
                return [{**line.data(), "kept_by": copy.kept_by} for line in decode_lines(copy.data)]

        report = await self.copies.find(node, LAST_SEEN)
        if report is None:
            return []
        try:
            service_lines = msgspec.json.decode(report.data, type=_LastSeen).lines
        except msgspec.DecodeError:
            logger.debug("ignoring a host report that can't be decoded")
            return []
        names = {name, unit_name(name)}
        return [
            {
                "at_ms": line.at_ms,
                "line": mask(Source.UNIT_LOG, clean(line.text, escape=True)),
                "kept_by": report.kept_by,
            }
            for line in service_lines
            if line.source in names
        ]


class _ServiceLine(msgspec.Struct):
    """A log line of a systemd service or container in a replicated host report."""

    at_ms: int | None
    source: str
    text: str


class _LastSeen(msgspec.Struct):
    lines: list[_ServiceLine] = []


async def _as_async_generator(lines: list[SentLine]) -> AsyncGenerator[SentLine]:
    for line in lines:
        yield line
