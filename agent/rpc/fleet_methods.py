"""Methods about the whole fleet: daemons, failures and recorded loads. Each live node reports its own; other nodes
report what is known of dead ones."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from agent.core.node_context import NodeContext
from agent.engine.node_chains import NodeChains
from agent.host.changes.hint import nearest
from agent.host.services.failed_services import FailedServices
from agent.mesh.network.call_params import ROWS_A_FRAME, chunked, mapping
from agent.rpc.fanout import ROWS_PER_NODE, Answers, Fanout
from agent.rpc.load_history import PastLoads
from agent.rpc.local_node import LocalNode
from agent.rpc.member_rows import Row
from agent.rpc.missing_daemons import MissingDaemons
from discovery.identity import id_text
from discovery.links import Link

LOADS_PER_FRAME = 40
CHANGED_BEFORE_MS = 3_600_000
SERVICE_KINDS = ("unit", "container")
FAILURE_KEY = ("node_id", "at_ms", "source", "action", "target", "reason")
"""Two reports with equal values of these keys are the same failure."""


class FleetMethods:
    """The methods `daemons`, `failures` and `past`, and those by which each node contributes to them. `changes()`:
    changes of this host before its present trouble."""

    def __init__(
        self,
        context: NodeContext,
        fanout: Fanout,
        *,
        local_node: LocalNode,
        missing_daemons: MissingDaemons,
        past_loads: PastLoads,
        chains: NodeChains,
        failed_services: FailedServices,
        changes: Callable[[], Awaitable[list[Row]]],
    ) -> None:
        self._context = context
        self._fanout = fanout
        self._local_node = local_node
        self._missing_daemons = missing_daemons
        self._past_loads = past_loads
        self._chains = chains
        self._failed_services = failed_services
        self._changes = changes

    async def own_daemons(self, link: Link, params: Any) -> Any:
        """Returns this node's daemons. With `all`, `absent` lists the daemons it knows of that run nowhere."""
        rows = self._local_node.daemons()
        if mapping(params).get("all") is not True:
            return {"rows": rows}
        return {"rows": rows, "absent": self._missing_daemons.rows()[: max(0, ROWS_PER_NODE - len(rows))]}

    async def own_failures(self, link: Link, params: Any) -> Any:
        """Returns this node's last failures. With `all`, `dead` lists those of dead nodes whose chains it holds."""
        rows = await self._failures()
        return (
            {"rows": rows}
            if mapping(params).get("all") is not True
            else {"rows": rows, "dead": self._dead_failures()}
        )

    async def _failures(self) -> list[Row]:
        """Returns the recent failures of this node, and the services of its host that are failed now."""
        who = {"node": self._context.name, "node_id": id_text(self._context.id), "mesh": self._context.mesh}
        rows = [*self._local_node.failures(), *({**row, **who} for row in await self._failed_services.rows())]
        changes = await self._changes() if rows else []
        return [{**row, "changed": nearest(changes, row["at_ms"], CHANGED_BEFORE_MS)} for row in rows]

    async def failed_services(self) -> list[Row]:
        """Returns the units and containers that are failed now on the hosts of this mesh."""
        answers = await self._fanout.ask(self._fanout.live_members(), "own_failures", {})
        rows = await self._failures() + answers.named_rows()
        return [row for row in rows if row.get("source") in SERVICE_KINDS]

    async def dead_failures(self, link: Link, params: Any) -> Any:
        """Returns the failures of dead nodes. Only agents of 0.1.0 call this."""
        return {"rows": self._dead_failures()}

    def _dead_failures(self) -> list[Row]:
        return self._chains.failures_of_dead()[-ROWS_PER_NODE:]

    async def daemons(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields every live node's daemons, as that node reports them. With `all` also daemons that no live node
        has."""
        with_missing = mapping(params).get("all") is True
        answers = await self._call_nodes(params, "own_daemons", {"all": with_missing})
        for frame in self._frames(params, answers, self._local_node.daemons):
            yield frame
        rows = self._absent_rows(params, answers) if with_missing else []
        for rows_part in chunked(rows, ROWS_A_FRAME) if rows else ():
            yield {"rows": rows_part, "silent": [], "answered_by": self._context.name}

    def _absent_rows(self, params: Any, answers: Answers) -> list[Row]:
        """Returns wanted daemons that run nowhere, as one node of each mesh sees them (this node for its own mesh), and
        the daemons of dead nodes, as the holders of their chains know them."""
        rows = self._missing_daemons.rows() if self._includes_own(params) else []
        members = {member.record.name for member in self._fanout.live_members()}
        if self._includes_own(params) and members.isdisjoint(answers.missing.names):
            theirs = [row for member, row in answers.rows() if member.record.mesh == self._context.mesh]
            rows += self._missing_daemons.unmet(
                {r.get("name") for r in (*theirs, *self._local_node.daemons())}
            )
        rows += [{**row, "state": None, "mesh": member.record.mesh} for member, row in answers.rows("absent")]
        unique: dict[tuple[Any, ...], Row] = {}
        for row in rows:
            unique.setdefault((row["mesh"], row.get("node_id"), row.get("name")), row)
        return list(unique.values())

    async def failures(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields every live node's last failures, and then those of dead nodes, each once."""
        answers = await self._call_nodes(params, "own_failures", {"all": True})
        own = await self._failures() if self._includes_own(params) else []
        for frame in self._frames(params, answers, lambda: own):
            yield frame
        older = [member for member, answer in answers.given if "dead" not in answer]
        dead = answers.rows("dead") + (await self._fanout.ask(older, "dead_failures", {})).rows()
        rows = self._dead_failures() if self._includes_own(params) else []
        rows += [{**row, "mesh": m.record.mesh, "from_replica": m.record.name} for m, row in dead]
        unique: dict[tuple[Any, ...], Row] = {}
        for row in rows:
            unique.setdefault(tuple(row.get(key) for key in FAILURE_KEY), row)
        for rows_part in chunked(list(unique.values()), ROWS_A_FRAME):
            yield {"rows": rows_part, "silent": [], "answered_by": self._context.name}

    def _frames(
        self, params: Any, answers: Answers, own: Callable[[], list[Row]]
    ) -> Iterator[dict[str, Any]]:
        """Yields rows of this node and of those that answered, ROWS_A_FRAME at a time."""
        rows = own() if self._includes_own(params) else []
        for frame in chunked(rows + answers.named_rows(), ROWS_A_FRAME):
            yield {"rows": frame, **answers.missing.fields(), "answered_by": self._context.name}

    def _includes_own(self, params: Any) -> bool:
        """Returns True if the caller asks about this node's own mesh."""
        return mapping(params).get("mesh") in (None, self._context.mesh)

    async def _call_nodes(self, params: Any, method: str, request: dict[str, Any]) -> Answers:
        """Returns every other live node in view (with `mesh` in `params`, of that mesh) with its answer. Raises Refused
        `unknown_mesh`."""
        others = await self._fanout.live_nodes(mapping(params).get("mesh"))
        return await self._fanout.ask(others, method, request)

    async def past(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields the loads that nodes recorded from `from_ms` to `to_ms`; `now_ms` is the caller's time. There is one
        row for each node that sent any, or of whose chain another node holds a copy."""
        span = {key: mapping(params).get(key) for key in ("from_ms", "to_ms", "now_ms")}
        rows = await self._past_loads.own(span) if self._includes_own(params) else []
        answers = await self._call_nodes(params, "own_past", span)
        for member, row in answers.rows():
            name, own = member.record.name, row.get("node_id") == id_text(member.id)
            source = {"node": name, "from_replica": None} if own else {"from_replica": name}
            rows.append({**row, "mesh": member.record.mesh, **source})
        for frame in chunked(self._past_loads.merged(rows), LOADS_PER_FRAME):
            yield {"rows": frame, **answers.missing.fields(), "answered_by": self._context.name}

    async def own_past(self, link: Link, params: Any) -> Any:
        return {"rows": await self._past_loads.own(params)}
