"""Fetches the data for alert rules that gossip doesn't carry: other meshes, and lists such as services."""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from agent.alerts.collect.alert_details import DetailSources, with_details
from agent.alerts.collect.event_rows import failures_for_alerts
from agent.alerts.collect.mesh_source import MeshSource
from agent.alerts.collect.view_row import ViewRow, WholeList
from agent.alerts.records.alert_record import Alert
from agent.mesh.federation.federation import Federation
from agent.protocol.lists import LISTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.disks import DISKS
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Query
from agent.protocol.lists.problem import Problem
from agent.rpc.doctor.evaluated_rows import gather_for_evaluation, whole_list
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import BUILTIN
from agent.system.runtime.ticker import is_node_idle
from agent.views.registry import VIEW_SYNONYMS, VIEWS
from discovery.errors import QuarterdeckError

logger = logging.getLogger(__name__)

WHOLE_EVERY_S = 30.0
_BUILTIN_CONDITIONS = frozenset(rule.when for rule in BUILTIN.values())


class _Whole(NamedTuple):
    """A cached copy of a list that includes healthy rows, used to decide whether alerts have resolved.

    `wanted` has the (node id, subject) of each of these alerts. `first_s` is when they first needed the list, and
    `read_s` is when the list was last fetched.
    """

    wanted: frozenset[tuple[str | None, str]]
    first_s: float
    read_s: float
    found: WholeList


class RemoteRows:
    """Fetches the same rows as `qd view`, for one mesh.

    The attribute `meshes` supplies the rows for rules with which this mesh monitors other meshes.
    """

    def __init__(
        self,
        mesh: str,
        federation: Federation,
        sources: DetailSources,
        rules: Callable[[], Iterable[AlertRule]],
    ) -> None:
        self._mesh = mesh
        self._federation = federation
        self.meshes = MeshSource(federation)
        self._sources = sources
        self._rules = rules
        self._whole: dict[str, _Whole] = {}

    async def with_details(self, alert: Alert, ports: Collection[str] = ()) -> Alert:
        """Returns a copy of the alert with details about its cause, fetched from other nodes within a few seconds."""
        return await with_details(alert, self._sources, ports)

    def is_announced(self, view: str) -> bool:
        """Returns True if hosts announce every change that matters to the view's rules, so polling may slow down."""
        if view == "meshes":
            return self.is_brief(view) and not self.meshes.has_others
        if view in LISTS and not LISTS[view].announces_changes and not is_node_idle():
            return False
        return bool(self._conditions(view)) and self.is_brief(view)

    def is_brief(self, view: str) -> bool:
        """Returns True if only built-in rules use the view, so that a cheap, filtered list is enough."""
        return self._conditions(view) <= _BUILTIN_CONDITIONS

    def _conditions(self, view: str) -> set[str]:
        names = [[view], *([second] for second, name in VIEW_SYNONYMS.items() if name == view)]
        return {rule.when for rule in self._rules() if rule.when.split()[:1] in names}

    async def rows(self, view: str, *, announced: bool = False) -> tuple[Sequence[ViewRow], set[str]]:
        """Returns a view's rows, and the names of the nodes that didn't respond.

        `announced` means that hosts announce all relevant changes, so unchanged hosts needn't be queried.
        """
        now = time.monotonic()
        if view == "meshes":
            return await self.meshes.rows(only_watched=self.is_brief(view)), set()
        spec = LISTS[view]
        found = await gather_for_evaluation(
            self._sources.gather, spec, self._mesh, brief=self.is_brief(view), announced=announced
        )
        rows = VIEWS[view].items(spec.split_rows(found.rows), now)
        silent = set(found.missing.names)
        if spec is FAILURES:
            everybody_here = not silent and self._federation.inventory.are_all_hosts_accounted_for()
            rows = failures_for_alerts(rows, now, everybody_here=everybody_here)
        return rows, silent

    async def whole_list(self, view: str, alerts: Collection[Alert | Problem]) -> WholeList:
        """Returns a view's rows including healthy objects, to decide whether the given alerts have resolved.

        The request is expensive, so the result is cached. The longer the same alerts stay undecided, the less often the
        cache is refreshed. An example is the alert about a timer's failed job while that job is running again.
        """
        wanted = frozenset((each.node_id, each.subject) for each in alerts)
        now = time.monotonic()
        last = self._whole.pop(view, None)
        if not wanted:
            return WholeList()
        first_s = last.first_s if last is not None and last.wanted == wanted else now
        if last is None or now - last.read_s >= min(WHOLE_EVERY_S, (now - first_s) / 3):
            last = _Whole(wanted, first_s, now, await self._read_whole(LISTS[view], alerts))
        self._whole[view] = last
        return last.found

    async def _read_whole(self, spec: ListSpec, alerts: Collection[Alert | Problem]) -> WholeList:
        nodes = {each.node_id or "" for each in alerts}
        asked = tuple(sorted(nodes)) if spec.fan_out != "none" and all(nodes) else None
        try:
            units = tuple({each.subject for each in alerts}) if spec is DAEMONS else None
            found = await whole_list(
                self._sources.gather, spec, Query(mesh=self._mesh, nodes=asked, all=True, units=units)
            )
        except QuarterdeckError as error:
            logger.debug("reading the list %s failed: %s", spec.name, type(error).__name__)
            return WholeList(is_incomplete=True)
        gaps = {(each.node, each.source) for each in found.unread if not each.is_absent}
        # Each file system is a source of its own, which is named after its mount point.
        unread_mounts = {(node, source) for node, source in gaps if spec is DISKS and source.startswith("/")}
        unsure = {node for node, _ in gaps - unread_mounts} | set(found.missing.names)
        return WholeList(
            VIEWS[spec.name].items(spec.split_rows(found.rows), time.monotonic()),
            unsure,
            bool(found.missing.silent),
            unread_mounts,
        )
