"""Reads Compose projects, and the order in which their containers start, from container labels."""

from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

import msgspec

from agent.host.services.containers.container_inspection import Container
from agent.host.services.service import Service

PREFIX = "com.docker.compose."
"""Label prefix of Docker Compose. podman-compose sets most of the same labels."""


def project_of(container: Container) -> str | None:
    """Returns the name of a container's Compose project, or None."""
    # An image that Compose built has the labels `project`, `service` and `version`, and `docker run` inherits them.
    is_created_by_compose = any(
        _label(container, key) for key in ("config-hash", "container-number", "oneoff")
    )
    if _label(container, "version") and not is_created_by_compose:
        return None
    return _label(container, "project") or container.label("io.podman.compose.project") or None


def service_of(container: Container) -> str | None:
    """Returns a container's Compose service name, which is its host name within the project, or None."""
    if project_of(container) is None or _label(container, "oneoff") == "True":
        return None
    return _label(container, "service") or None


def compose_files(container: Container) -> tuple[str, ...]:
    """Returns the paths of the Compose files and environment files from which a container was created."""
    folder = _label(container, "project.working_dir")
    if not folder or project_of(container) is None:
        return ()
    env_files = _label(container, "project.environment_file") or ".env"
    names = f"{_label(container, 'project.config_files')},{env_files}".split(",")
    return tuple(str(PurePosixPath(folder, name)) for name in names if name)


def start_orders(containers: Sequence[Container]) -> dict[str, int]:
    """Maps container ids to their depth in their project's dependency graph, from 0.

    Containers of `compose run` are left out, because starting one would repeat its command.
    """
    projects: dict[str, list[Container]] = {}
    for container in containers:
        project = project_of(container)
        if project is not None and _label(container, "oneoff") != "True":
            projects.setdefault(project, []).append(container)

    orders: dict[str, int] = {}
    for members in projects.values():
        waiting = {member.id: _dependencies(member, members) for member in members}
        depth = 0
        while waiting:
            ready = [id_ for id_, needed in waiting.items() if needed.isdisjoint(waiting)]
            for id_ in ready or list(waiting):  # in a dependency cycle, no container is ever ready
                orders[id_] = depth
                del waiting[id_]
            depth += 1
    return orders


def all_dependencies(containers: Sequence[Container], orders: Mapping[str, int]) -> dict[str, set[str]]:
    """Maps container names to the containers of their project on which they depend, directly or indirectly.

    `orders` is the result of `start_orders`. No container needs itself, even if the labels form a cycle.
    """
    projects: dict[str | None, list[Container]] = {}
    dependencies: dict[str, set[str]] = {}
    in_projects = [container for container in containers if container.id in orders]
    for container in sorted(in_projects, key=lambda each: orders[each.id]):
        earlier = projects.setdefault(project_of(container), [])
        direct = _dependencies(container, earlier)
        dependencies[container.name] = set()
        for member in earlier:
            if member.id in direct:
                dependencies[container.name] |= {member.name, *dependencies[member.name]}
        earlier.append(container)
    return dependencies


def _dependencies(container: Container, members: Sequence[Container]) -> set[str]:
    """Returns the ids of the containers in a Compose project (`members`) that must start before `container`."""
    # The label looks like `db:service_started:false,cache:service_healthy:true`.
    services = {entry.partition(":")[0] for entry in _label(container, "depends_on").split(",") if entry}
    references = set(container.joined_namespaces.values())
    required = container.details.get("Dependencies")  # podman-compose passes `depends_on` as `--requires`
    if isinstance(required, list):
        references.update(map(str, required))
    if not services and not references:
        return set()
    return {
        member.id
        for member in members
        if _label(member, "service") in services or member.id in references or member.name in references
    }


def _label(container: Container, key: str) -> str:
    return container.label(PREFIX + key)


def with_dependencies(rows: list[Service], dependencies: dict[str, set[str]]) -> list[Service]:
    """Returns the container rows with `depends_on` filled in from `dependencies`.

    To show the impact of a failure, an unhealthy container's row also lists the containers that depend on it, and the
    ports that those publish.
    """
    updated = []
    for row in rows:
        dependents = [each for each in rows if row.name in dependencies.get(each.name, ())] if row.bad else []
        updated.append(
            msgspec.structs.replace(
                row,
                depends_on=tuple(sorted(dependencies.get(row.name, ()))),
                needed_by=tuple(sorted(each.name for each in dependents)),
                indirect_ports=tuple(sorted({port for each in dependents for port in each.ports})),
            )
        )
    return updated
