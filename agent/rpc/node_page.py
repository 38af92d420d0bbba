"""The page of one node: everything that this node knows about it, or its last known state after its death.

It is built from gossip, the engine and the journal as they are at that moment.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from typing import cast

import msgspec

from agent.chain.journal.postmortem import PostmortemPage
from agent.context.node_context import NodeContext
from agent.core.api.engine_snapshot import RecentFailure, ReplicaStatus
from agent.core.api.lists import Row
from agent.core.api.node_page import LastSeen, NodePage
from agent.core.lists.failures import FAILURES
from agent.core.rights import OBSERVE
from agent.core.self_test_result import last_self_test
from agent.process.event import Event, blank_event
from agent.process.event_log import wall_ms
from agent.process.installation import running_code
from agent.process.system.interpreter import running_python
from agent.programs.copies.last_copies import LastCopies
from agent.programs.copies.member_fitness import is_draining
from agent.programs.host_report import PART, decode_report
from agent.programs.node_chains import NodeChains
from agent.rpc.local_node import LocalNode
from agent.rpc.node_table import NodeTable
from agent.rpc.resolve import NodeResolver
from discovery.directory import RemoteNode
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim

CODE_TIMEOUT_S = 1.0
"""Time to look for other copies of the code; less than another node waits for the page."""
EVENTS_MAX = 20
PLACEMENT_KINDS = ("placement.",)
UNRELATED_KINDS = (*PLACEMENT_KINDS, "check.")
"""Prefixes of the kinds of events that don't explain the state of the node that recorded them."""
ACTION_KINDS = (*PLACEMENT_KINDS, "daemon.", "daemons.")
"""Prefixes of the kinds of events that tell what a node did, in contrast to its state."""
STATE_KINDS = ("node.state_changed", "node.changed", "node.joined", "build.stale")
"""Kinds of events that are replaced by the more exact transitions in the node's own chain."""
DAEMON_LIVE_KEYS = ("saturation", "until_ms", "intent", "held_back", "status", "resources")
"""Keys of a daemon's row that are unknown for a dead node."""


class NodePages:
    """Builds the pages of nodes."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        *,
        resolver: NodeResolver,
        table: NodeTable,
        local_node: LocalNode,
        chains: NodeChains,
        last_copies: LastCopies,
        name_of: Callable[[int], str],
        counters: Callable[[], Mapping[str, int]],
    ) -> None:
        self._context = context
        self._swim = swim
        self._resolver = resolver
        self._table = table
        self._local_node = local_node
        self._chains = chains
        self._last_copies = last_copies
        self._name_of = name_of
        self._counters = counters

    def member(self, text: str) -> Member:
        """Returns the member with this id (16 hex digits), also this node. Raises Refused if it is unknown or gone."""
        return self._resolver.by_id(text) or self._swim.local

    def page(self, member: Member) -> NodePage:
        """Returns the page of a node: its row, and for this very node also the snapshot of its engine. What only the node
        itself knows is None for another one."""
        me = self._context
        now = time.monotonic()
        is_self = member.id == me.id
        snapshot = self._local_node.document() if is_self else None
        if isinstance(member, RemoteNode):
            # A node that is known only from its run file has no row yet.
            row = self._table.remote_row(member.id, now) or cast(Row, {})
        else:
            row = self._table.row(member, now, history=True)
        python = msgspec.to_builtins(running_python()) if is_self else None
        return {
            "node": {**row, "python": python},
            "daemons": [dict(row) for row in self._local_node.daemons()] if is_self else None,
            "replicas": self._with_held(snapshot["replicas"]) if snapshot else None,
            "peers": snapshot["peers"] if snapshot else None,
            "avoid_list": snapshot["avoid_list"] if snapshot else None,
            "local_maintenance": snapshot["local_maintenance"]
            if snapshot
            else {"state": member.record.maintenance},
            "recently_emitted": snapshot["recently_emitted"] if snapshot else None,
            "recent_failures": snapshot["recent_failures"] if snapshot else None,
            "stats": snapshot["stats"] if snapshot else None,
            "answered_by": me.name,
            "told_by": me.name,
            "age_ms": 0 if is_self else round((now - member.heard_at) * 1000),
            "why": me.events.about(id_text(member.id), EVENTS_MAX, exclude=UNRELATED_KINDS),
            "did": me.events.about(id_text(member.id), EVENTS_MAX, only=ACTION_KINDS) if is_self else None,
            "wants": snapshot["recently_emitted"] if snapshot else None,
            "held_back": snapshot["held_back"] if snapshot else None,
            "local": snapshot["local"] if snapshot else None,
            "backpressure": snapshot["local"]["backpressure"] if snapshot else None,
            "counters": dict(self._counters()) if is_self else None,
            "code": None,
            "self_test": msgspec.to_builtins(last_self_test(me.place.path)) if is_self else None,
        }

    async def page_with_code(self, member: Member) -> NodePage:
        """Returns the page of a node, and for this very node also where its code is installed."""
        if member.id != self._context.id:
            return self.page(member)
        code = await running_code(CODE_TIMEOUT_S)
        return {**self.page(member), "code": msgspec.to_builtins(code)}

    def _with_held(self, replicas: list[ReplicaStatus]) -> list[ReplicaStatus]:
        """Adds to each replica how many holders count, as `qd chains` does: those that are in reach and not drained."""
        members = (self._swim.local, *self._swim.present.values())
        counted = {self._name_of(member.id) for member in members if not is_draining(member)}
        return [{**row, "held": sum(holder in counted for holder in row["holders"])} for row in replicas]

    async def page_of_gone(self, text: str) -> NodePage:
        """Returns the page of a dead node that is out of view. `text` is its name or id, or the beginning of one. Raises
        Refused `unknown` without such a node, and `gone` if no node has its chain or its last report."""
        member = self._resolver.dead_member(text)
        page = await self.page_of_dead(member)
        if "last_seen" not in page and (error := self._resolver.departure(member.id)):
            raise error
        return page

    async def last_seen(self, node: int) -> LastSeen:
        """Returns `last_seen` of a dead node's page; empty if nothing is known of the node."""
        member = self._swim.members.get(node)
        return {} if member is None else (await self.page_of_dead(member)).get("last_seen") or {}

    async def page_of_dead(self, member: Member) -> NodePage:
        """Returns the page of a dead node from a replica of its chain and from its last report. The two travel apart, so
        either may be missing."""
        page = self.page(member)
        node_fields = {"node": member.record.name, "node_id": id_text(member.id), "mesh": self._context.mesh}
        post_mortem: PostmortemPage | None = None
        with contextlib.suppress(Refused):
            latest = await self._chains.replicas.postmortem(member.id)
            post_mortem = latest["page"]
            self._add_post_mortem(page, post_mortem, node_fields)
            page["answered_by"] = page["told_by"] = self._name_of(int(latest["source"], 16))
            page["age_ms"] = latest["age_ms"]
        seen = await last_seen(self._last_copies, member.id, node_fields, post_mortem)
        if member.record.max_role == OBSERVE:  # its last report may be older than the setting
            seen |= {"processes": None, "lines": None, "services": None}
            if seen["failures"]:
                seen["failures"] = FAILURES.for_role(seen["failures"], OBSERVE)
        if post_mortem or seen["age_ms"] is not None:
            page["last_seen"] = seen
        return page

    @staticmethod
    def _add_post_mortem(page: NodePage, post_mortem: PostmortemPage, node_fields: Mapping[str, str]) -> None:
        """Adds the daemons, failures and changes of state that a dead node has recorded to its page."""
        now = wall_ms()
        page["daemons"] = [
            {
                **dict.fromkeys(DAEMON_LIVE_KEYS),
                **daemon,
                **node_fields,
                "age_ms": max(0, now - daemon["at_ms"]),
            }
            for daemon in post_mortem["daemons"]
        ]
        page["recent_failures"] = [
            RecentFailure(
                at_ms=failure["at_ms"],
                source=failure["source"],
                action=failure["action"],
                target=failure["target"],
                reason=failure["reason"],
                retry_after_ms=failure["retry_after_ms"],
                until_ms=failure["until_ms"],
                age_ms=max(0, now - failure["at_ms"]),
            )
            for failure in post_mortem["failures"]
        ]
        transitions: list[Event] = [
            {
                **blank_event(change["at_ms"], "node.state_changed"),
                **change,
                "kind": "node.state_changed",
                "node": node_fields["node"],
                "mesh": node_fields["mesh"],
                "id": node_fields["node_id"],
            }
            for change in post_mortem["trail"]
        ]
        seen = [e for e in page["why"] if e["kind"] not in STATE_KINDS or e["to"] == State.DEAD.word]
        page["why"] = sorted([*transitions, *seen], key=lambda event: event["at_ms"])[-EVENTS_MAX:]
        page["last_vitals"] = post_mortem["vitals"]


async def last_seen(
    copies: LastCopies, node: int, node_fields: Mapping[str, str], post_mortem: PostmortemPage | None
) -> LastSeen:
    """Returns `last_seen` of a dead node's page. Without a report it has the last load that the node recorded. `post_mortem`
    is the summary of its records."""
    vitals = post_mortem["vitals"] if post_mortem else None
    at_ms = vitals.get("at_ms") if vitals else None
    found: LastSeen = {
        "age_ms": None if at_ms is None else max(0, wall_ms() - at_ms),
        "mem": vitals.get("mem") if vitals else None,
        "cpu": vitals.get("cpu") if vitals else None,
        "load": None,
        "disk": vitals.get("disk") if vitals else None,
        "disks": [],
        "processes": [],
        "lines": [],
        "services": None,
        "failures": None,
    }
    if (copy := await copies.find(node, PART)) is not None:
        report = decode_report(copy)
        if report is not None:
            found = {
                "age_ms": copy.age_ms,
                "mem": report.mem,
                "cpu": report.cpu,
                "load": report.load,
                "disk": report.disk,
                "disks": report.disks,
                "processes": [{**row, **node_fields} for row in report.processes],
                "lines": report.lines,
                "services": report.service_rows(node_fields),
                "failures": report.failure_rows(node_fields, copy.age_ms),
            }
    found["commands"] = post_mortem["commands"] if post_mortem else []
    return found
