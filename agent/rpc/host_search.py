"""Searches what one node has itself: its records, the logs of its daemons, and the services of its host with their
logs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator

import msgspec

from agent.chain.admin.audit_rows import AuditEntry
from agent.context.node_context import NodeContext
from agent.core import redaction
from agent.core.api.audit import AuditRecord
from agent.core.lists.decode_row import decode_row
from agent.core.lists.failures import FAILURES, ListedFailure
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Query, Report
from agent.core.lists.services import ListedService
from agent.core.rights import OBSERVE
from agent.host.log_query import YIELD_EVERY, LogQuery
from agent.host.services.host_services import HostServices
from agent.host.services.service import FoundService
from agent.host.services.systemd.journal_search import search_journal
from agent.host.services.systemd.journalctl import JournalLine, journal_permission_message, may_read_journal
from agent.process.event_log import wall_ms
from agent.programs.engine import Engine
from agent.programs.node_chains import NodeChains
from agent.rpc.audit_methods import REFUSALS_MAX
from agent.rpc.event_collector import OWN_KINDS
from agent.rpc.local_node import LocalNode
from agent.rpc.search_hits import HITS_MAX, Hits
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text

LOGS_TIMEOUT_S = 8.0
"""Time for all logs of one kind on a host."""
TOO_LONG = "its logs are too long to search completely; --since searches the newest"


class HostSearch:
    """Searches the data of one node. Logs are read one search at a time."""

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        chains: NodeChains,
        *,
        local_node: LocalNode,
        host_services: HostServices,
        failures: Callable[[Query], Awaitable[Report[Row]]],
    ) -> None:
        self._context = context
        self._engine = engine
        self._chains = chains
        self._local_node = local_node
        self._host_services = host_services
        self._failures = failures
        self._turns = {"logs": asyncio.Lock(), "host": asyncio.Lock()}

    def hits(self, query: LogQuery) -> Hits:
        """Returns an empty collection of hits of this node."""
        return Hits(query, self._context.name, self._context.mesh)

    async def records(self, query: LogQuery, *, audit: bool, redacted: bool, every: bool = False) -> Hits:
        """Searches events, failures, daemons, and with `audit` the signed commands. With `every` also what this node knows
        of others, and the specs of its mesh."""
        found = Hits(query, self._context.name, self._context.mesh, redacted=redacted)
        await self._search_events(found, every)
        now_ms = wall_ms()
        for daemon in self._local_node.typed_daemons():
            text = ": ".join(filter(None, (daemon.state, daemon.reason or daemon.held_back or daemon.status)))
            found.add("daemon", now_ms - (daemon.age_ms or 0), daemon.name, text, daemon.status)
        failures = await self._failures(Query(all=every))
        rows = [*failures.rows, *failures.more.get("dead", ())]
        for row in FAILURES.for_role(rows, OBSERVE) if redacted else rows:
            failure = decode_row(ListedFailure, row)
            text = ": ".join(filter(None, ((failure.action or "").replace("_", " "), failure.reason)))
            found.add("failure", failure.at_ms, failure.target, text, failure.node, node=failure.node)
        if audit:
            await self._search_audit(found, every)
        if every:
            await self._search_specs(found)
        return found

    async def _search_events(self, found: Hits, every: bool) -> None:
        from agent.views.events import EventRow  # late: only a search needs words for events here

        me = id_text(self._context.id)
        for count, event in enumerate(self._context.events.recent(), 1):
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)
            if every or (event["id"] == me and event["kind"].startswith(OWN_KINDS)):
                row = EventRow(redaction.redact_event(event) if found.redacted else event, count)
                subject = row.text("daemon") or row.text("target") or row.node
                more = (row.node, row.kind, row.text("op_id"))
                found.add("event", event["at_ms"], subject, row.sentence, *more, node=row.node, mesh=row.mesh)

    async def _search_audit(self, found: Hits, every: bool) -> None:
        """Searches the commands on record, or without `every` those that only this node has."""
        audit, names = self._chains.audit, self._chains.with_names
        if not every:
            for row in await audit.local_rows(REFUSALS_MAX, names):
                _add_command(found, row)
            return
        since_ms = found.query.since_ms or 0
        entries: list[AuditEntry | AuditRecord] = [
            entry for entry in await audit.entries() if entry.at_ms >= since_ms
        ]
        offset: int | None = 0
        while offset is not None:
            page = await audit.page(entries, offset, names)
            offset = page["next"]
            for row in page["rows"]:
                _add_command(found, row)

    async def _search_specs(self, found: Hits) -> None:
        """Searches the texts of the specs that were applied. A spec is one hit, with its first line that matches."""
        admin = self._chains.admin
        for spec in admin.state().specs:
            await asyncio.sleep(0)
            text = (admin.spec_bytes(spec) or b"").decode("utf-8", "replace")
            lines = [line.strip() for line in text.splitlines() if found.query.matches(None, line)]
            summary = f"applied by {spec.by}{f': {lines[0]}' if lines else ''}"
            found.add("spec", spec.at_ms, spec.op_id, summary, node=None)

    async def logs(self, query: LogQuery) -> Hits:
        """Searches the logs of this node's daemons, those of earlier runs, too."""
        from agent.programs.supervisor.log_files import read_log  # late: an idle agent reads no logs

        found = self.hits(query)
        with self._limited(found):
            async with asyncio.timeout(LOGS_TIMEOUT_S), self._turns["logs"]:
                for name in [daemon.name for daemon in self._local_node.typed_daemons()]:
                    if (log := self._engine.daemons.log(name)) is None:
                        continue
                    last = msgspec.structs.replace(query, limit=HITS_MAX + 1, follow=False)
                    at_ms: int | None = None
                    async with contextlib.aclosing(read_log(log, last)) as lines:
                        async for line in lines:
                            at_ms = line.at_ms or at_ms  # a line without a time belongs to the one before
                            found.add("log", at_ms, name, line.line)
        return found

    async def host(self, query: LogQuery, *, logs: bool) -> Hits:
        """Searches the systemd services and containers of this host, and with `logs` what they wrote."""
        found = self.hits(query)
        with self._limited(found):
            async with asyncio.timeout(LOGS_TIMEOUT_S), self._turns["host"]:
                now_ms = wall_ms()
                containers = []
                for row in (await self._host_services.services(True)).rows:
                    service = decode_row(ListedService, row)
                    if service.kind == "daemon":
                        continue
                    text = ": ".join(filter(None, (service.state, service.reason)))
                    at_ms = now_ms - (service.since_ms or 0)
                    found.add("service", at_ms, service.name, text, *(service.aliases or ()))
                    if service.kind == "container":
                        containers.append(service.name)
                if logs:
                    await self._search_journal(found)
                    for name in containers:
                        await self._search_container(found, name)
        return found

    async def _search_journal(self, found: Hits) -> None:
        if not await may_read_journal(own=False):
            found.notes.append(f"the logs of its services are not searched: {journal_permission_message()}")
            return
        newest_first: list[tuple[str, JournalLine]] = []
        try:
            async with contextlib.aclosing(search_journal(found.query.text, found.query.since_ms)) as lines:
                async for unit, line in lines:
                    if found.query.matches(line.at_ms, line.line):
                        newest_first.append((unit, line))
                    if len(newest_first) > HITS_MAX:
                        break
        finally:  # also when the time is over
            for unit, line in reversed(newest_first):
                found.add("log", line.at_ms, unit, line.line)

    async def _search_container(self, found: Hits, name: str) -> None:
        query = LogQuery(limit=None, since_ms=found.query.since_ms)
        lines = self._host_services.read_log(FoundService("container", name), query)
        with contextlib.suppress(Refused, Unreachable):  # a container without a log
            count = 0
            async for line in lines:
                count += 1
                if count % YIELD_EVERY == 0:
                    await asyncio.sleep(0)
                found.add("log", line["at_ms"], f"container:{name}", line["line"])

    @contextlib.contextmanager
    def _limited(self, found: Hits) -> Iterator[None]:
        """Notes that time ran out. The hits until then count."""
        try:
            yield
        except TimeoutError:
            found.notes.append(TOO_LONG)


def _add_command(found: Hits, row: AuditRecord) -> None:
    """Adds a signed command. It is about its target, or else about the node that took it."""
    row = redaction.redact_audit_row(row) if found.redacted else row
    done = ": ".join(filter(None, (row["result"], row["subject"], row["reason"])))
    node = row["target"] or row["node"]
    text = f"{row['operator']}: {done}" if row["operator"] else done
    found.add(
        "audit", row["at_ms"], str(row["op"] or "").replace("_", " "), text, node, row["op_id"], node=node
    )
