"""Methods about one service on a host, also one that Quarterdeck did not start: its name and its log."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from functools import partial

from agent.context.node_context import NodeContext
from agent.core.api.logs import (
    JOURNAL,
    SERVICE_LOG,
    SERVICE_NAMED,
    LogMessage,
    SentLine,
    ServiceLogRequest,
    ServiceNamedRequest,
    ServiceNamedResponse,
)
from agent.core.formatting import finite_number
from agent.core.ops.message import Service
from agent.host.log_query import LogQuery, messages, select_lines
from agent.host.services.containers.container_ends import CONTAINER_EXITS_KEY, ExitTracker
from agent.host.services.expectations import EXPECTATIONS_KEY, Expectations, StoredExpectations
from agent.host.services.host_services import HostServices
from agent.host.services.systemd.journalctl import read_host_journal
from agent.host.services.systemd.run_history import FAILED_RUNS, RunHistory, StoredRuns
from agent.mesh.federation.fanout import checked_rows
from agent.process.masking import Source, mask
from agent.process.system.cause_line import LINES_READ, cause_line
from agent.programs.assignments import Assignments
from agent.programs.engine import Engine
from agent.programs.supervisor import failed_commands
from agent.programs.supervisor.supervisor import Supervisor
from agent.rpc.forward import Forwarder
from agent.rpc.local_node import LocalNode
from agent.rpc.remote_logs import RemoteLogs
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member

FORWARD_TIMEOUT_S = 8.0


class ServiceMethods:
    """Methods `service_named` and `service_log`."""

    def __init__(
        self,
        context: NodeContext,
        forwarder: Forwarder,
        remote_logs: RemoteLogs,
        host_services: HostServices,
        daemons: Supervisor,
    ) -> None:
        self._daemons = daemons
        self._context = context
        self._forwarder = forwarder
        self._remote_logs = remote_logs
        self._host_services = host_services

    async def named(self, link: Link, request: ServiceNamedRequest) -> ServiceNamedResponse:
        """Returns the full name of the service `name` on `node`, as an op needs it. Raises Refused
        `unknown` or `ambiguous`."""
        name = request["name"]
        if (target := await self._forwarder.requested_node(link, request.get("node"))) is not None:
            forwarded = ServiceNamedRequest(name=name)
            response, _ = await self._forwarder.call(target, SERVICE_NAMED, forwarded, FORWARD_TIMEOUT_S)
            return response
        return {"name": await self._host_services.canonical_name(Service(name))}

    async def log(self, link: Link, request: ServiceLogRequest) -> AsyncGenerator[LogMessage, None]:
        """Yields the lines of a unit or container that a `LogQuery` selects, and with `follow` each new one. Raises Refused
        `unknown` if that node has no such service. `run:ID` is the end of what a failed command printed, for admins. Also
        finds the log of a daemon that has left the spec."""
        from agent.programs.supervisor.log_files import read_log  # late: an idle agent reads no logs

        name = request["name"]
        query = LogQuery.of(request)
        node = request.get("node")
        if node is not None and self._remote_logs.is_remote(node):
            forwarded: ServiceLogRequest = {"name": name, **query.params()}
            async for item in self._remote_logs.stream(link, node, SERVICE_LOG, forwarded, name):
                yield item
            return
        if name.startswith(failed_commands.LOG_PREFIX):
            async for message in messages(select_lines(self._command_lines(name), query), query):
                yield message
            if query.follow:
                await (
                    asyncio.Event().wait()
                )  # no line follows, and the caller decides how long to look at these
            return
        try:
            found = await self._host_services.find_log(name)
        except Refused as error:
            if error.code not in ("unknown", "no_answer"):
                raise
            # Last, because a unit of the same name may have taken the place of the daemon.
            log = self._daemons.former_log(name.removeprefix("daemon:"))
            if log is None and name == JOURNAL:
                async with contextlib.aclosing(read_host_journal(query)) as lines:
                    async for message in messages(lines, query):
                        yield message
                return
            if log is None:
                raise
            async with contextlib.aclosing(read_log(log, query)) as kept:
                async for message in messages((line.data() async for line in kept), query):
                    yield message
            return
        async with contextlib.aclosing(self._host_services.read_log(found, query)) as lines:
            async for message in messages(lines, query):
                yield message

    async def cause_in_log(self, member: Member, name: str) -> str:
        """Returns the `cause_line` of a unit or container on a node of this mesh; empty if its log has no line."""
        query = LogQuery(LINES_READ)
        last: list[SentLine | LogMessage] = []
        if member.id == self._context.id:
            service = await self._host_services.find_log(name)
            async with contextlib.aclosing(self._host_services.read_log(service, query)) as lines:
                last = [line async for line in lines]
        else:
            request: ServiceLogRequest = {"name": name, **query.params()}
            async with contextlib.aclosing(self._forwarder.stream(member, SERVICE_LOG, request)) as received:
                async for message in received:
                    last += checked_rows(message.get("lines")) or [message]
        # The other node may hold no secrets, or run a version that doesn't mask its logs.
        return cause_line(
            (finite_number(line.get("at_ms")), mask(Source.CONTAINER_LOG, str(line.get("line") or "")))
            for line in last
        )

    async def _command_lines(self, name: str) -> AsyncGenerator[SentLine, None]:
        me = self._context
        lines = failed_commands.read_saved_output(
            me.place.path, name.removeprefix(failed_commands.LOG_PREFIX)
        )
        if not lines:
            raise Refused(
                "unknown",
                f"{name[:40]}: {me.name} has no output for it; the output of failed commands is kept for a day",
            )
        for line in lines:
            yield {"at_ms": None, "line": mask(Source.FAILED_COMMAND, line)}

    def methods(self) -> dict[str, Handler]:
        return {
            **SERVICE_NAMED.serve(self.named),
            **SERVICE_LOG.serve(self.log),
        }


def make_host_services(
    me: NodeContext, engine: Engine, wanted: Assignments, name_of: Callable[[int], str]
) -> HostServices:
    """Returns the services of this node's host."""
    return HostServices(
        {"node": me.name, "node_id": id_text(me.id), "mesh": me.mesh},
        daemons=LocalNode(me, engine, wanted, name_of).daemons,
        adopted=lambda: engine.adopting.daemon_names(),
        stopped_by=lambda name: wanted.stopped_daemons().get(name, {}).get(me.id),
        ignored=("*",) if me.settings.workstation else me.settings.ignore_services,
        ends=ExitTracker(
            me.journal.get(CONTAINER_EXITS_KEY, [], list[str]), partial(me.journal.set, CONTAINER_EXITS_KEY)
        ),
        runs=RunHistory(me.journal.get(FAILED_RUNS, None, StoredRuns), partial(me.journal.set, FAILED_RUNS)),
        expectations=Expectations(
            me.journal.get(EXPECTATIONS_KEY, {}, StoredExpectations),
            partial(me.journal.set, EXPECTATIONS_KEY),
        ),
    )
