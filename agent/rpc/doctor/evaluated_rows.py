"""Gathers the rows of a mesh in the form that is evaluated for alerts, `qd doctor` and the status page."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from agent.protocol.api.lists import AgentStart
from agent.protocol.lists import LISTS, WATCHED
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.problem import Problem, Rank, worst
from agent.protocol.lists.services import SERVICES, with_services
from discovery.errors import QuarterdeckError

logger = logging.getLogger(__name__)

type Gather = Callable[[ListSpec, Query], Awaitable[Listing]]


async def gather_for_evaluation(
    gather: Gather, spec: ListSpec, mesh: str, *, brief: bool, announced: bool = False
) -> Listing:
    """Gathers the rows of one list from a mesh, for evaluating problems.

    The list `daemons` also includes systemd units and containers, except for stopped ones: most hosts have dozens of
    those, and they aren't a problem.
    """
    query = Query(mesh=mesh, brief=brief, announced=announced)
    if spec is DAEMONS:
        listing = await _daemons_with_services(gather, query)
    else:
        listing = await gather(spec, query)
    listing.rows += spec.more_rows(listing.more)
    return listing


async def _daemons_with_services(gather: Gather, query: Query) -> Listing:
    daemons, services = await asyncio.gather(
        gather(DAEMONS, Query(mesh=query.mesh, all=True, brief=True, announced=query.announced)),
        gather(SERVICES, query),
    )
    starts = daemons.more.get("starts", {})
    # Without a node's service list, a daemon that appears to be running there may be in a crash loop.
    unverified = set(services.missing.names if query.brief else ())
    rows = with_absent_nodes(with_services(daemons, services.rows).rows)

    listing = Listing.join(daemons, Listing(missing=services.missing, unread=services.unread))
    # A node whose rows are incomplete counts as not responding.
    listing.missing.silent.update(
        source.node for source in services.unread if not source.is_absent and source.age_ms is None
    )
    listing.missing.silent.update(name for name, start in starts.items() if start.get("incomplete"))
    listing.rows = [
        _with_agent_age(row, starts)
        for row in rows
        if row.get("node") not in unverified or row["state"] != "running"
    ]
    return listing


async def whole_list(gather: Gather, spec: ListSpec, query: Query) -> Listing:
    """Gathers a list including the rows that are hidden by default.

    Daemons are gathered from all nodes even if the query selects some, because daemons move between nodes.
    """
    if spec is not DAEMONS:
        return await gather(spec, query)
    daemons, services = await asyncio.gather(
        gather(DAEMONS, Query(mesh=query.mesh, all=True, brief=True)),
        gather(SERVICES, query),
    )
    starts = daemons.more.get("starts", {})
    listing = Listing.join(
        with_services(daemons, services.rows), Listing(missing=services.missing, unread=services.unread)
    )
    listing.rows = [_with_agent_age(row, starts) for row in listing.rows]
    return listing


def _with_agent_age(row: Row, starts: Mapping[str, AgentStart]) -> Row:
    node = row.get("node")
    start = starts.get(node) if isinstance(node, str) else None
    return {**row, "agent_age_ms": start.get("agent_age_ms") if start else None}


async def mesh_problems(
    gather: Gather, mesh: str, role: str | None, *, brief: bool
) -> dict[str, list[Problem]]:
    """Returns the problems in each monitored list, such as the disks, by list name and redacted for `role`.

    A list that can't be gathered gets a single warning with the error.
    """

    async def list_problems(spec: ListSpec) -> list[Problem]:
        try:
            rows = spec.for_role((await gather_for_evaluation(gather, spec, mesh, brief=brief)).rows, role)
        except QuarterdeckError as error:
            logger.debug("gathering the list %s failed: %s", spec.name, type(error).__name__)
            unknown = Problem(f"the list of {spec.name}", None, None, Rank.WARNING, "unknown", str(error))
            return [unknown.completed()]
        problems = (worst(spec.problems(row)) for row in rows)
        return [problem for problem in problems if problem.rank >= Rank.WARNING or problem.is_blind_spot]

    problems_of_lists = await asyncio.gather(*(list_problems(LISTS[name]) for name in WATCHED))
    return dict(zip(WATCHED, problems_of_lists, strict=True))


def with_absent_nodes(rows: list[Row]) -> list[Row]:
    """Returns the daemon rows. Each daemon with too few instances also gets the dead nodes on which it last ran.

    The node ids go into the key `absent_nodes`, unless it already has some.
    """
    dead_nodes_by_daemon: dict[object, list[object]] = {}
    for row in rows:
        if row.get("last_state"):
            dead_nodes_by_daemon.setdefault(row.get("name"), []).append(row.get("node_id"))

    completed = []
    for row in rows:
        if row.get("wanted"):
            absent_nodes = row.get("absent_nodes") or dead_nodes_by_daemon.get(row.get("name"), [])
            completed.append({**row, "absent_nodes": absent_nodes})
        else:
            completed.append(row)
    return completed
