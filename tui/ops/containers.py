"""Resolves `HOST/PROJECT`, `HOST/PROJECT/SERVICE` and `HOST/CONTAINER` to the containers that a host reports."""

import logging

from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.services import SERVICES, ListedService
from discovery.errors import LinkClosed, QuarterdeckError, Refused
from discovery.wording import some_names
from tui.model.services.compose_projects import project_containers
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

PROJECT_PREFIX = "project:"
"""Selects a project even if a service has the same name."""


async def _list_services(client: Client, node_id: str, *units: str) -> Listing[ListedService]:
    """Lists a host's daemons and containers, and only the named units: reading all units is slow."""
    return await client.fetch(SERVICES, Query(nodes=(node_id,), all=True, usage=False, units=units))


def names_project(name: str) -> bool:
    """Returns True for `project:NAME` and `PROJECT/SERVICE`, the forms that can only name containers of Docker Compose."""
    return name.startswith(PROJECT_PREFIX) or name.find("/") > 0


async def plain_service_name(client: Client, node_id: str, name: str) -> str:
    """Resolves `project:NAME` or `PROJECT/SERVICE` to the name of its only container. Other names are unchanged.

    Raises Refused if there are several such containers, or none.
    """
    if not names_project(name):
        return name
    containers = await find_project(client, node_id, name)
    if len(containers) > 1:
        choices = some_names([container.name for container in containers])
        raise Refused("ambiguous", f"{name}: has several containers; name one of them: {choices}")
    return containers[0].wanted_as or f"container:{containers[0].name}"


async def find_project(client: Client, node_id: str, name: str) -> list[ListedService]:
    """Returns the containers of the Compose project `name` in start order, or an empty list if `name` is not a project.

    For a plain name, a unit, daemon or container of that name takes precedence. For `project:NAME` and `PROJECT/SERVICE`,
    raises Refused if nothing matches.
    """
    if names_project(name):
        return _require_project(await _list_services(client, node_id), name.removeprefix(PROJECT_PREFIX))
    if ":" in name:
        return []
    try:
        listing = await _list_services(client, node_id, name, f"{name}.service")
    except LinkClosed:
        raise
    except QuarterdeckError as error:  # the request that uses the name reports its own error
        logger.debug("can't look for a project %s: %s", name, error)
        return []
    services = [service for service in listing.rows if service.kind != "guest"]
    members = project_containers(services, name)
    if not members or any(service.name in (name, f"{name}.service") for service in services):
        return []
    if any(not source.is_absent for source in listing.unread):
        logger.debug("%s may be a service of a manager that didn't respond", name)
        return []
    if await client.full_service_name(node_id, name) != name:  # the host resolves the name to a unit
        return []
    return members


def _require_project(listing: Listing[ListedService], project: str) -> list[ListedService]:
    members = project_containers(listing.rows, project)
    if members:
        return members
    if listing.missing.names or any(not source.is_absent for source in listing.unread):
        raise Refused(
            "no_answer", f"{project}: the host's containers can't be listed; `qd services` says why"
        )
    noun = "service" if "/" in project else "project"
    raise Refused("unknown", f"{project}: no such Compose {noun}; `qd services --all` lists the containers")


async def find_container(client: Client, node_id: str, node: str, name: str) -> tuple[str, str | None]:
    """Returns (container name, engine) for a running container. Raises Refused if `name` matches none or several.

    If the agent can't list the containers, returns (`name`, None), because a shell has to work while the agent is down.
    """
    try:
        listing = await _list_services(client, node_id)
    except QuarterdeckError as error:
        logger.debug("can't look up container %s: %s", name, error)
        return name, None
    matches = _matching_containers(listing, name)
    if len(matches) > 1:
        choices = some_names([f"{node}/{container.name}" for container in matches])
        raise Refused(
            "ambiguous", f"{node}/{name}: a Compose project; choose one of its containers: {choices}"
        )
    if not matches:
        if listing.missing.names or listing.unread or listing.notes:
            return name, None  # the operator may see containers that the agent can't
        raise Refused("unknown", f"{node}/{name}: no such container; `qd services {node} --all` lists them")
    container = matches[0]
    if container.state in ("stopped", "failed") and not container.ago_ms:
        label = f"{node}/{container.name}"
        raise Refused("not_running", f"{label}: the container is not running; `qd start {label}` starts it")
    return container.name, container.engine


def _matching_containers(listing: Listing[ListedService], name: str) -> list[ListedService]:
    """Looks up containers by their own name, then by their name in the spec, then by their Compose project."""
    containers = [service for service in listing.rows if service.kind == "container"]
    return (
        [container for container in containers if container.name == name]
        or [container for container in containers if container.wanted_as == name]
        or project_containers(containers, name)
    )
