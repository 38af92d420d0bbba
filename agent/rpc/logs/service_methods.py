"""Resolves the names and reads the logs of a host's services, including those that Quarterdeck didn't start."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from functools import partial

from agent.context.node_context import NodeContext
from agent.host.log_query import LogQuery, messages, select_lines
from agent.host.services.containers.container_ends import CONTAINER_EXITS_KEY, ExitTracker
from agent.host.services.expectations import EXPECTATIONS_KEY, Expectations, StoredExpectations
from agent.host.services.host_services import HostServices
from agent.host.services.systemd.journalctl import read_host_journal
from agent.host.services.systemd.run_history import FAILED_RUNS, RunHistory, StoredRuns
from agent.operations.assignments import Assignments
from agent.programs.engine import Engine
from agent.programs.supervisor import failed_commands
from agent.programs.supervisor.supervisor import Supervisor
from agent.protocol.api.logs import (
    JOURNAL,
    LOG_CAUSE,
    SERVICE_LOG,
    SERVICE_NAMED,
    LogCause,
    LogMessage,
    SentLine,
    ServiceLogRequest,
    ServiceNamedRequest,
    ServiceNamedResponse,
)
from agent.protocol.ops.op_args import Service
from agent.rpc.local_node import LocalNode
from agent.rpc.logs.remote_logs import RemoteLogs
from agent.rpc.routing.forward import Forwarder
from agent.text.cause_line import LINES_READ, cause_line
from agent.text.masking import Source, mask
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member
lazy from agent.host.logs.merged_log import read_file
lazy from agent.programs.supervisor.daemon_log import DaemonLog
lazy from agent.programs.supervisor.log_files import read_log

logger = logging.getLogger(__name__)
FORWARD_TIMEOUT_S = 8.0


@dataclass
class ServiceMethods:
    """Serves `service_named`, which resolves a service's name, and `service_log`, which streams its log."""

    context: NodeContext
    forwarder: Forwarder
    remote_logs: RemoteLogs
    host_services: HostServices
    daemons: Supervisor

    async def resolve_name(self, link: Link, request: ServiceNamedRequest) -> ServiceNamedResponse:
        """Returns the canonical name of the service `name` on `node`, for use in an op.

        Raises Refused `unknown` if no service matches, and `ambiguous` if several do.
        """
        name = request["name"]
        target = await self.forwarder.requested_node(link, request.get("node"))
        if target is not None:
            forwarded = ServiceNamedRequest(name=name)
            response, _ = await self.forwarder.call(target, SERVICE_NAMED, forwarded, FORWARD_TIMEOUT_S)
            return response
        return {"name": await self.host_services.canonical_name(Service(name))}

    async def log(self, link: Link, request: ServiceLogRequest) -> AsyncGenerator[LogMessage]:
        """Yields the requested log lines of a unit, container, file or removed daemon, and with `follow` each new line.

        The name `run:ID` selects the last output of a failed command, which only admins may read. Raises Refused
        `unknown` if the node has no such service.
        """
        name = request["name"]
        query = LogQuery.of(request)
        node = request.get("node")
        if node is not None and self.remote_logs.is_remote(node):
            forwarded: ServiceLogRequest = {"name": name, **query.params()}
            async for item in self.remote_logs.stream(link, node, SERVICE_LOG, forwarded, name):
                yield item
            return

        async with contextlib.aclosing(messages(await self._open_log(name, query), query)) as response:
            async for message in response:
                yield message
        if query.follow and name.startswith(failed_commands.LOG_PREFIX):
            # No more lines will arrive, but the stream stays open until the caller closes it.
            await asyncio.Event().wait()

    async def _open_log(self, name: str, query: LogQuery) -> AsyncGenerator[SentLine]:
        """Returns the log lines of the local service `name`, or else of a removed daemon with that name.

        If neither exists and `name` is JOURNAL, returns the lines of the host's whole systemd journal.
        """
        if name.startswith(failed_commands.LOG_PREFIX):
            return select_lines(self._failed_command_lines(name), query)
        if name.startswith("/"):
            return read_file(name, query)
        try:
            service = await self.host_services.find_log(name)
        except Refused as error:
            if error.code not in ("unknown", "no_answer"):
                raise
            # Services take precedence, because a unit of the same name may have replaced the daemon.
            log = self.daemons.former_log(name.removeprefix("daemon:"))
            if log is not None:
                logger.debug("no current service matches (%s); reading a removed daemon's log", error.code)
                return _daemon_lines(log, query)
            if name == JOURNAL:
                return read_host_journal(query)
            raise
        return self.host_services.read_log(service, query)

    async def cause_in_log(self, member: Member, name: str) -> str:
        """Returns the log line that best explains why a container of `member` has failed, or "" if there is none."""
        if member.id == self.context.id:
            return await self._own_cause(name)
        request = ServiceNamedRequest(name=name)
        response, _ = await self.forwarder.call(member, LOG_CAUSE, request, FORWARD_TIMEOUT_S)
        # The other node may hold no secrets, and then can't mask them.
        return mask(Source.CONTAINER_LOG, str(response.get("line") or ""))

    async def _serve_cause(self, link: Link, request: ServiceNamedRequest) -> LogCause:
        return {"line": await self._own_cause(request["name"])}

    async def _own_cause(self, name: str) -> str:
        service = await self.host_services.find_log(name)
        failed = await self.host_services.failed_containers(force=False)
        # Any member may ask, so the logs of working containers and of units stay closed.
        if service.kind != "container" or service.name not in {row.name for row in failed}:
            return ""
        async with contextlib.aclosing(self.host_services.read_log(service, LogQuery(LINES_READ))) as lines:
            return cause_line([(line["at_ms"], line["line"]) async for line in lines])

    async def _failed_command_lines(self, name: str) -> AsyncGenerator[SentLine]:
        context = self.context
        op_id = name.removeprefix(failed_commands.LOG_PREFIX)
        lines = failed_commands.read_saved_output(context.folder.path, op_id)
        if not lines:
            raise Refused(
                "unknown",
                f"{name[:40]}: {context.name} has no output for it; the output of failed commands is kept for a day",
            )
        for line in lines:
            yield {"at_ms": None, "line": mask(Source.FAILED_COMMAND, line)}

    def methods(self) -> dict[str, Handler]:
        return {
            **SERVICE_NAMED.serve(self.resolve_name),
            **SERVICE_LOG.serve(self.log),
            **LOG_CAUSE.serve(self._serve_cause),
        }


async def _daemon_lines(log: DaemonLog, query: LogQuery) -> AsyncGenerator[SentLine]:
    async with contextlib.aclosing(read_log(log, query)) as lines:
        async for line in lines:
            yield line.data()


def make_host_services(
    context: NodeContext, engine: Engine, assignments: Assignments, name_of: Callable[[int], str]
) -> HostServices:
    """Creates the `HostServices` of this node's host, which persists its state in the node's journal."""
    journal = context.journal
    return HostServices(
        {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh},
        daemons=LocalNode(context, engine, assignments, name_of).daemons,
        adopted=lambda: engine.adoption.daemon_names(),
        stopped_by=lambda name: assignments.stopped_daemons().get(name, {}).get(context.id),
        crashes=lambda name: engine.loop.daemon_crashes(name),
        ignored=("*",) if context.settings.workstation else context.settings.ignore_services,
        ends=ExitTracker(
            journal.get(CONTAINER_EXITS_KEY, [], list[str]), partial(journal.set, CONTAINER_EXITS_KEY)
        ),
        runs=RunHistory(journal.get(FAILED_RUNS, None, StoredRuns), partial(journal.set, FAILED_RUNS)),
        expectations=Expectations(
            journal.get(EXPECTATIONS_KEY, {}, StoredExpectations), partial(journal.set, EXPECTATIONS_KEY)
        ),
    )
