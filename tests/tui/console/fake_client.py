"""A fake client that serves an invented fleet, and fake senders of operations."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any

from agent.host.log_query import LogQuery, select_lines
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Listing, Query
from discovery.errors import Refused, Unreachable
from discovery.rpc import Method, StreamMethod
from tests.tui.console.fake_lists import audit, chains, daemons, failures, log_of, past_loads
from tests.tui.console.fake_nodes import HELLO, WALL_MS, delta, events, fleet
from tui.client.client import Client


class FakeClient:
    """Serves the frames that a test puts into it. `lose()` ends the stream as if the agent was lost."""

    link = entry = add_ticket = None
    through = own_id = read_only_reason = ""

    def __init__(self, *frames: dict[str, Any]) -> None:
        self.hello = dict(HELLO)
        self.frames: asyncio.Queue[dict[str, Any] | Exception] = asyncio.Queue()
        self.closed = False
        self.asked: list[str] = []
        self.ops: list[tuple[str, str, dict[str, Any]]] = []
        self.polled: list[str] = []
        self.silent: list[str] = []
        self.daemon_rows: list[dict[str, Any]] | Exception | None = None
        self.failure_rows: list[dict[str, Any]] | Exception | None = None
        self.past_rows: list[dict[str, Any]] | Exception | None = None
        self.chain_rows: list[dict[str, Any]] | Exception | None = None
        self.audit_rows: list[dict[str, Any]] | Exception | None = None
        self.lists: dict[str, Any] = {}
        """Rows of further lists by name, or a function that returns them for a query."""
        self.others: list[dict[str, Any]] = []
        """Events that only other nodes know. If empty, the agent refuses the request for them."""
        self.own_events: list[dict[str, Any]] = []
        """Events that nodes report about themselves, in addition to `events()`."""
        self.logs: dict[str, asyncio.Queue[dict[str, Any] | Exception]] = {}
        """The lines still to come, by NODE_ID/DAEMON."""
        self.long_logs: dict[str, list[tuple[int, str]]] = {}
        """Lines of daemons with more than a few, by name: time and text."""
        self.followed: dict[str, int] = {}
        """The number of open streams, by NODE_ID/DAEMON."""
        self.doc: dict[str, Any] | Exception = {
            "node": {},
            "daemons": [],
            "replicas": [],
            "peers": [{"peer": "alpha.gateway.4f1a77", "rtt_ms": 0.31, "health": "alive"}],
            "avoid_list": [],
            "local_maintenance": {},
            "recently_emitted": [],
            "recent_failures": [],
            "stats": {"ticks": 4210, "events": 9031},
            "answered_by": "alpha.console.31aa90",
            "age_ms": 120,
            "why": [],
            "wants": [],
            "held_back": [],
        }
        for frame in frames:
            self.frames.put_nowait(frame)

    def for_mesh(self, mesh: str | None) -> FakeClient:
        return self

    async def in_mesh(self, mesh: str) -> FakeClient:
        return self

    closest_to = in_mesh
    id = Client.id
    mesh_names = Client.mesh_names
    mesh_clients = Client.mesh_clients
    retry_meshes = Client.retry_meshes
    fetch_progressively = Client.fetch_progressively

    def put(self, frame: dict[str, Any]) -> None:
        self.frames.put_nowait(frame)

    def lose(self, why: str = "connection lost") -> None:
        self.frames.put_nowait(Unreachable(why))

    def stream(self, method: StreamMethod, params: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        return self.watch(params["mesh"])

    async def watch(self, mesh: str | None = None) -> AsyncIterator[dict[str, Any]]:
        while True:
            try:
                frame = await asyncio.wait_for(self.frames.get(), 0.5)
            except TimeoutError:
                frame = delta()
            if isinstance(frame, Exception):
                raise frame
            yield frame

    async def node(self, node_id: str, *, whole_report: bool = False) -> dict[str, Any]:
        self.asked.append(node_id)
        if isinstance(self.doc, Exception):
            raise self.doc
        return self.doc

    async def last(self, name: str, mesh: str | None = None, *, whole_report: bool = False) -> dict[str, Any]:
        raise Refused("gone", f"{name}: nobody keeps anything of it")

    async def fetch(self, spec: ListSpec[Any], query: Query | None = None) -> Listing:
        """Answers with the rows in `lists`, or else with the invented ones."""
        query = query or Query()
        lists = {
            "daemons": daemons() if self.daemon_rows is None else self.daemon_rows,
            "failures": failures() if self.failure_rows is None else self.failure_rows,
            "chains": chains() if self.chain_rows is None else self.chain_rows,
            "checks": [],
            **self.lists,
        }
        if (rows := lists.get(spec.name)) is None:
            raise Refused("unknown_method", spec.name)
        self.polled.append(spec.name)
        return Listing.join(
            self._told(rows(query) if callable(rows) else rows, query.mesh), {"wall_ms": WALL_MS}
        ).decoded(spec)

    async def events(self, limit: int, node: str | None = None) -> list[dict[str, Any]]:
        self.polled.append(f"events {limit}")
        return [*events(), *self.own_events]

    async def past(self, from_ms: int, to_ms: int, now_ms: int, mesh: str | None = None) -> dict[str, Any]:
        self.polled.append(f"past {from_ms} {to_ms}")
        rows = past_loads() if self.past_rows is None else self.past_rows
        return self._told(rows, mesh)

    async def audit(self, mesh: str | None = None, offset: int = 0) -> dict[str, Any]:
        self.polled.append(f"audit {offset}")
        rows = audit() if self.audit_rows is None else self.audit_rows
        return self._told(rows if isinstance(rows, Exception) else rows[offset:], None)

    @property
    def name(self) -> str:
        return str(self.hello["name"])

    @property
    def mesh(self) -> str:
        return str(self.hello["mesh"])

    def _told(self, rows: list[dict[str, Any]] | Exception, mesh: str | None) -> dict[str, Any]:
        if isinstance(rows, Exception):
            raise rows
        of = [row for row in rows if mesh in (None, row.get("mesh"))]
        return {"rows": of, "silent": self.silent, "answered_by": self.name}

    async def history(self, node: str, from_ms: int, to_ms: int, now_ms: int, steps: int) -> dict[str, Any]:
        raise Refused("not_held", "no node has stored its metrics")

    async def daemon_log(
        self, node: str, daemon: str, limit: int, follow: bool = False
    ) -> AsyncGenerator[dict[str, Any]]:
        key = f"{node}/{daemon}"
        self.followed[key] = self.followed.get(key, 0) + follow
        queue = self.logs.setdefault(key, asyncio.Queue())
        written = self.long_logs.get(daemon)
        if written is None:
            written = [(WALL_MS - 60_000 + at * 7_000, line) for at, line in enumerate(log_of(daemon))]
        elif follow:
            written = written[-limit:]
        try:
            for at_ms, line in written:
                yield {"at_ms": at_ms, "line": line}
            while follow:
                item = await queue.get()
                if isinstance(item, Exception):
                    raise item
                yield item
        finally:
            self.followed[key] -= follow

    async def log(self, node: str, daemon: str, query: dict[str, Any]) -> AsyncGenerator[dict[str, Any]]:
        async with contextlib.aclosing(self.daemon_log(node, daemon, 0)) as lines:
            async for item in select_lines(lines, LogQuery.of(query)):
                yield item

    async def follow(self, limit: int, node: str | None = None) -> AsyncIterator[dict[str, Any]]:
        for reported in [*events(), *self.own_events]:
            if reported["id"] == node:
                yield reported
        await asyncio.Event().wait()

    async def ask(self, method: Method, params: dict[str, Any] | None = None) -> dict[str, Any]:
        if method.name == "others_events" and self.others:
            events, self.others = self.others, []
            return {"events": events, "next": 1, "silent": [], "answered_by": self.name}
        raise Refused("unknown_method", method.name)

    async def call(self, method: Method, params: object = None, timeout_s: float = 0.0) -> dict[str, Any]:
        raise Refused("unknown_method", method.name)

    async def resolve(self, text: str) -> dict[str, Any]:
        for found in fleet():
            if text in (found["name"], found["id"]):
                return {key: found[key] for key in ("id", "name", "mesh", "state")}
        raise Refused("unknown", f"no node {text!r}")

    async def close(self) -> None:
        self.closed = True


async def send_done(
    client: FakeClient, verb: str, target: str, args: dict[str, Any], on_stage: Callable[[str], None]
) -> dict[str, Any]:
    """Answers an op as done at once."""
    client.ops.append((verb, target, args))
    on_stage("sent")
    on_stage("received")
    return {
        "op_id": "01KDQ3W9M2V0A7",
        "target": target,
        "op": verb,
        "result": "done",
        "state": "leaving",
        "route": "direct",
        "took_ms": 7.2,
        "reason": None,
        "skew_ms": 0,
    }


async def send_refused(
    client: FakeClient, verb: str, target: str, args: dict[str, Any], on_stage: Callable[[str], None]
) -> dict[str, Any]:
    """Answers an op as refused by its target."""
    client.ops.append((verb, target, args))
    on_stage("sent")
    return {
        "op_id": "01KDQ3W9M2V0A8",
        "target": target,
        "op": verb,
        "result": "refused",
        "state": None,
        "route": "direct",
        "took_ms": 4.0,
        "reason": "key SHA256:t9QbL0 has no role here; ask an admin for one",
        "skew_ms": 0,
    }
