"""Fetches rows that gossip doesn't carry: meshes, and the lists, for which other nodes have to be asked."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

from agent.alerts.alert_details import DetailSources, with_details
from agent.alerts.alert_record import Alert
from agent.alerts.event_rows import failures_for_alerts
from agent.core.lists import LISTS
from agent.core.lists.checks import CHECKS
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.failures import FAILURES
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.services import SERVICES
from agent.core.unanswered import Unanswered
from agent.mesh.federation.federation import Federation
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import BUILTIN
from agent.views.checks import with_line_row
from agent.views.meshes import mesh_rows
from agent.views.registry import SECOND_NAMES, VIEWS
from agent.views.services import with_services


class RemoteRows:
    """Fetches the same rows as `qd view`, for one mesh. `meshes` knows all other meshes. `announced`: the conditions
    for which hosts announce every change."""

    def __init__(
        self,
        mesh: str,
        federation: Federation,
        sources: DetailSources,
        rules: Callable[[], Iterable[AlertRule]],
        announced: Iterable[str],
    ) -> None:
        self._mesh = mesh
        self._federation = federation
        self._sources = sources
        self._gather = sources.gather
        self._rules = rules
        self._announced = frozenset(announced)

    async def with_details(self, alert: Alert) -> Alert:
        """Returns an alert that begins, with what other nodes know of its cause. Takes a few seconds at most."""
        return await with_details(alert, self._sources)

    def is_announced(self, view: str) -> bool:
        """Returns True if hosts announce every change that the rules about a view look at."""
        return set() < self._conditions(view) <= self._announced

    def _is_brief(self, view: str) -> bool:
        """Returns True if only built-in conditions use a view. They are in force all day, and need no costly columns."""
        return self._conditions(view) <= {rule.when for rule in BUILTIN.values()}

    def _conditions(self, view: str) -> set[str]:
        names = [[view], *([second] for second, name in SECOND_NAMES.items() if name == view)]
        return {rule.when for rule in self._rules() if rule.when.split()[:1] in names}

    async def _services(self, brief: bool) -> Listing:
        """Returns the services of all hosts. Only the brief list keeps the failed ones while systemd or a container engine
        doesn't answer, so it fills the gaps of the other."""
        found = await self._gather(SERVICES, Query(mesh=self._mesh, brief=brief))
        gaps = {note.node for note in found.notes}
        if gaps and not brief:
            known = await self._gather(SERVICES, Query(mesh=self._mesh, brief=True))
            listed = {(row["node"], row["kind"], row["name"]) for row in found.rows}
            found.rows += [
                r for r in known.rows if r["node"] in gaps and (r["node"], r["kind"], r["name"]) not in listed
            ]
            found.missing = Unanswered.read(found.missing.fields(), known.missing.fields())
        return found

    async def rows(self, view: str) -> tuple[list[Any], set[str]]:
        """Returns the rows of a view, and the names of nodes that didn't answer.

        Units and containers that are stopped are left out: most hosts have dozens of them, and they are no
        trouble.
        """
        now = time.monotonic()
        if view == "meshes":
            with self._federation.directory_client.reading():
                await self._federation.directory_client.ready()
            return list(mesh_rows(self._federation.rows(), now)), set()
        spec, brief = LISTS[view], self._is_brief(view)
        found = await self._gather(spec, Query(mesh=self._mesh, all=spec is DAEMONS, brief=brief))
        silent = set(found.missing.names)
        if spec is DAEMONS:
            services = await self._services(brief)
            found.rows = with_absent_nodes(with_services(found, services.rows).rows)
            silent.update(services.missing.names)
            starts = found.more.get("starts", {})
            silent.update(name for name, start in starts.items() if start.get("incomplete"))
            ages_ms = {name: start.get("agent_age_ms") for name, start in starts.items()}
            found.rows = [{**row, "agent_age_ms": ages_ms.get(row.get("node"))} for row in found.rows]
            unjudged = set(services.missing.names if brief else ())  # what runs there may be in a crash loop
            found.rows = [
                row for row in found.rows if row.get("node") not in unjudged or row["state"] != "running"
            ]
        if spec is CHECKS:
            found = with_line_row(found)
        rows = VIEWS[view].items(found.rows, now)
        if spec is FAILURES:
            everybody_here = not silent and self._federation.inventory.is_everybody_here()
            rows = failures_for_alerts(rows, now, everybody_here=everybody_here)
        return rows, silent


def with_absent_nodes(rows: list[Row]) -> list[Row]:
    """Returns the rows of daemons. Those that run nowhere name the dead nodes that had them, if no others are known."""
    had: dict[Any, list[Any]] = {}
    for row in rows:
        if row.get("last_state"):
            had.setdefault(row.get("name"), []).append(row.get("node_id"))
    return [
        {**row, "absent_nodes": row.get("absent_nodes") or had.get(row.get("name"), [])}
        if row.get("wanted")
        else row
        for row in rows
    ]
