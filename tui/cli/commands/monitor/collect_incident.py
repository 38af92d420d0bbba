"""Collects the events, logs, metrics and state of all nodes over a period, for an incident file."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable

import msgspec

from agent.host.log_query import LogQuery
from agent.protocol.api.masking import MASK_SECRETS
from agent.protocol.api.specs import SPEC, SpecRequest
from agent.protocol.lists import LISTS
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.daemons import DAEMONS, AnyService
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.processes import PROCESSES
from agent.spec.parser import read_spec
from agent.text.log_levels import level_of
from agent.text.masking import Source, mask
from agent.text.passwords import document_masker
from agent.views.status.overview import NAMES_MAX, name_list
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.rpc import Empty
from discovery.time_units import HOUR_MS
from tui.cli.follow import fleet_events
from tui.client.meshes.mesh_requests import request_from_meshes
from tui.model.fleet.incident import Incident, ServiceLog, reported_logs
from tui.model.secrets import secrets_of
from tui.ops.spec_history import read_history
lazy from agent.protocol.api.audit import AuditRecord
lazy from agent.protocol.api.lists import ListResponse
lazy from agent.protocol.api.logs import SentLine
lazy from agent.protocol.api.node_page import NodePage
lazy from agent.protocol.api.past import PastRow
lazy from agent.protocol.api.watch import WatchFrame
lazy from tui.client.client import Client
lazy from tui.client.meshes.multi_mesh import MultiMeshClient

logger = logging.getLogger(__name__)


WINDOW_MS = 2 * HOUR_MS
"""Longest period that one request for host metrics may cover."""
LINES_PER_SERVICE = 2_000
LINES_MAX = 50_000
LINE_MAX_CHARS = 1_000
PAGES_MAX = 200
MAX_CONCURRENT_REQUESTS = 8
LOG_TIMEOUT_S = 30.0
SPECS_READ = 10
"""Number of recent specs whose secrets are redacted, because logs may still contain the secrets of an earlier spec."""


class IncidentCollector:
    """Builds an `Incident` by querying all nodes. Data that can't be read is listed in `Incident.missing`."""

    def __init__(self, client: MultiMeshClient, mesh: str | None, from_ms: int) -> None:
        self._client = client
        self._mesh = mesh
        self._from_ms = from_ms
        self._missing: dict[str, None] = {}
        """Messages about missing data, as an ordered set."""
        self._gaps: dict[str, ListResponse] = {}
        self._agents: dict[str, Client] = {}
        """A client of each mesh that accepts the operator."""
        self._request_slots = asyncio.Semaphore(MAX_CONCURRENT_REQUESTS)

    async def collect(self) -> Incident:
        """Returns the incident with secrets redacted. Raises Refused (`role`) if the key may not list processes."""
        client = self._client
        self._agents = (await request_from_meshes(await client.mesh_names(), client.in_mesh)).results
        client.connections.is_frozen = True  # a later connection would not mask secrets
        await self._mask_stored_secrets()

        frame, list_rows = await asyncio.gather(
            self._first_frame(), asyncio.gather(*map(self._read_list, LISTS.values()))
        )
        secrets = await asyncio.gather(*map(self._read_spec_secrets, self._agents.values()))
        redact = document_masker(set().union(*secrets))
        rows = frame["rows"]
        now_ms = int(frame["at_ms"])
        lists = dict(zip(LISTS, list_rows, strict=True))
        changes = lists.pop(CHANGES.name)
        events, commands, loads, pages, logs = await asyncio.gather(
            self._or_missing("events", fleet_events(client)),
            self._read_audit(),
            self._read_metrics(now_ms),
            self._read_pages(map(ListedNode.decode, rows)),
            self._read_logs([*lists["daemons"], *lists["services"]], redact),
        )

        incident = Incident(
            from_ms=self._from_ms,
            to_ms=now_ms,
            frame=frame,
            events=[
                event for event in events or () if self._is_in_scope(event.get("at_ms"), event.get("mesh"))
            ],
            changes=[row.data for row in CHANGES.decode(changes) if self._is_in_scope(row.at_ms, row.mesh)],
            commands=[
                record for record in commands if self._is_in_scope(record.get("at_ms"), record.get("mesh"))
            ],
            logs=[*logs, *reported_logs(pages, {(log.node_id, log.name) for log in logs})],
            loads=loads,
            pages=pages,
            answers=lists,
            gaps=self._gaps,
            missing=list(self._missing),
        )
        return msgspec.convert(redact(msgspec.to_builtins(incident)), Incident)

    async def _mask_stored_secrets(self) -> None:
        """Asks each mesh's agent to mask the values of `qd secrets` in its responses. Adds a warning on failure."""
        for client in self._agents.values():
            try:
                is_masked = not (await client.ask(MASK_SECRETS, Empty())).get("lacking")
            except Refused as error:  # The key may have only the role `observe` in this mesh.
                logger.debug("%s refused to mask secrets: %s", client.name, error.code)
                is_masked = False
            if not is_masked:
                warning = f"{client.name} can't mask the values of `qd secrets`, so the file may contain some"
                self._missing[f"{warning}; save it --via a host that has them"] = None

    async def _read_audit(self) -> list[AuditRecord]:
        commands: list[AuditRecord] = []
        for mesh, client in self._agents.items():
            audit = await self._or_missing("signed commands", client.audit(None))
            if audit is not None:
                commands += [{"mesh": mesh, **row} for row in audit["rows"]]
        return sorted(commands, key=lambda row: row.get("at_ms") or 0)

    def _is_in_scope(self, at_ms: int | None, mesh: str | None) -> bool:
        """Returns True if a record's time and mesh are within the period and mesh selected for the incident file."""
        is_in_span = isinstance(at_ms, int) and at_ms >= self._from_ms
        return is_in_span and (self._mesh is None or mesh in (None, self._mesh))

    async def _or_missing[T](self, subject: str, request: Awaitable[T]) -> T | None:
        """Returns the response. If the request fails, records `subject` as missing and returns None."""
        try:
            return await request
        except (QuarterdeckError, TimeoutError) as error:
            self._missing[f"missing: {subject}: {str(error) or 'timed out'}"] = None
            return None

    async def _first_frame(self) -> WatchFrame:
        """Returns a snapshot of the current nodes and meshes, in the format of the `watch` RPC's updates."""
        return {**await self._client.snapshot(self._mesh), "events": []}

    async def _read_list(self, spec: ListSpec) -> list[Row]:
        query = Query(mesh=self._mesh, all=spec is DAEMONS, since_ms=max(0, self._from_ms))
        request = self._client.fetch(spec, query)
        if spec is PROCESSES:
            # `processes` is refused to a key without the role that an incident needs, which ends the command.
            listing = await request
        else:
            listing = await self._or_missing(spec.name, request) or Listing()
        self._gaps[spec.name] = next(Listing(missing=listing.missing, notes=listing.notes).parts(0))
        lines = [f"{name} did not respond" for name in sorted(listing.missing.silent)]
        listing.missing.silent.clear()
        self._missing |= dict.fromkeys(f"missing: {line}" for line in (*lines, *listing.lines()))
        return listing.wire_form().rows

    async def _read_metrics(self, now_ms: int) -> list[PastRow]:
        """Returns one row for each node with its recorded metric samples, oldest first."""
        by_node: dict[str | None, PastRow] = {}
        for start_ms in range(self._from_ms, now_ms, WINDOW_MS):
            request = self._client.past(start_ms, min(start_ms + WINDOW_MS, now_ms), now_ms, self._mesh)
            response = await self._or_missing("loads", request)
            if response is None:
                continue
            for row in response["rows"]:
                merged = by_node.setdefault(row.get("node_id"), {**row, "samples": []})
                merged["samples"] = [*merged["samples"], *(row.get("samples") or ())]
        return list(by_node.values())

    async def _read_pages(self, rows: Iterable[ListedNode]) -> dict[str, NodePage]:
        """Returns the detail pages of up to PAGES_MAX hosts, by node id. Unhealthy hosts have priority."""
        hosts = sorted(
            (row for row in rows if row.kind != "console"),
            key=lambda row: (row.state == "alive", row.name),
        )
        pages = await asyncio.gather(*map(self._read_page, hosts[:PAGES_MAX]))
        by_id = {row.id: page for row, page in zip(hosts, pages, strict=False) if page is not None}
        omitted = [row.name for row in hosts if row.id not in by_id]
        if omitted:
            self._missing[f"missing: the details of {name_list(omitted, NAMES_MAX)}"] = None
        return by_id

    async def _read_page(self, row: ListedNode) -> NodePage | None:
        async with self._request_slots:
            with log_and_ignore(logger, "reading a node's page", QuarterdeckError):
                if row.away:
                    return await self._client.last(row.name, row.mesh, whole_report=True)
                return await self._client.node(row.id, whole_report=row.state == "dead")
        return None

    async def _read_logs(self, rows: Iterable[Row], redact: Callable[[str], str]) -> list[ServiceLog]:
        """Returns the last log lines of each service in `rows`. `redact` removes secrets from a line."""
        services = self._log_sources(rows)
        limit = min(LINES_PER_SERVICE, max(1, LINES_MAX // max(1, len(services))))
        labels_by_problem: dict[str, list[str]] = {}

        async def read(node_id: str, name: str, service: AnyService) -> ServiceLog:
            lines, problem = await self._read_log(node_id, name, limit, redact)
            if problem:
                labels_by_problem.setdefault(problem, []).append(f"{service.node}/{name}")
            return ServiceLog(node_id, str(service.node), str(service.mesh), name, lines)

        logs = await asyncio.gather(
            *(read(node_id, name, service) for (node_id, name), service in services.items())
        )
        for problem, labels in labels_by_problem.items():
            self._missing[f"missing: the log of {name_list(sorted(labels), NAMES_MAX)}: {problem}"] = None
        return [log for log in logs if log.lines]

    def _log_sources(self, rows: Iterable[Row]) -> dict[tuple[str, str], AnyService]:
        """Returns the services whose logs to collect, by (node id, log name).

        A mesh that the operator isn't logged in to is recorded as missing, because its secrets couldn't be redacted.
        """
        services: dict[tuple[str, str], AnyService] = {}
        for row in rows:
            service = AnyService.decode(row)
            name = service.name if service.kind == "daemon" else f"{service.kind}:{service.name}"
            mesh = service.mesh
            if mesh not in self._agents:
                # Without a login to the mesh, its spec can't be read, so its secrets can't be redacted.
                self._missing[f"missing: the logs of mesh {mesh}; save them through one of its nodes"] = None
            elif service.node_id is not None and service.kind != "guest":
                services.setdefault((service.node_id, name), service)
        return services

    async def _read_log(
        self, node_id: str, name: str, limit: int, redact: Callable[[str], str]
    ) -> tuple[list[SentLine], str]:
        """Returns (lines, problem): the period's last `limit` lines, and why the log is incomplete, or "" if it isn't."""
        lines: list[SentLine] = []
        problem = ""
        # Request a number of lines, because a search by time reads the whole log. The extra line reveals truncation.
        params = LogQuery(limit + 1).params()
        try:
            async with (
                self._request_slots,
                asyncio.timeout(LOG_TIMEOUT_S),
                contextlib.aclosing(self._client.log(node_id, name, params)) as stream,
            ):
                async for line in stream:
                    at_ms = line.get("at_ms")
                    text = str(line.get("line"))
                    if len(text) > LINE_MAX_CHARS:
                        # Redact before truncating, because a secret that is cut in half wouldn't be recognised.
                        text = redact(text[: 2 * LINE_MAX_CHARS])[:LINE_MAX_CHARS] + "…"
                    masked = mask(Source.INCIDENT_FILE, text)
                    lines.append({"at_ms": at_ms, "line": masked, "level": level_of(text)})
                    if isinstance(at_ms, int) and at_ms < self._from_ms:
                        lines.clear()  # This also drops earlier lines without a timestamp.
        except (QuarterdeckError, TimeoutError) as error:
            has_never_run = isinstance(error, Refused) and error.code == "unknown"
            if not has_never_run:
                problem = str(error) or "timed out"
        if len(lines) > limit:
            problem = f"all but the last {limit:,} lines; `qd logs --since` has them"
        return lines[-limit:], problem

    async def _read_spec_secrets(self, client: Client) -> set[str]:
        """Returns the secret values in the active spec and the recent specs of the client's mesh."""
        texts: list[str] = []
        # The agent may lack the text of an earlier spec.
        with log_and_ignore(logger, "reading the spec history", Refused):
            history = await read_history(client, client.mesh)
            for spec in history.specs[:SPECS_READ]:
                with log_and_ignore(logger, "reading an earlier spec", Refused):
                    texts.append(await history.text(spec))
        content = (await client.ask(SPEC, SpecRequest())).get("content")
        if isinstance(content, bytes):
            texts.append(content.decode("utf-8", "replace"))

        secrets: set[str] = set()
        for text in texts:
            with log_and_ignore(logger, "parsing a spec", LocalError):
                secrets |= secrets_of(msgspec.to_builtins(read_spec(text, already_applied=True)))
        return secrets
