"""Methods about the changes of hosts. Each node reads its own journal; for a node that is gone, the holders of its journal
answer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Any

from agent.core.chain.journal.load_records import Source, records
from agent.core.chain.verify import Feed
from agent.core.node_context import NodeContext
from agent.engine.node_chains import NodeChains
from agent.host.changes.change import Change, row_of
from agent.host.changes.journal_reader import READ_KINDS, JournalChanges
from agent.host.changes.tracker import ChangeTracker
from agent.host.services.host_services import HostServices
from agent.mesh.network.call_params import ROWS_A_FRAME, chunked, mapping
from agent.process.event_log import wall_ms
from agent.rpc.fanout import ROWS_PER_NODE, Answers, Fanout
from agent.rpc.load_history import copied_feeds, departed_feeds
from agent.rpc.member_rows import Row
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.levels import too_old
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.swim import Swim

OWN_METHOD = "own_changes"
DAY_MS = 24 * 3_600_000
KEPT_MS = 30 * DAY_MS
CHECK_TIMEOUT_S = 2.0
CALL_TIMEOUT_S = 6.0
COPY_TIMEOUT_S = 3.0
"""Time for the copies of a departed node's journal, if this node has none."""
NEWER_TIMEOUT_S = 1.0
"""Time for copies that may be newer than the one here."""
FAR_MS = 2**53
BY_OPERATOR = frozenset(("command", "copy"))
"""Kinds of changes that concern a node, and not its whole host."""


class ChangeMethods:
    """Methods `changes` and `own_changes`. `is_well()`: True if this node has no trouble."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        fanout: Fanout,
        chains: NodeChains,
        *,
        name_of: Callable[[int], str],
        host_services: HostServices,
        is_well: Callable[[], Awaitable[bool]],
        is_reporter: Callable[[], bool],
    ) -> None:
        self._context = context
        self._swim = swim
        self._fanout = fanout
        self._chains = chains
        self._name_of = name_of
        self._is_well = is_well
        self._is_reporter = is_reporter
        self.tracker = ChangeTracker(context, is_reporter=is_reporter, images=lambda: host_services.images)
        self._check: asyncio.Task[None] | None = None

    def methods(self) -> dict[str, Handler]:
        return {"changes": self.changes, OWN_METHOD: self.own_changes}

    async def own_changes(self, link: Link, params: Any) -> Any:
        """Returns `{"rows", "well"}`: the changes since `since_ms` that this node knows, of itself and of departed nodes, or
        of those in `nodes`. With `same`, `[kind, subject, to]` of some changes, only those."""
        since_ms, selected = _parse(params)
        rows = await self.known_rows(since_ms, selected, looks=True)
        same = mapping(params).get("same")
        if isinstance(same, list):
            wanted = {tuple(each) for each in same if isinstance(each, list | tuple)}
            rows = [row for row in rows if identity(row) in wanted]
        return {"rows": rows[-ROWS_PER_NODE:], "well": await self._is_well()}

    async def changes(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields the changes since `since_ms`, oldest first: of all nodes of this mesh, or of those in `nodes`."""
        since_ms, selected = _parse(params)
        me = self._context
        if mapping(params).get("mesh") not in (None, me.mesh):
            raise Refused(
                "unknown_mesh", f"changes: {me.name} is a node of mesh {me.mesh} and knows only its changes"
            )
        members = self._fanout.live_members()
        live = {id_text(member.id) for member in members} | {id_text(me.id)}
        if selected is not None and selected <= live:
            members = [member for member in members if id_text(member.id) in selected]
        request = {"since_ms": since_ms, "nodes": None if selected is None else sorted(selected)}
        own, answers = await asyncio.gather(
            self.known_rows(since_ms, selected, looks=True), self.call(members, request)
        )
        rows = merge([*own, *self.spec_rows(since_ms, selected)], answers)
        notes = [{"node": name, "text": too_old(to="note changes")} for name in sorted(answers.missing.old)]
        missing = answers.missing.fields(old_is_silent=False)
        for part in chunked(rows, ROWS_A_FRAME):
            yield {"rows": part, **missing, "notes": notes, "answered_by": me.name}
            notes = []

    async def call(
        self, members: Iterable[Member], request: dict[str, Any], timeout_s: float = CALL_TIMEOUT_S
    ) -> Answers:
        """Returns the answer of each of these nodes to `own_changes`."""
        return await self._fanout.ask(members, OWN_METHOD, request, timeout_s)

    async def known_rows(
        self, since_ms: int, selected: frozenset[str] | None, *, looks: bool = False
    ) -> list[Row]:
        """Returns the changes of this node, and of departed nodes whose journals it holds; of `selected` nodes also if they
        seem alive, because the caller may know of a death earlier. `looks`: it looks for new ones first."""
        rows: list[Row] = []
        if selected is None or id_text(self._context.id) in selected:
            rows += await self.own_rows(since_ms, of_host=selected is not None, looks=looks)
        store = self._chains.store
        for node, feed in departed_feeds(self._swim, store) if selected is None else copied_feeds(store):
            if selected is None or id_text(node) in selected:
                rows += self._rows(node, await _read(store, feed, since_ms))
        return rows

    async def departed_rows(self, since_ms: int, node: str) -> list[Row]:
        """Returns the changes of a departed node, from all copies of its journal: the one here may be old, or missing."""
        here = await self.known_rows(since_ms, frozenset([node]))
        request = {"since_ms": since_ms, "nodes": [node]}
        timeout_s = NEWER_TIMEOUT_S if here else COPY_TIMEOUT_S
        return merge(here, await self.call(self._fanout.live_members(), request, timeout_s))

    async def own_rows(self, since_ms: int, *, of_host: bool, looks: bool = False) -> list[Row]:
        """Returns the changes that this node has noted. With `of_host` also those that another node notes for this
        host."""
        if looks:
            await self._check_now()
        journal = self._chains.journal
        self._context.journal.flush()
        rows = self._rows(self._context.id, await _read(journal, journal.feed(), since_ms))
        if of_host and (reporter := self._reporter()) is not None:
            request = {"since_ms": since_ms, "nodes": [id_text(reporter.id)]}
            answers = await self.call([reporter], request)
            mine = {"node": self._context.name, "node_id": id_text(self._context.id)}
            rows += [
                {**row, **mine}
                for _, row in answers.rows()
                if is_change(row) and row["kind"] not in BY_OPERATOR
            ]
        return rows

    def _reporter(self) -> Member | None:
        """Returns the other node that notes the changes of this host, if this one doesn't."""
        if self._is_reporter():
            return None
        host = self._swim.local.record.host
        there = [
            member
            for member in self._fanout.live_members()
            if member.record.host == host and member.record.kind != "console"
        ]
        return min(there, key=lambda member: member.id, default=None)

    async def _check_now(self) -> None:
        """Looks for changes at once. A look that takes longer goes on, and is not waited for."""
        await self._is_well()  # lists the containers, too, with their images
        if self._check is None or self._check.done():
            self._check = asyncio.create_task(self.tracker.check())
        await asyncio.wait({self._check}, timeout=CHECK_TIMEOUT_S)

    def _rows(self, node: int, changes: Iterable[Change]) -> list[Row]:
        about = {"node": self._name_of(node), "node_id": id_text(node), "mesh": self._context.mesh}
        return [{**row_of(change), **about} for change in changes]

    def spec_rows(self, since_ms: int, selected: frozenset[str] | None) -> list[Row]:
        """Returns the specs that were applied: each once, at the node that took it, or at each selected node."""
        rows: list[Row] = []
        before: str | None = None
        for spec in self._chains.admin.state().specs:
            if spec.at_ms >= since_ms:
                change = Change(spec.at_ms, "spec", spec.op_id, before, spec.op_id, spec.by)
                for node in (
                    [spec.position.node] if selected is None else [int(each, 16) for each in selected]
                ):
                    rows += self._rows(node, [change])
            before = spec.op_id
        return rows


async def _read(source: Source, feed: Feed, since_ms: int) -> list[Change]:
    """Returns the changes in a journal. It pauses while it reads, so that the node can do other work."""
    found = JournalChanges(since_ms)
    for record in records(
        source, feed.chain, feed.writer, feed.base, feed.head, since_ms, FAR_MS, READ_KINDS
    ):
        if record is None:
            await asyncio.sleep(0)
        else:
            found.add(record)
    return found.changes()


def _parse(params: Any) -> tuple[int, frozenset[str] | None]:
    """Returns the time since when changes are wanted, and the ids of the wanted nodes."""
    since_ms, nodes = mapping(params).get("since_ms"), mapping(params).get("nodes")
    if since_ms is not None and (not isinstance(since_ms, int) or not 0 <= since_ms < FAR_MS):
        raise RemoteError("since_ms: a time in milliseconds expected")
    wanted = frozenset(str(node) for node in nodes) if isinstance(nodes, list) else None
    try:
        for node in wanted or ():
            int(node, 16)
    except ValueError as why:
        raise RemoteError("nodes: ids expected") from why
    return max(since_ms if since_ms is not None else wall_ms() - DAY_MS, wall_ms() - KEPT_MS), wanted


def merge(rows: Iterable[Row], answers: Answers) -> list[Row]:
    """Returns these changes and those in the answers, each once, oldest first."""
    found = [*rows, *(row for _, row in answers.rows() if is_change(row))]
    unique = {(row["node_id"], row["at_ms"], *identity(row)): row for row in found}
    return sorted(unique.values(), key=lambda row: row["at_ms"])


def identity(row: Mapping[str, Any]) -> tuple[Any, ...]:
    """Returns what equal changes on two hosts have in common."""
    return row["kind"], row["subject"], row["to"]


def is_change(row: Mapping[str, Any]) -> bool:
    return (
        isinstance(row.get("at_ms"), int)
        and all(isinstance(row.get(key), str) for key in ("node_id", "kind", "subject", "text"))
        and "to" in row
    )
