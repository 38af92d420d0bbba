"""Simulates an agent from an incident file, so that the console can show the fleet as it was during the incident."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from functools import cached_property
from typing import Any

import msgspec

from agent.chain.journal.load_rollup import LoadInterval, LoadResampler, values_of
from agent.mesh.network.call_params import chunked
from agent.protocol.api.audit import AUDIT, AuditResponse
from agent.protocol.api.events import (
    EVENTS,
    FOLLOW,
    OTHERS_EVENTS,
    Event,
    EventsRequest,
    EventsResponse,
    OthersEventsResponse,
)
from agent.protocol.api.history import HISTORY, History, HistoryQuery, LoadSeries
from agent.protocol.api.lists import ListResponse
from agent.protocol.api.logs import (
    DAEMON_LOG,
    SERVICE_LOG,
    DaemonLogRequest,
    LogFilter,
    LogMessage,
    SentLine,
    ServiceLogRequest,
)
from agent.protocol.api.meshes import MESHES, MeshesResponse
from agent.protocol.api.node_page import LAST, NODE, NodePage
from agent.protocol.api.nodes import NODES, RESOLVE, NodesResponse, ResolvedNode
from agent.protocol.api.operations import CHALLENGE, OP
from agent.protocol.api.past import PAST, PastFrame, PastRequest, PastRow
from agent.protocol.api.search import SEARCH, Hit, SearchResponse
from agent.protocol.api.watch import WATCH, WatchFrame
from agent.protocol.lists import LISTS
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.list_spec import ListSpec
from discovery.errors import Refused
from discovery.rpc import Method, StreamMethod, to_wire
from discovery.time_units import MINUTE_MS
from tui.client.client import Client
from tui.model.fleet.incident import Incident, console_events, records, samples_of

FRAME_INTERVAL_S = 1.0
ROWS_PER_CHUNK = 1_000
SAMPLE_MS = MINUTE_MS
STEPS_MAX = 2_000
HITS_MAX = 1_000
DEFAULT_LIMIT = 10_000
READ_ONLY = "this is a recorded incident, so nothing can be changed"


class RecordedLink:
    """A read-only replacement for a connection to an agent, which serves the console's RPC calls from a recorded
    incident."""

    def __init__(self, incident: Incident, name: str) -> None:
        self._incident = incident
        self.closed = False
        self.received_bytes = 0
        self._name = name
        me = incident.frame.get("me")
        node_id = me.get("id") if isinstance(me, Mapping) else None
        self._mesh = me.get("mesh", "") if isinstance(me, Mapping) else ""
        self.hello = {"id": node_id, "name": name, "mesh": self._mesh}

    @cached_property
    def _events(self) -> list[Event]:
        return console_events(self._incident)

    async def call[Request, Response](
        self, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        return method.decode_response(self._call(method.name, to_wire(request)))

    async def stream[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncIterator[Response]:
        async for item in self._stream(method.name, to_wire(request)):
            yield method.decode_response(item)

    def _call(self, method: str, params: object) -> object:
        """Returns the recorded response to an RPC call.

        Raises Refused for changes, and for data that wasn't recorded.
        """
        incident = self._incident
        match method:
            case NODE.name:
                return self._node_details(NODE.decode_request(params)["id"])
            case LAST.name:
                names = {row.name: row.id for row in incident.nodes}
                return self._node_details(str(names.get(LAST.decode_request(params)["name"])))
            case MESHES.name:
                return MeshesResponse(meshes=incident.frame.get("meshes") or [])
            case AUDIT.name:
                offset = AUDIT.decode_request(params).get("offset", 0)
                return AuditResponse(rows=incident.commands[offset:], next=None, notes=[])
            case OTHERS_EVENTS.name:
                return OthersEventsResponse(events=[], next=0, answered_by=self._name)
            case HISTORY.name:
                return self._history(HISTORY.decode_request(params))
            case RESOLVE.name:
                return self._resolve(RESOLVE.decode_request(params)["name"])
        if method in LISTS:
            return self._list(LISTS[method])
        if method in (OP.name, CHALLENGE.name):
            raise Refused("read_only", READ_ONLY)
        raise Refused("not_held", f"the file has no response to {method}")

    async def _stream(self, method: str, params: object) -> AsyncIterator[object]:
        """Yields the recorded response to a streaming RPC call. Raises Refused for data that wasn't recorded."""
        match method:
            case WATCH.name:
                async for frame in self._frames():
                    yield frame
            case NODES.name:
                yield NodesResponse(
                    rows=[node.data for node in self._incident.nodes],
                    meshes=[],
                    answered_by=self._name,
                    away={"count": 0, "named": []},
                )
            case EVENTS.name:
                for chunk in chunked(self._select_events(EVENTS.decode_request(params)), ROWS_PER_CHUNK):
                    yield EventsResponse(events=chunk)
            case FOLLOW.name:
                for event in self._select_events(FOLLOW.decode_request(params)):
                    yield event
                await asyncio.Event().wait()  # the end of the stream would look like a lost connection
            case PAST.name:
                yield self._loads(PAST.decode_request(params))
            case SEARCH.name:
                yield self._search(SEARCH.decode_request(params).get("text", ""))
            case DAEMON_LOG.name:
                daemon_request = DAEMON_LOG.decode_request(params)
                async for message in self._log(daemon_request, daemon_request["daemon"]):
                    yield message
            case SERVICE_LOG.name:
                service_request = SERVICE_LOG.decode_request(params)
                async for message in self._log(service_request, service_request["name"]):
                    yield message
            case _ if method in LISTS:
                yield self._list(LISTS[method])
            case _:
                raise Refused("not_held", f"the file has no response to {method}")

    def _select_events(self, request: EventsRequest) -> list[Event]:
        node = request.get("node")
        events = [event for event in self._events if node in (None, event.get("id"))]
        return events[-_limit(request) :]

    async def close(self) -> None:
        self.closed = True

    async def _frames(self) -> AsyncIterator[WatchFrame]:
        """Yields the same recorded node table every second, so that the console never shows the data as ageing."""
        frame: WatchFrame = {
            **self._incident.frame,
            "full": True,
            "gone": [],
            "counters": {},
            "events": self._events,
        }
        while True:
            yield frame
            await asyncio.sleep(FRAME_INTERVAL_S)
            frame = {**frame, "full": False, "events": []}

    def _list(self, spec: ListSpec) -> ListResponse:
        rows = self._incident.changes if spec is CHANGES else self._incident.answers.get(spec.name)
        if rows is None:
            raise Refused("not_held", f"the file has no {spec.name}: the version that wrote it left them out")
        response = self._incident.gaps.get(spec.name, ListResponse()).copy()
        response[spec.single_key or "rows"] = rows
        return response

    def _node_details(self, node: str) -> NodePage:
        page = self._incident.pages.get(node)
        if page is None:
            raise Refused("not_held", "the file has no details for this node")
        return page

    def _resolve(self, text: str) -> ResolvedNode:
        rows = [row for row in self._incident.nodes if text in (row.name, row.id)]
        if not rows:
            raise Refused("unknown", f"{text}: no such node in this file")
        row = rows[0]
        return ResolvedNode(
            id=row.id,
            name=row.name,
            mesh=row.mesh,
            kind=row.kind,
            state=row.state or "",
        )

    def _loads(self, request: PastRequest) -> PastFrame:
        from_ms = request["from_ms"]
        to_ms = request["to_ms"]
        rows: list[PastRow] = [
            {**row, "samples": [sample for sample in samples_of(row) if from_ms <= sample[0] <= to_ms]}
            for row in self._incident.loads
        ]
        return {"rows": rows, "silent": [], "answered_by": self._name}

    def _history(self, request: HistoryQuery) -> History:
        """Returns one node's load metrics over the whole incident. The requested time range is ignored."""
        incident = self._incident
        steps = min(STEPS_MAX, request.steps or 1)
        row = next((row for row in incident.loads if row.get("node_id") == request.node), None)
        samples = [] if row is None else samples_of(row)
        if row is None or not samples:
            raise Refused("not_held", "the file has no load history for this node")

        resampler = LoadResampler(incident.from_ms, incident.to_ms, steps)
        for sample in samples:
            end_ms = sample[0]
            resampler.add(LoadInterval(end_ms - SAMPLE_MS, end_ms, values_of(sample)))
        series: LoadSeries = msgspec.to_builtins(resampler.time_series())
        last_ms = samples[-1][0]
        return {
            "node_id": row["node_id"],
            "from_replica": row.get("from_replica"),
            "last_ms": last_ms,
            "course": series,
        }

    async def _log(
        self, request: DaemonLogRequest | ServiceLogRequest, name: str
    ) -> AsyncIterator[LogMessage | SentLine]:
        logs = [
            log
            for log in self._incident.logs
            if log.node_id == request.get("node") and name in (log.name, log.name.partition(":")[2])
        ]
        if not logs:
            raise Refused("unknown", f"the file has no log of {name}")
        lines = logs[0].lines[-_limit(request) :]
        if request.get("grouped"):
            yield LogMessage(lines=lines)
            return
        for line in lines:
            yield line
        if request.get("follow"):
            await asyncio.Event().wait()

    def _search(self, text: str) -> SearchResponse:
        """Returns the incident's records that contain `text`, newest first.

        Ignores case if `text` is all lowercase.
        """
        ignore_case = text == text.lower()
        rows: list[Hit] = []
        for record in reversed(records(self._incident)):
            record_text = record["text"].lower() if ignore_case else record["text"]
            if text not in record_text:
                continue
            rows.append(
                {
                    "at_ms": record["at_ms"],
                    "node": record["node"],
                    "mesh": self._mesh,
                    "where": record["kind"],
                    "subject": "",
                    "text": record["text"],
                }
            )
        return {
            "rows": rows[:HITS_MAX],
            "silent": [],
            "old_builds": [],
            "notes": [],
            "more": len(rows) > HITS_MAX,
            "waiting": 0,
            "answered_by": self._name,
        }


def _limit(request: EventsRequest | LogFilter) -> int:
    limit = request.get("limit")
    return limit if isinstance(limit, int) and limit > 0 else DEFAULT_LIMIT


async def connect(incident: Incident, name: str) -> Client:
    """Returns a client that reads from a recorded incident. `name` is the file's name, shown as the agent's name."""
    link: Any = RecordedLink(incident, name)
    return Client(link, link.hello)
