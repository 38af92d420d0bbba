"""An agent that answers from an incident file, so that the console shows the fleet as it was then."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import cached_property
from typing import Any

import msgspec

from agent.chain.journal.load_rollup import LoadSpread, Part, values_of
from agent.core.lists import LISTS
from agent.core.lists.changes import CHANGES
from agent.core.lists.list_spec import ListSpec, Row
from agent.mesh.network.call_params import chunked
from discovery.errors import Refused
from tui.client.client import Client
from tui.model.incident import Incident, console_events, records, samples_of

FRAME_INTERVAL_S = 1.0
ROWS_A_PART = 1_000
SAMPLE_MS = 60_000
STEPS_MAX = 2_000
HITS_MAX = 1_000
READ_ONLY = "this is a file: it shows what was, and nothing can be changed"


class RecordedLink:
    """Answers the methods of an agent that the console calls."""

    def __init__(self, incident: Incident, name: str) -> None:
        self._incident = incident
        self.closed = False
        self.hello = {"id": self._me.get("id"), "name": name, "mesh": self._me.get("mesh")}

    @property
    def _me(self) -> Mapping[str, Any]:
        me = self._incident.frame.get("me")
        return me if isinstance(me, Mapping) else {}

    @cached_property
    def _events(self) -> list[Row]:
        return console_events(self._incident)

    async def call(self, method: str, params: Any, timeout_s: float) -> Any:
        """Returns the answer of a method."""
        incident, asked = self._incident, params if isinstance(params, dict) else {}
        match method:
            case "node":
                return self._page(str(asked.get("id")))
            case "last":
                names = {row.get("name"): row.get("id") for row in incident.nodes}
                return self._page(str(names.get(asked.get("name"))))
            case "meshes":
                return {"meshes": incident.frame.get("meshes") or []}
            case "audit":
                return {"rows": incident.commands[_offset(asked) :], "next": None}
            case "others_events":
                return {"events": [], "next": 0}
            case "history":
                return self._history(asked)
            case "resolve":
                return self._resolve(str(asked.get("name")))
        if method in LISTS:
            return self._list(LISTS[method])
        if method in ("op", "challenge"):
            raise Refused("read_only", READ_ONLY)
        raise Refused("not_held", f"the file has no answer to {method}")

    async def stream(self, method: str, params: Any) -> AsyncIterator[Any]:
        """Yields the items of a method that streams its answer."""
        incident, asked = self._incident, params if isinstance(params, dict) else {}
        if method == "watch":
            async for frame in self._frames():
                yield frame
        elif method == "nodes":
            yield {"rows": incident.nodes, "meshes": [], "answered_by": self.hello["name"]}
        elif method in ("events", "follow"):
            node = asked.get("node")
            events = [event for event in self._events if node in (None, event.get("id"))]
            if method == "events":
                for part in chunked(events[-_limit(asked) :], ROWS_A_PART):
                    yield {"events": part}
            else:
                for event in events[-_limit(asked) :]:
                    yield event
                await asyncio.Event().wait()
        elif method == "past":
            yield self._loads(asked)
        elif method == "search":
            yield self._search(str(asked.get("text")))
        elif method in ("daemon_log", "service_log"):
            async for line in self._log(asked, str(asked.get("daemon") or asked.get("name"))):
                yield line
        elif method in LISTS:
            yield self._list(LISTS[method])
        else:
            raise Refused("not_held", f"the file has no answer to {method}")

    async def close(self) -> None:
        self.closed = True

    async def _frames(self) -> AsyncIterator[Row]:
        """Yields the nodes as they were, again and again, so that their ages stay those of that time."""
        frame = {**self._incident.frame, "full": True, "gone": [], "counters": {}, "events": self._events}
        while True:
            yield frame
            await asyncio.sleep(FRAME_INTERVAL_S)
            frame = {**frame, "full": False, "events": []}

    def _list(self, spec: ListSpec[Any]) -> Row:
        rows = self._incident.changes if spec is CHANGES else self._incident.answers.get(spec.name)
        if rows is None:
            raise Refused("not_held", f"the file has no {spec.name}: the version that wrote it left them out")
        return {**self._incident.gaps.get(spec.name, {}), spec.single_key or "rows": rows}

    def _page(self, node: str) -> Row:
        if (page := self._incident.pages.get(node)) is None:
            raise Refused("not_held", "the file has no page of this node")
        return page

    def _resolve(self, text: str) -> Row:
        rows = [row for row in self._incident.nodes if text in (row.get("name"), row.get("id"))]
        if not rows:
            raise Refused("unknown", f"{text}: no node of this file")
        return {key: rows[0].get(key) for key in ("id", "name", "mesh", "state")}

    def _loads(self, asked: Mapping[str, Any]) -> Row:
        from_ms, to_ms = asked.get("from_ms", 0), asked.get("to_ms", 0)
        rows = [
            {**row, "samples": [sample for sample in samples_of(row) if from_ms <= sample[0] <= to_ms]}
            for row in self._incident.loads
        ]
        return {"rows": rows, "silent": [], "answered_by": self.hello["name"]}

    def _history(self, asked: Mapping[str, Any]) -> Row:
        """Returns the loads of one node in the span of the file, whatever span was asked for."""
        incident, steps = self._incident, min(STEPS_MAX, int(asked.get("steps") or 1))
        row = next((row for row in incident.loads if row.get("node_id") == asked.get("node")), None)
        samples = [] if row is None else samples_of(row)
        if row is None or not samples:
            raise Refused("not_held", "the file has no loads of this node")
        spread = LoadSpread(incident.from_ms, incident.to_ms, steps)
        for sample in samples:
            spread.add(Part(sample[0] - SAMPLE_MS, sample[0], values_of(sample)))
        course = msgspec.structs.asdict(spread.course())
        last_ms = samples[-1][0]
        return {
            "node_id": row["node_id"],
            "from_replica": row.get("from_replica"),
            "last_ms": last_ms,
            "course": course,
        }

    async def _log(self, asked: Mapping[str, Any], name: str) -> AsyncIterator[Row]:
        logs = [
            log
            for log in self._incident.logs
            if log.node_id == asked.get("node") and name in (log.name, log.name.partition(":")[2])
        ]
        if not logs:
            raise Refused("unknown", f"the file has no log of {name}")
        lines = logs[0].lines[-_limit(asked) :]
        if asked.get("grouped"):
            yield {"lines": lines}
            return
        for line in lines:
            yield line
        if asked.get("follow"):
            await asyncio.Event().wait()

    def _search(self, text: str) -> Row:
        """Returns the records with a text, newest first, as `search` does."""
        lower = text == text.lower()
        found: Iterable[Row] = (
            record
            for record in reversed(records(self._incident))
            if text in (record["text"].lower() if lower else record["text"])
        )
        mesh = self.hello["mesh"]
        rows = [
            {
                "at_ms": record["at_ms"],
                "node": record["node"],
                "mesh": mesh,
                "where": record["kind"],
                "subject": "",
                "text": record["text"],
            }
            for record in found
        ]
        return {
            "rows": rows[:HITS_MAX],
            "silent": [],
            "old_builds": [],
            "notes": [],
            "more": len(rows) > HITS_MAX,
            "waiting": 0,
        }


def _offset(asked: Mapping[str, Any]) -> int:
    offset = asked.get("offset")
    return offset if isinstance(offset, int) else 0


def _limit(asked: Mapping[str, Any]) -> int:
    limit = asked.get("limit")
    return limit if isinstance(limit, int) and limit > 0 else 10_000


async def connect(incident: Incident, name: str) -> Client:
    """Returns a client of the recorded agent. `name` is that of the file."""
    link: Any = RecordedLink(incident, name)
    return Client(link, link.hello)
