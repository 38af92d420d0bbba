"""Searches one node's local data: events, failures, the audit log, daemon logs, and the host's services and their logs."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from agent.chain.admin.audit_rows import AuditEntry
from agent.context.node_context import NodeContext
from agent.host.log_query import YIELD_EVERY, LogQuery
from agent.host.services.host_services import HostServices
from agent.host.services.service import FoundService
from agent.host.services.systemd.journal_search import search_journal
from agent.host.services.systemd.journalctl import JournalLine, journal_permission_message, may_read_journal
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.protocol import redaction
from agent.protocol.api.audit import AuditRecord
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.failures import FAILURES, ListedFailure
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Query, Report
from agent.protocol.lists.services import ListedService
from agent.protocol.rights import OBSERVE
from agent.rpc.admin.audit_methods import REFUSALS_MAX
from agent.rpc.event_collector import OWN_KINDS
from agent.rpc.local_node import LocalNode
from agent.rpc.logs.search_hits import HITS_MAX, Hits
from agent.system.runtime.event_log import wall_ms
from agent.text.masking import mask_spec_urls
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
lazy from agent.host.logs.file_search import search_files
lazy from agent.programs.supervisor.log_files import read_log
lazy from agent.views.events.event_rows import EventRow

logger = logging.getLogger(__name__)

LOGS_TIMEOUT_S = 8.0
"""Time limit for searching all daemon logs, and separately for searching all service logs."""
TOO_LONG = "its logs are too long to search completely; --since searches the newest"


@dataclass
class HostSearch:
    """Searches the local node's data. Concurrent searches take turns reading the logs."""

    context: NodeContext
    engine: Engine
    chains: NodeChains
    local_node: LocalNode
    host_services: HostServices
    failures: Callable[[Query], Awaitable[Report[Row]]]

    def __post_init__(self) -> None:
        self._locks = {"logs": asyncio.Lock(), "host": asyncio.Lock()}

    def hits(self, query: LogQuery) -> Hits:
        """Returns an empty `Hits` collector that attributes its hits to this node."""
        return Hits(query, self.context.name, self.context.mesh)

    async def records(self, query: LogQuery, *, audit: bool, redacted: bool, mesh_wide: bool = False) -> Hits:
        """Searches events, failures, daemon states and, with `audit`, signed commands.

        `mesh_wide` adds the mesh's specs and the records about other nodes. `redacted` excludes command lines.
        """
        hits = Hits(query, self.context.name, self.context.mesh, redacted=redacted)
        await self._search_events(hits, mesh_wide)
        now_ms = wall_ms()
        for daemon in self.local_node.typed_daemons():
            text = ": ".join(filter(None, (daemon.state, daemon.reason or daemon.held_back or daemon.status)))
            hits.add("daemon", now_ms - (daemon.age_ms or 0), daemon.name, text, daemon.status)

        failures = await self.failures(Query(all=mesh_wide))
        rows = [*failures.rows, *failures.more.get("dead", ())]
        if redacted:
            rows = FAILURES.for_role(rows, OBSERVE)
        for row in rows:
            failure = decode_row(ListedFailure, row)
            text = ": ".join(filter(None, ((failure.action or "").replace("_", " "), failure.reason)))
            hits.add("failure", failure.at_ms, failure.target, text, failure.node, node=failure.node)

        if audit:
            await self._search_audit(hits, mesh_wide)
        if mesh_wide:
            await self._search_specs(hits)
        return hits

    async def _search_events(self, hits: Hits, mesh_wide: bool) -> None:
        own_id = id_text(self.context.id)
        for count, event in enumerate(self.context.events.recent(), 1):
            if count % YIELD_EVERY == 0:
                await asyncio.sleep(0)
            if mesh_wide or (event["id"] == own_id and event["kind"].startswith(OWN_KINDS)):
                row = EventRow(redaction.redact_event(event) if hits.redacted else event, count)
                fields = row.fields
                subject = fields.daemon or fields.target or fields.node
                keywords = (fields.node, fields.kind, fields.op_id)
                hits.add(
                    "event",
                    event["at_ms"],
                    subject,
                    row.sentence,
                    *keywords,
                    node=fields.node,
                    mesh=fields.mesh,
                )

    async def _search_audit(self, hits: Hits, mesh_wide: bool) -> None:
        """Searches the whole audit log if `mesh_wide` is set, and otherwise only the entries that are local to this node."""
        audit = self.chains.audit
        with_names = self.chains.with_names
        if not mesh_wide:
            for row in await audit.local_rows(REFUSALS_MAX, with_names):
                _add_command(hits, row)
            return
        since_ms = hits.query.since_ms or 0
        entries: list[AuditEntry | AuditRecord] = [
            entry for entry in await audit.entries() if entry.at_ms >= since_ms
        ]
        offset: int | None = 0
        while offset is not None:
            page = await audit.page(entries, offset, with_names)
            offset = page["next"]
            for row in page["rows"]:
                _add_command(hits, row)

    async def _search_specs(self, hits: Hits) -> None:
        """Searches the text of each applied spec. A spec yields at most one hit, which shows its first matching line."""
        admin = self.chains.admin
        for spec in admin.state().specs:
            await asyncio.sleep(0)
            text = (admin.spec_bytes(spec) or b"").decode("utf-8", "replace")
            if hits.redacted:
                text = mask_spec_urls(text)
            lines = [line.strip() for line in text.splitlines() if hits.query.matches(None, line)]
            summary = f"applied by {spec.by}"
            if lines:
                summary += f": {lines[0]}"
            hits.add("spec", spec.at_ms, spec.op_id, summary, node=None)

    async def logs(self, query: LogQuery) -> Hits:
        """Searches the logs of this node's daemons, including the output of earlier runs."""
        hits = self.hits(query)
        with _note_timeout(hits):
            async with asyncio.timeout(LOGS_TIMEOUT_S), self._locks["logs"]:
                for name in [daemon.name for daemon in self.local_node.typed_daemons()]:
                    log = self.engine.daemons.log(name)
                    if log is None:
                        continue
                    log_query = msgspec.structs.replace(query, limit=HITS_MAX + 1, follow=False)
                    at_ms: int | None = None
                    async with contextlib.aclosing(read_log(log, log_query)) as lines:
                        async for line in lines:
                            at_ms = line.at_ms or at_ms  # a line without a time belongs to the one before
                            hits.add("log", at_ms, name, line.line)
        return hits

    async def host(self, query: LogQuery, *, logs: bool) -> Hits:
        """Searches the names and states of this host's systemd services and containers, and with `logs` their logs."""
        hits = self.hits(query)
        with _note_timeout(hits):
            async with asyncio.timeout(LOGS_TIMEOUT_S), self._locks["host"]:
                now_ms = wall_ms()
                containers = []
                units = {}
                for row in (await self.host_services.services(True, usage=False)).rows:
                    service = decode_row(ListedService, row)
                    if service.kind == "daemon":
                        continue
                    text = ": ".join(filter(None, (service.state, service.reason)))
                    at_ms = now_ms - (service.since_ms or 0)
                    hits.add("service", at_ms, service.name, text, *(service.aliases or ()))
                    if service.kind == "container":
                        containers.append(service.name)
                    elif service.kind == "unit":
                        units[service.name] = service.aliases or ()
                if logs:
                    await self._search_journal(hits)
                    for name in containers:
                        await self._search_container(hits, name)
                    await _search_files(hits, units)
        return hits

    async def _search_journal(self, hits: Hits) -> None:
        if not await may_read_journal(own=False):
            logger.debug("not searching the systemd journal: no permission")
            hits.notes.append(f"the logs of its services are not searched: {journal_permission_message()}")
            return
        newest_first: list[tuple[str, JournalLine]] = []
        try:
            async with contextlib.aclosing(search_journal(hits.query.text, hits.query.since_ms)) as lines:
                async for unit, line in lines:
                    if hits.query.matches(line.at_ms, line.line):
                        newest_first.append((unit, line))
                    if len(newest_first) > HITS_MAX:
                        break
        finally:  # keeps the hits so far if the search times out
            for unit, line in reversed(newest_first):
                hits.add("log", line.at_ms, unit, line.line)

    async def _search_container(self, hits: Hits, name: str) -> None:
        query = LogQuery(limit=None, since_ms=hits.query.since_ms)
        lines = self.host_services.read_log(FoundService("container", name), query)
        with log_and_ignore(logger, "searching a container's log", Refused, Unreachable):
            count = 0
            async with contextlib.aclosing(lines):
                async for line in lines:
                    count += 1
                    if count % YIELD_EVERY == 0:
                        await asyncio.sleep(0)
                    hits.add("log", line["at_ms"], f"container:{name}", line["line"])


@contextlib.contextmanager
def _note_timeout(hits: Hits) -> Iterator[None]:
    """Turns a timeout in the block into a note on the results, and keeps the hits collected so far."""
    try:
        yield
    except TimeoutError:
        logger.debug("the log search timed out after %d hits", len(hits.rows))
        hits.notes.append(TOO_LONG)


async def _search_files(hits: Hits, units: Mapping[str, Sequence[str]]) -> None:
    """Searches the files under /var/log. `units` has the aliases of each unit."""
    # rsyslog copies the journal to files.
    in_journal = {hit["text"] for hit in hits.rows if hit["where"] == "log"}
    async with contextlib.aclosing(search_files(hits.query, HITS_MAX + 1, units, hits.notes)) as found:
        async for subject, entry in found:
            if entry.text.partition(": ")[2].strip() not in in_journal:
                hits.add("log", entry.order_ms, subject, entry.text)


def _add_command(hits: Hits, row: AuditRecord) -> None:
    """Adds an audit row to `hits` if it matches. It is listed under the command's target, or else the receiving node."""
    row = redaction.redact_audit_row(row) if hits.redacted else row
    outcome = ": ".join(filter(None, (row["result"], row["subject"], row["reason"])))
    node = row["target"] or row["node"]
    text = f"{row['operator']}: {outcome}" if row["operator"] else outcome
    verb = str(row["op"] or "").replace("_", " ")
    hits.add("audit", row["at_ms"], verb, text, node, row["op_id"], node=node)
