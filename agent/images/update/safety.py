"""Decides whether a service can be recreated without changing anything but its image."""

from __future__ import annotations

from collections.abc import Mapping

from agent.host.services.own_cgroup import own_containers
from agent.images.update.compose_project import ComposeProject
from agent.images.update.differences import volume_paths
from agent.images.update.engines import Inspection, find_image
from agent.images.update.inventory import FoundService, control_label
from agent.images.update.plan import ComposeFiles, Service, UpdateError
from agent.images.update.quadlet import NOT_MANAGED, verify_quadlet
from discovery.wording import some_names

OPT_OUT_LABELS = {
    "com.centurylinklabs.watchtower.enable": "false",
    "com.centurylinklabs.watchtower.monitor-only": "true",
}
_LOCAL_IMAGE = "its image is local"


class SafetyChecks:
    """Checks the services of one inventory. Each method raises UpdateError with the reason to hold a service back."""

    def __init__(self, services: Mapping[str, FoundService]) -> None:
        self._services = services
        self._projects: dict[tuple[str, ComposeFiles], ComposeProject] = {}
        self._joiners = [
            found for found in services.values() if any(each.joined_namespaces for each in found.containers)
        ]

    def project_of(self, service: Service) -> ComposeProject:
        """Returns a service's Compose project. The files of each project are read once."""
        if service.files is None:
            raise UpdateError(NOT_MANAGED)
        key = (service.image.socket, service.files)
        if key not in self._projects:
            self._projects[key] = ComposeProject(service.files, service.image)
        return self._projects[key]

    def require_updatable(self, found: FoundService) -> None:
        """Checks that a service follows a registry's tag, and can be recreated."""
        service = found.service
        if service.image.origin != "registry":
            raise UpdateError("its image is pinned" if service.image.origin == "pinned" else _LOCAL_IMAGE)
        for label, value in OPT_OUT_LABELS.items():
            if any(container.label(label).lower() == value for container in found.containers):
                raise UpdateError(f"it has the label {label}={value}")
        self.require_recreatable(found)
        if service.files is not None:
            definition = self.project_of(service).definition(found)
            if definition.get("build") or definition.get("pull_policy") in ("never", "build"):
                raise UpdateError(f"{_LOCAL_IMAGE} (`build` or `pull_policy`)")

    def require_recreatable(self, found: FoundService) -> None:
        """Checks that a service's labels can be trusted, and that its files still describe its containers."""
        service = found.service
        if service.files is None and service.unit is None:
            raise UpdateError(NOT_MANAGED)
        if any(container.id in own_containers() for container in found.containers):
            raise UpdateError("the agent itself runs in it")
        for image in found.images.values():
            if not image:
                raise UpdateError("the engine has dropped its running image, so it couldn't be rolled back")
            label = control_label(image)
            if label:
                raise UpdateError(f"its image sets the label {label}")
        if service.unit is not None:
            verify_quadlet(found, service.unit)
        else:
            self.project_of(service).verify(found)

    def companions_of(self, owner: FoundService) -> tuple[str, ...]:
        """Returns the services that share a namespace of `owner`, after checking that they can be recreated with it."""
        # After an interruption, a companion may be stopped, or still refer to the removed container.
        keys = list(owner.unfinished.change.companions) if owner.unfinished else []
        for other in self._joiners:
            if not any(container.dependents(other.containers) for container in owner.containers):
                continue
            try:
                self._require_companion(owner, other)
            except UpdateError as error:
                raise UpdateError(f"{other.key} shares its network or PID namespace, and {error}") from None
            keys += [other.key, *self.companions_of(other)]
        return tuple(key for key in dict.fromkeys(keys) if key in self._services)

    def _require_companion(self, owner: FoundService, companion: FoundService) -> None:
        if owner.service.files is None or companion.service.files != owner.service.files:
            raise UpdateError("is not in the same Compose project")
        self.require_recreatable(companion)
        definition = self.project_of(companion.service).definition(companion)
        if f"service:{owner.service.image.service}" not in (
            definition.get("network_mode"),
            definition.get("pid"),
        ):
            raise UpdateError("doesn't refer to it with `service:`")
        running = companion.service.image
        if companion.unfinished is None and find_image(running, running.image).get("Id") != running.image_id:
            raise UpdateError("would get another image, which was pulled earlier")


def require_compatible(old: Inspection, new: Inspection) -> None:
    """Raises UpdateError if a downloaded image can't safely replace the old image."""
    changed_paths = sorted(volume_paths(old) ^ volume_paths(new))
    if changed_paths:
        raise UpdateError(f"the image's VOLUME changed: {some_names(changed_paths)}")
    label = control_label(new)
    if label:
        raise UpdateError(f"the new image sets the label {label}")
