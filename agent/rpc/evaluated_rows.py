"""Gathers the rows of a mesh in the form that is evaluated for alerts, `qd doctor` and the status page."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from agent.core.api.lists import AgentStart
from agent.core.lists import LISTS, WATCHED
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import Listing, Query
from agent.core.lists.problem import Problem, Rank, worst
from agent.core.lists.services import SERVICES, with_services
from discovery.errors import QuarterdeckError

Gather = Callable[[ListSpec, Query], Awaitable[Listing]]


async def judged_rows(
    gather: Gather, spec: ListSpec, mesh: str, *, brief: bool, announced: bool = False
) -> Listing:
    """Returns a list of one mesh. Units and containers stand among the daemons, unless they are stopped: most hosts have
    dozens of those, and they are no problem."""
    query = Query(mesh=mesh, brief=brief, announced=announced)
    if spec is not DAEMONS:
        found = await gather(spec, query)
    else:
        found, services = await asyncio.gather(
            gather(DAEMONS, Query(mesh=mesh, all=True, brief=True, announced=announced)),
            gather(SERVICES, query),
        )
        starts = found.more.get("starts", {})
        unjudged = set(services.missing.names if brief else ())  # what runs there may be in a crash loop
        rows = with_absent_nodes(with_services(found, services.rows).rows)
        found = Listing.join(found, Listing(missing=services.missing, unread=services.unread))
        found.missing.silent.update(
            each.node for each in services.unread if not each.is_absent and each.age_ms is None
        )
        found.missing.silent.update(name for name, start in starts.items() if start.get("incomplete"))
        found.rows = [
            _with_agent_age(row, starts)
            for row in rows
            if row.get("node") not in unjudged or row["state"] != "running"
        ]
    found.rows += spec.more_rows(found.more)
    return found


async def whole_list(gather: Gather, spec: ListSpec, query: Query) -> Listing:
    """Returns a list with the rows that are left out by default. The daemons are those of all nodes, since they move."""
    if spec is not DAEMONS:
        return await gather(spec, query)
    daemons, services = await asyncio.gather(
        gather(DAEMONS, Query(mesh=query.mesh, all=True, brief=True)),
        gather(SERVICES, query),
    )
    starts = daemons.more.get("starts", {})
    found = Listing.join(
        with_services(daemons, services.rows), Listing(missing=services.missing, unread=services.unread)
    )
    found.rows = [_with_agent_age(row, starts) for row in found.rows]
    return found


def _with_agent_age(row: Row, starts: Mapping[str, AgentStart]) -> Row:
    node = row.get("node")
    start = starts.get(node) if isinstance(node, str) else None
    return {**row, "agent_age_ms": start.get("agent_age_ms") if start else None}


async def mesh_problems(
    gather: Gather, mesh: str, role: str | None, *, brief: bool
) -> dict[str, list[Problem]]:
    """Returns the warnings, failures and blind spots of each watched list, as this role may see them. A list that can't be
    gathered has a warning that says so."""

    async def of_list(spec: ListSpec) -> list[Problem]:
        try:
            rows = spec.for_role((await judged_rows(gather, spec, mesh, brief=brief)).rows, role)
        except QuarterdeckError as error:
            return [
                Problem(
                    f"the list of {spec.name}", None, None, Rank.WARNING, "unknown", str(error)
                ).completed()
            ]
        found = (worst(spec.problems(row)) for row in rows)
        return [each for each in found if each.rank >= Rank.WARNING or each.is_blind_spot]

    return dict(zip(WATCHED, await asyncio.gather(*(of_list(LISTS[name]) for name in WATCHED)), strict=True))


def with_absent_nodes(rows: list[Row]) -> list[Row]:
    """Returns the rows of daemons. Those that run nowhere name the dead nodes that had them, if no others are known."""
    had: dict[object, list[object]] = {}
    for row in rows:
        if row.get("last_state"):
            had.setdefault(row.get("name"), []).append(row.get("node_id"))
    return [
        {**row, "absent_nodes": row.get("absent_nodes") or had.get(row.get("name"), [])}
        if row.get("wanted")
        else row
        for row in rows
    ]
