"""Collects what all nodes report about a span of time, for an incident file."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

import msgspec

from agent.core.api.masking import MASK_SECRETS
from agent.core.api.specs import SPEC, SpecRequest
from agent.core.lists import LISTS
from agent.core.lists.changes import CHANGES
from agent.core.lists.daemons import DAEMONS, AnyService
from agent.core.lists.decode_row import decode_row
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.nodes import decode_node
from agent.core.lists.processes import PROCESSES
from agent.host.log_query import LogQuery
from agent.process.masking import Source, mask
from agent.process.system.log_levels import level_of
from agent.spec.parser import read_spec
from agent.views.overview import NAMES_MAX, name_list
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.rpc import Empty
from tui.cli.follow import fleet_events
from tui.client.mesh_requests import ask_meshes
from tui.model.fleet.incident import Incident, ServiceLog, reported_logs
from tui.model.secrets import remover, secrets_of
from tui.ops.spec_history import read_history

if TYPE_CHECKING:
    from agent.core.api.audit import AuditRecord
    from agent.core.api.lists import ListResponse
    from agent.core.api.logs import SentLine
    from agent.core.api.node_page import NodePage
    from agent.core.api.past import PastRow
    from agent.core.api.watch import WatchFrame
    from agent.core.lists.nodes import ListedNode
    from tui.client.client import Client
    from tui.client.multi_mesh import MultiMeshClient

T = TypeVar("T")

WINDOW_MS = 2 * 3_600_000
"""Longest span of one question about loads."""
LINES_A_SERVICE, LINES_MAX = 2_000, 50_000
LINE_MAX_CHARS = 1_000
PAGES_MAX = 200
SIDE_BY_SIDE = 8
LOG_TIMEOUT_S = 30.0
SPECS_READ = 10
"""Number of the newest specs whose secrets are removed: a log may still have those of an earlier one."""


class IncidentCollector:
    """Asks all nodes through one client. What they can't answer is named in `Incident.missing`."""

    def __init__(self, client: MultiMeshClient, mesh: str | None, from_ms: int) -> None:
        self._client = client
        self._mesh = mesh
        self._from_ms = from_ms
        self._missing: dict[str, None] = {}
        self._gaps: dict[str, ListResponse] = {}
        self._agents: dict[str, Client] = {}
        """A client of each mesh that accepts the operator."""
        self._slots = asyncio.Semaphore(SIDE_BY_SIDE)

    async def collect(self) -> Incident:
        """Returns everything but secrets. Refused `role` for a key that may not read processes."""
        client = self._client
        self._agents = (await ask_meshes(await client.mesh_names(), client.in_mesh)).results
        client.connections.is_frozen = True  # a later connection would not mask secrets
        await self._mask_stored_secrets()
        frame, found = await asyncio.gather(
            self._first_frame(), asyncio.gather(*map(self._rows, LISTS.values()))
        )
        secrets = await asyncio.gather(*map(self._secrets, self._agents.values()))
        remove = remover(set().union(*secrets))
        rows = frame["rows"]
        now_ms = int(frame["at_ms"])
        lists = dict(zip(LISTS, found, strict=True))
        changes = lists.pop(CHANGES.name)
        events, commands, loads, pages, logs = await asyncio.gather(
            self._or_missing("events", fleet_events(client)),
            self._commands(),
            self._loads(now_ms),
            self._pages(map(decode_node, rows)),
            self._logs([*lists["daemons"], *lists["services"]], remove),
        )
        incident = Incident(
            from_ms=self._from_ms,
            to_ms=now_ms,
            frame=frame,
            events=[
                event for event in events or () if self._is_in_scope(event.get("at_ms"), event.get("mesh"))
            ],
            changes=[
                row
                for row, change in zip(changes, CHANGES.typed_rows(changes), strict=True)
                if self._is_in_scope(change.at_ms, change.mesh)
            ],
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
        return msgspec.convert(remove(msgspec.to_builtins(incident)), Incident)

    async def _mask_stored_secrets(self) -> None:
        """Has the agent of each mesh mask the values of `qd secrets` in its answers, or says that it can't."""
        for client in self._agents.values():
            try:
                is_masked = not (await client.ask(MASK_SECRETS, Empty())).get("lacking")
            except Refused:  # an older agent
                is_masked = False
            if not is_masked:
                what = f"{client.name} can't mask the values of `qd secrets`, so the file may contain some"
                self._missing[f"{what}; save it --via an up-to-date host that has them"] = None

    async def _commands(self) -> list[AuditRecord]:
        commands: list[AuditRecord] = []
        for mesh, client in self._agents.items():
            audit = await self._or_missing("signed commands", client.audit(None))
            if audit is not None:
                commands += [{"mesh": mesh, **row} for row in audit["rows"]]
        return sorted(commands, key=lambda row: row.get("at_ms") or 0)

    def _is_in_scope(self, at_ms: int | None, mesh: str | None) -> bool:
        """Returns True if a record of this time and mesh belongs in the file."""
        is_in_span = isinstance(at_ms, int) and at_ms >= self._from_ms
        return is_in_span and (self._mesh is None or mesh in (None, self._mesh))

    async def _or_missing(self, what: str, request: Awaitable[T]) -> T | None:
        """Returns the response, or None if the request fails. The file then says what is missing, and why."""
        try:
            return await request
        except (QuarterdeckError, TimeoutError) as error:
            self._missing[f"missing: {what}: {str(error) or 'timed out'}"] = None
            return None

    async def _first_frame(self) -> WatchFrame:
        """Returns the nodes and meshes that the client's agent sees, as one frame of `watch`."""
        return {**await self._client.snapshot(self._mesh), "events": []}

    async def _rows(self, spec: ListSpec) -> list[Row]:
        query = Query(mesh=self._mesh, all=spec is DAEMONS, since_ms=max(0, self._from_ms))
        request = self._client.fetch(spec, query)
        if spec is PROCESSES:
            # `processes` is refused to a key without the role that an incident needs, which ends the command.
            found = await request
        else:
            found = await self._or_missing(spec.name, request) or Listing()
        self._gaps[spec.name] = next(Listing(missing=found.missing, notes=found.notes).parts(0))
        lines = [f"{name} did not respond" for name in sorted(found.missing.silent)]
        found.missing.silent.clear()
        self._missing |= dict.fromkeys(f"missing: {line}" for line in (*lines, *found.lines()))
        return found.rows

    async def _loads(self, now_ms: int) -> list[PastRow]:
        """Returns the recorded loads of each node, oldest first."""
        found: dict[str | None, PastRow] = {}
        for start_ms in range(self._from_ms, now_ms, WINDOW_MS):
            request = self._client.past(start_ms, min(start_ms + WINDOW_MS, now_ms), now_ms, self._mesh)
            response = await self._or_missing("loads", request)
            if response is None:
                continue
            for row in response["rows"]:
                known = found.setdefault(row.get("node_id"), {**row, "samples": []})
                known["samples"] = [*known["samples"], *(row.get("samples") or ())]
        return list(found.values())

    async def _pages(self, rows: Iterable[ListedNode]) -> dict[str, NodePage]:
        """Returns the page of each node, those in trouble first."""
        hosts = sorted(
            (row for row in rows if row.kind != "console"),
            key=lambda row: (row.state == "alive", row.name),
        )

        async def page(row: ListedNode) -> NodePage | None:
            async with self._slots:
                try:
                    return await (
                        self._client.last(row.name, row.mesh) if row.away else self._client.node(row.id)
                    )
                except QuarterdeckError:
                    return None

        pages = await asyncio.gather(*map(page, hosts[:PAGES_MAX]))
        found = {row.id: page for row, page in zip(hosts, pages, strict=False) if page is not None}
        if lacking := [row.name for row in hosts if row.id not in found]:
            self._missing[f"missing: the details of {name_list(lacking, NAMES_MAX)}"] = None
        return found

    async def _logs(self, services: Iterable[Row], remove: Callable[[str], str]) -> list[ServiceLog]:
        """Returns the last lines of each service that is listed without `--all`. `remove` takes secrets out of a line."""
        names: dict[tuple[str, str], AnyService] = {}
        for row in services:
            service = decode_row(AnyService, row)
            name = service.name if service.kind == "daemon" else f"{service.kind}:{service.name}"
            mesh = service.mesh
            if mesh not in self._agents:
                # The secrets of another mesh's spec are not known here, and may be in its logs.
                self._missing[f"missing: the logs of mesh {mesh}; save them through one of its nodes"] = None
            elif service.node_id is not None:
                names.setdefault((service.node_id, name), service)
        limit = min(LINES_A_SERVICE, max(1, LINES_MAX // max(1, len(names))))
        lacking: dict[str, list[str]] = {}

        async def read(node_id: str, name: str, service: AnyService) -> ServiceLog:
            lines: list[SentLine] = []
            lack = ""
            try:
                # The last lines are found at once; a search by time reads all of a busy daemon's log.
                async with (
                    self._slots,
                    asyncio.timeout(LOG_TIMEOUT_S),
                    contextlib.aclosing(
                        self._client.log(node_id, name, LogQuery(limit + 1).params())
                    ) as found,
                ):
                    async for line in found:
                        at_ms, text = line.get("at_ms"), str(line.get("line"))
                        if len(text) > LINE_MAX_CHARS:  # half a secret would not be found
                            text = remove(text[: 2 * LINE_MAX_CHARS])[:LINE_MAX_CHARS] + "…"
                        lines.append(
                            {
                                "at_ms": at_ms,
                                "line": mask(Source.INCIDENT_FILE, text),
                                "level": level_of(text),
                            }
                        )
                        if isinstance(at_ms, int) and at_ms < self._from_ms:
                            lines.clear()
            except (QuarterdeckError, TimeoutError) as error:
                if not (isinstance(error, Refused) and error.code == "unknown"):  # it never ran
                    lack = str(error) or "timed out"
            if len(lines) > limit:
                lack = f"all but the last {limit:,} lines; `qd logs --since` has them"
            if lack:
                lacking.setdefault(lack, []).append(f"{service.node}/{name}")
            return ServiceLog(node_id, str(service.node), str(service.mesh), name, lines[-limit:])

        logs = await asyncio.gather(
            *(read(node_id, name, service) for (node_id, name), service in names.items())
        )
        for lack, labels in lacking.items():
            self._missing[f"missing: the log of {name_list(sorted(labels), NAMES_MAX)}: {lack}"] = None
        return [log for log in logs if log.lines]

    async def _secrets(self, client: Client) -> set[str]:
        """Returns the secrets in the last specs of the agent's mesh."""
        texts: list[str] = []
        try:
            history = await read_history(client, client.mesh)
            for spec in history.specs[:SPECS_READ]:
                with contextlib.suppress(Refused):  # no copy of an old one
                    texts.append(await history.text(spec))
        except Refused:  # an older agent has only the one in force
            pass
        content = (await client.ask(SPEC, SpecRequest())).get("content")
        texts += [content.decode("utf-8", "replace")] if isinstance(content, bytes) else []
        found = set[str]()
        for text in texts:
            with contextlib.suppress(LocalError):
                found |= secrets_of(msgspec.to_builtins(read_spec(text, in_force=True)))
        return found
