"""Decides whether services can be recreated without changing anything but their images."""

import re
from collections.abc import Iterable, Sequence
from posixpath import normpath

from agent.host.services.containers.container_state import mapping
from agent.host.services.own_cgroup import own_containers
from agent.images.update.engines import Inspection, config_of, variables_of
from agent.images.update.inventory import FoundService, control_label, is_active
from agent.images.update.own_layer import require_no_data
from agent.images.update.plan import Change, UpdateError
from agent.images.update.project_finder import ProjectFinder
from agent.images.update.quadlet import NOT_MANAGED, verify_quadlet
from discovery.wording import some_names

OPT_OUT_LABELS = {
    "com.centurylinklabs.watchtower.enable": "false",
    "com.centurylinklabs.watchtower.monitor-only": "true",
}
DATA_FORMATS = (
    ("PostgreSQL", "PG_MAJOR", r"(.+)"),
    ("PostgreSQL", "PG_VERSION", r"(\d+)"),
    ("MySQL", "MYSQL_MAJOR", r"(.+)"),
    ("MariaDB", "MARIADB_VERSION", r"(?:\d+:)?(\d+\.\d+)"),
    ("MongoDB", "MONGO_MAJOR", r"(.+)"),
)
"""For each database, a variable of its official image, and the part of the value that determines the data's format."""
_LOCAL_IMAGE = "its image is local"


class SafetyChecks:
    """Checks that the services of this host are safe to update. A failed check raises UpdateError with the reason."""

    def __init__(self, services: dict[str, FoundService]) -> None:
        self._services = services
        self.projects = ProjectFinder(services)

    def group(self, changes: Iterable[Change]) -> list[list[Change]]:
        """Groups changes by Compose project. Each other change is alone in its group."""
        groups: dict[object, list[Change]] = {}
        for change in changes:
            groups.setdefault(self.projects.find(change.service) or change.service.key, []).append(change)
        return list(groups.values())

    def require_updatable(self, found: FoundService) -> None:
        """Raises UpdateError unless a service is meant to be updated from a tag in a registry."""
        service = found.service
        if service.image.origin != "registry":
            raise UpdateError("its image is pinned" if service.image.origin == "pinned" else _LOCAL_IMAGE)
        label = opt_out_label(found)
        if label:
            raise UpdateError(f"it has the label {label}")
        if service.files is None and service.unit is None:
            raise UpdateError(NOT_MANAGED)
        if service.unit is not None and not found.containers:
            verify_quadlet(found, service.unit)  # the user may have deleted it
        project = self.projects.find(service)
        definition = project.definitions[found.name] if project else {}
        if definition.get("build") or definition.get("pull_policy") in ("never", "build"):
            raise UpdateError(f"{_LOCAL_IMAGE} (`build` or `pull_policy`)")

    def verify(self, changes: Sequence[Change], *, is_preview: bool = False) -> None:
        """Raises UpdateError unless one project's changes, and every service that may be recreated with them, are safe."""
        service = changes[0].service
        for change in changes:
            _require_trusted(self._services[change.service.key])
        if service.unit is not None:
            recreated = [self._services[service.key]]
            verify_quadlet(recreated[0], service.unit)
        else:
            project = self.projects.require(service)
            project.verify(changes, is_preview=is_preview)
            recreated = [project.members[name] for name in sorted(project.recreated(changes))]
        for found in recreated:
            self._require_recreatable(found)
            # What a failed image has written, such as a core dump, must not block its rollback.
            if not (changes[0].is_rollback and found.unfinished and found.has_crashed):
                for container in found.containers:
                    require_no_data(container)

    def companions_of(self, owner: FoundService) -> list[FoundService]:
        """Returns the running services that share a namespace of `owner`."""
        return [
            other
            for other in self._services.values()
            if any(
                (client.pid or is_active(client)) and client.joins(container)
                for client in other.containers
                for container in owner.containers
            )
        ]

    def _require_recreatable(self, found: FoundService) -> None:
        if any(container.id in own_containers() for container in found.containers):
            raise UpdateError(f"the agent itself runs in {found.key}")
        project = self.projects.find(found.service)
        for other in self.companions_of(found):
            shares = f"{other.key} shares the network or PID namespace of {found.key}"
            if project is None or self.projects.find(other.service) is not project:
                raise UpdateError(f"{shares}, and is not in the same Compose project")
            if not project.joins(other.name, found.name):
                raise UpdateError(f"{shares}, and doesn't refer to it with `service:`")


def opt_out_label(found: FoundService) -> str | None:
    """Returns the label with which the user has excluded a service from updates, as `NAME=VALUE`."""
    for label, value in OPT_OUT_LABELS.items():
        if any(container.label(label).lower() == value for container in found.containers):
            return f"{label}={value}"
    return None


def _require_trusted(found: FoundService) -> None:
    """Raises UpdateError if a service's image is gone, or sets a label that would control what the update runs."""
    for image in found.images.values():
        if not image:
            raise UpdateError(
                f"the engine has dropped the image of {found.key}, so it couldn't be rolled back"
            )
        label = control_label(image)
        if label:
            raise UpdateError(f"the image of {found.key} sets the label {label}")


def require_compatible(old: Inspection, new: Inspection) -> None:
    """Raises UpdateError if a downloaded image can't safely replace the old image."""
    for database, variable, pattern in DATA_FORMATS:
        before, after = (
            re.match(pattern, variables_of(config_of(each)).get(variable, "")) for each in (old, new)
        )
        if before and after and before[1] != after[1]:
            raise UpdateError(
                f"{database} would go from {before[1]} to {after[1]}, which changes the format of its data; "
                f"use a tag of version {before[1]}, or update it manually"
            )
    old_paths, new_paths = (
        set(map(normpath, mapping(config_of(each).get("Volumes")))) for each in (old, new)
    )
    if old_paths != new_paths:
        raise UpdateError(f"the image's VOLUME changed: {some_names(sorted(old_paths ^ new_paths))}")
    label = control_label(new)
    if label:
        raise UpdateError(f"the new image sets the label {label}")
