"""Checks the routes of a new spec against the contacts, hosts and checks of a mesh."""

import logging
from collections.abc import Sequence

from agent.protocol.lists.checks import CHECKS, ports_of
from agent.protocol.lists.contacts import CONTACTS
from agent.protocol.lists.listing import Query
from agent.spec.route_plan import MeshFacts, route_warnings
from agent.spec.route_rules import broken_routes, unknown_contact
from agent.spec.selector import SelectableNode, Selector, read_selector
from agent.spec.spec_file import FleetSpec
from discovery.errors import QuarterdeckError
from discovery.identity import id_text
from tui.client.client import Client

logger = logging.getLogger(__name__)


async def route_refusal(client: Client, mesh: str, spec: FleetSpec) -> str:
    """Returns an error message if a route names an unusable contact. Empty otherwise, or if contacts can't be listed."""
    contacts = await _fetch_contacts(client, mesh)
    return "" if contacts is None else unknown_contact(spec.route, contacts)


async def preview_routes(
    client: Client, mesh: str, old: FleetSpec, new: FleetSpec, nodes: Sequence[SelectableNode], now_ms: int
) -> list[str]:
    """Returns the warnings about a change of routes."""
    contacts = await _fetch_contacts(client, mesh)
    if contacts is None:
        return [
            f"no preview of routes: can't list the contacts of mesh {mesh}; specify one of its hosts with --via"
        ]
    hosts = list(filter(Selector().matches, nodes))
    hosts_by_check = await _hosts_by_check(client, mesh, new, hosts)
    changes = route_warnings(old, new, MeshFacts(contacts, hosts, hosts_by_check, now_ms))
    return [*broken_routes(new.route, contacts), *changes]


async def _fetch_contacts(client: Client, mesh: str) -> dict[str, bool] | None:
    if client.mesh != mesh:
        return None
    try:
        rows = (await client.fetch(CONTACTS, Query(mesh=mesh))).rows
    except QuarterdeckError as error:
        logger.debug("listing the contacts failed with %s", type(error).__name__)
        return None
    return {row.name: row.builtin for row in rows if not row.ping_ms}


async def _hosts_by_check(
    client: Client, mesh: str, spec: FleetSpec, hosts: Sequence[SelectableNode]
) -> dict[str, list[SelectableNode]]:
    """Returns the hosts that each check belongs to. The host behind a new URL is unknown until its first probe."""
    try:
        rows = (await client.fetch(CHECKS, Query(mesh=mesh))).rows if spec.check else []
    except QuarterdeckError as error:
        logger.debug("listing the checks failed with %s", type(error).__name__)
        rows = []
    by_id = {id_text(host.id): host for host in hosts}
    hosts_by_name = {}
    for row in rows:
        ids = {host.node_id for host in row.hosts} | {port.partition(":")[0] for port in ports_of(row)}
        hosts_by_name[row.name] = [by_id[node_id] for node_id in ids if node_id in by_id]
    for check in spec.check:
        if check.on and not check.url:
            hosts_by_name[check.name] = list(filter(read_selector(check.on).matches, hosts))
    return hosts_by_name
