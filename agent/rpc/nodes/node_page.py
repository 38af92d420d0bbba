"""Builds the detail page of a node from gossip, the engine and the journal. A dead node's page has its last known state."""

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import cast

import msgspec

from agent.chain.journal.postmortem import PostmortemPage
from agent.context.node_context import NodeContext
from agent.operations.node_chains import NodeChains
from agent.protocol.api.engine_snapshot import EngineSnapshot, RecentFailure, ReplicaStatus
from agent.protocol.api.lists import Row
from agent.protocol.api.node_page import LastSeen, NodePage
from agent.protocol.lists.failures import FAILURES
from agent.protocol.rights import OBSERVE
from agent.protocol.self_test_result import last_self_test
from agent.rpc.local_node import LocalNode
from agent.rpc.nodes.node_table import NodeTable
from agent.rpc.routing.resolve import NodeResolver
from agent.storage.host_report import PART, decode_report
from agent.storage.last_copies import LastCopies
from agent.storage.member_fitness import is_draining
from agent.system.install.installation import running_code
from agent.system.install.interpreter import running_python
from agent.system.runtime.event import Event, blank_event
from agent.system.runtime.event_log import wall_ms
from discovery.directory import RemoteNode
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim

logger = logging.getLogger(__name__)

CODE_TIMEOUT_S = 1.0
"""Timeout for finding other installations of Quarterdeck. It is shorter than the timeout of a forwarded page request."""
EVENTS_MAX = 20
PLACEMENT_KINDS = ("placement.",)
UNRELATED_KINDS = (*PLACEMENT_KINDS, "check.")
"""Prefixes of the kinds of events that don't explain the state of the node that recorded them."""
ACTION_KINDS = (*PLACEMENT_KINDS, "daemon.", "daemons.")
"""Prefixes of the event kinds that describe a node's actions, as opposed to its state."""
STATE_KINDS = ("node.state_changed", "node.changed", "node.joined", "build.stale")
"""Event kinds that a dead node's page omits, because the node's journal has more precise state transitions."""
DAEMON_LIVE_KEYS = ("saturation", "until_ms", "intent", "held_back", "status", "resources")
"""Keys of a daemon's row that are unknown for a dead node."""


@dataclass
class NodePages:
    """Builds the detail pages that `qd node` and the console show, for live and dead nodes."""

    context: NodeContext
    swim: Swim
    resolver: NodeResolver
    table: NodeTable
    local_node: LocalNode
    chains: NodeChains
    last_copies: LastCopies
    name_of: Callable[[int], str]
    counters: Callable[[], Mapping[str, int]]

    def member(self, text: str) -> Member:
        """Returns the member with this hex id, which may be this node. Raises Refused if the node is unknown or gone."""
        return self.resolver.by_id(text) or self.swim.local

    def page(self, member: Member) -> NodePage:
        """Returns a node's page from local data. The fields that come from the engine are None for any other node."""
        context = self.context
        now = time.monotonic()
        is_self = member.id == context.id
        if isinstance(member, RemoteNode):
            # A node that is known only from its run file has no row yet.
            row = self.table.remote_row(member.id, now) or cast(Row, {})
        else:
            row = self.table.row(member, now, history=True)

        page: NodePage = {
            "node": {**row, "python": None},
            "daemons": None,
            "replicas": None,
            "peers": None,
            "avoid_list": None,
            "local_maintenance": {"state": member.record.maintenance},
            "recently_emitted": None,
            "recent_failures": None,
            "stats": None,
            "answered_by": context.name,
            "told_by": context.name,
            "age_ms": 0 if is_self else round((now - member.heard_at) * 1000),
            "why": context.events.about(id_text(member.id), EVENTS_MAX, exclude=UNRELATED_KINDS),
            "did": None,
            "wants": None,
            "held_back": None,
            "local": None,
            "backpressure": None,
            "counters": None,
            "code": None,
            "self_test": None,
        }
        if is_self:
            self._add_local_state(page, self.local_node.document())
        return page

    def _add_local_state(self, page: NodePage, snapshot: EngineSnapshot) -> None:
        """Fills in the fields that are available only on this node's own page."""
        context = self.context
        page["node"]["python"] = msgspec.to_builtins(running_python())
        page["daemons"] = [dict(row) for row in self.local_node.daemons()]
        page["replicas"] = self._with_holder_counts(snapshot["replicas"])
        page["peers"] = snapshot["peers"]
        page["avoid_list"] = snapshot["avoid_list"]
        page["local_maintenance"] = snapshot["local_maintenance"]
        page["recently_emitted"] = snapshot["recently_emitted"]
        page["recent_failures"] = snapshot["recent_failures"]
        page["stats"] = snapshot["stats"]
        page["did"] = context.events.about(id_text(context.id), EVENTS_MAX, only=ACTION_KINDS)
        page["wants"] = snapshot["recently_emitted"]
        page["held_back"] = snapshot["held_back"]
        page["local"] = snapshot["local"]
        page["backpressure"] = snapshot["local"]["backpressure"]
        page["counters"] = dict(self.counters())
        page["self_test"] = msgspec.to_builtins(last_self_test(context.folder.path))

    async def page_with_code(self, member: Member) -> NodePage:
        """Returns a node's page. This node's own page also shows where its code is installed."""
        if member.id != self.context.id:
            return self.page(member)
        code = await running_code(CODE_TIMEOUT_S)
        return {**self.page(member), "code": msgspec.to_builtins(code)}

    def _with_holder_counts(self, replicas: list[ReplicaStatus]) -> list[ReplicaStatus]:
        """Adds `held` to each replicated item: the number of live, non-draining nodes that store it, as in `qd chains`."""
        members = (self.swim.local, *self.swim.present.values())
        usable_holders = {self.name_of(member.id) for member in members if not is_draining(member)}
        return [
            {**row, "held": sum(holder in usable_holders for holder in row["holders"])} for row in replicas
        ]

    async def page_of_evicted(self, text: str) -> NodePage:
        """Returns the page of a dead node that was evicted from the member list. `text` is its name or id, or a prefix.

        Raises Refused `unknown` if there is no such node, and `gone` if no node stores its journal or its last report.
        """
        member = self.resolver.dead_member(text)
        page = await self.page_of_dead(member)
        if "last_seen" not in page:
            self.resolver.raise_if_departed(member.id)
        return page

    async def last_seen(self, node: int) -> LastSeen:
        """Returns a dead node's last known metrics, processes and log lines, or an empty dict if there are none."""
        member = self.swim.members.get(node)
        return {} if member is None else (await self.page_of_dead(member)).get("last_seen") or {}

    async def page_of_dead(self, member: Member) -> NodePage:
        """Returns a dead node's page from the copies of its journal and of its last host report.

        The two are replicated separately, so either may be missing.
        """
        page = self.page(member)
        node_fields = {"node": member.record.name, "node_id": id_text(member.id), "mesh": self.context.mesh}
        post_mortem: PostmortemPage | None = None
        with log_and_ignore(logger, "reading a dead node's journal", Refused):
            latest = await self.chains.replicas.postmortem(member.id)
            post_mortem = latest["page"]
            self._add_post_mortem(page, post_mortem, node_fields)
            page["answered_by"] = page["told_by"] = self.name_of(int(latest["source"], 16))
            page["age_ms"] = latest["age_ms"]

        last_seen = await _read_last_seen(self.last_copies, member.id, node_fields, post_mortem)
        if member.record.max_role == OBSERVE:  # its last report may be older than the setting
            last_seen |= {"processes": None, "lines": None, "services": None}
            if last_seen["failures"]:
                last_seen["failures"] = FAILURES.for_role(last_seen["failures"], OBSERVE)
        if post_mortem or last_seen["age_ms"] is not None:
            page["last_seen"] = last_seen
        return page

    @staticmethod
    def _add_post_mortem(page: NodePage, post_mortem: PostmortemPage, node_fields: Mapping[str, str]) -> None:
        """Fills in a dead node's page with the daemons, failures and state changes from its journal."""
        now_ms = wall_ms()
        page["daemons"] = [
            {
                **dict.fromkeys(DAEMON_LIVE_KEYS),
                **daemon,
                **node_fields,
                "age_ms": max(0, now_ms - daemon["at_ms"]),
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
                age_ms=max(0, now_ms - failure["at_ms"]),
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
        observed = [
            event
            for event in page["why"]
            if event["kind"] not in STATE_KINDS or event["to"] == State.DEAD.word
        ]
        page["why"] = sorted([*transitions, *observed], key=lambda event: event["at_ms"])[-EVENTS_MAX:]
        page["last_vitals"] = post_mortem["vitals"]


async def _read_last_seen(
    copies: LastCopies, node: int, node_fields: Mapping[str, str], post_mortem: PostmortemPage | None
) -> LastSeen:
    """Returns the section `last_seen` of a dead node's page from the node's last host report.

    Without a report, falls back to the last metrics in `post_mortem`, the summary of the node's journal.
    """
    vitals = post_mortem["vitals"] if post_mortem else None
    at_ms = vitals.get("at_ms") if vitals else None
    last_seen: LastSeen = {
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

    copy = await copies.find(node, PART)
    if copy is not None and (report := decode_report(copy)) is not None:
        last_seen = {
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
    last_seen["commands"] = post_mortem["commands"] if post_mortem else []
    return last_seen
