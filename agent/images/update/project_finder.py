"""Assigns this host's services to their Compose projects."""

from msgspec.structs import replace

from agent.host.services.containers.container_state import mapping
from agent.images.reference import parse_reference
from agent.images.running import repo_digests, version_of
from agent.images.update.compose_command import Compose
from agent.images.update.compose_project import ComposeProject
from agent.images.update.engines import find_image
from agent.images.update.inventory import FoundService, control_label
from agent.images.update.plan import ComposeFiles, Service, UpdateError


class ProjectFinder:
    """Finds each service's Compose project. Adds run-once services to `services` if their containers were pruned."""

    def __init__(self, services: dict[str, FoundService]) -> None:
        self._services = services
        self._by_key: dict[str, ComposeProject] = {}
        self._errors: dict[ComposeFiles, str] = {}
        self._loaded: set[str] = set()

    def find(self, service: Service) -> ComposeProject | None:
        """Returns a service's project; None if it has none, or if no readable file defines the service."""
        if service.files is not None and service.files.project not in self._loaded:
            self._loaded.add(service.files.project)
            self._load(service.files.project)
        return self._by_key.get(service.key)

    def require(self, service: Service) -> ComposeProject:
        project = self.find(service)
        if project is None:
            assert service.files is not None
            raise UpdateError(
                self._errors.get(service.files, "its Compose files no longer have this service")
            )
        return project

    def _load(self, project_name: str) -> None:
        """Assigns each service of a project to the most recently used set of Compose files that defines the service.

        A container's labels alone aren't enough: they keep the original files even after the user adds an override file.
        """
        services = [
            found
            for found in self._services.values()
            if found.service.files and found.service.files.project == project_name
        ]
        services.sort(key=lambda found: found.created_ms, reverse=True)
        for found in services:
            files = found.service.files
            has_own_labels = all(image and not control_label(image) for image in found.images.values())
            if files is None or files in self._errors or found.key in self._by_key or not has_own_labels:
                continue
            names = [each.name for each in services if each.service.files == files and each.containers]
            try:
                project = ComposeProject(Compose(files, found.service.image, names))
            except UpdateError as error:
                self._errors[files] = str(error)
                continue
            self._add_members(project, services)

    def _add_members(self, project: ComposeProject, services: list[FoundService]) -> None:
        for found in services:
            is_pruned_step = found.name in project.steps and not found.containers
            if found.name in project.definitions and found.key not in self._by_key and not is_pruned_step:
                self._add(project, found)
        for name in sorted(project.steps & project.definitions.keys()):
            key = f"{project.compose.files.project}/{name}"
            if key not in self._by_key and _is_required(project, name):
                self._add(project, _pruned_step(project, name, self._services.get(key)))

    def _add(self, project: ComposeProject, found: FoundService) -> None:
        project.members[found.name] = found
        self._services[found.key] = found
        self._by_key[found.key] = project


def _is_required(project: ComposeProject, step: str) -> bool:
    """Returns False for a run-once service that is optional and has a profile, which the user may never have enabled."""
    entries = (mapping(each.get("depends_on")).get(step) for each in project.definitions.values())
    is_required = any(mapping(entry).get("required") for entry in entries)
    return is_required or not project.definitions[step].get("profiles")


def _pruned_step(project: ComposeProject, name: str, recorded: FoundService | None) -> FoundService:
    """Describes a run-once service whose container was pruned, using the image that Compose would give it now."""
    files = project.compose.files
    definition = project.definitions[name]
    tag = str(definition.get("image") or f"{files.project}-{name}")
    reference = parse_reference(tag)
    local = find_image(project.compose.member, tag)
    image = replace(
        project.compose.member,
        name=str(definition.get("container_name") or f"{files.project}-{name}-1"),
        service=name,
        image=tag,
        image_id=str(local.get("Id", "")),
        origin="pinned" if reference is None or reference.digest else "registry",
        digests=repo_digests(local),
        version=version_of(local),
    )
    service = Service(key=f"{files.project}/{name}", image=image, containers=(image.name,), files=files)
    return FoundService(
        service, [], {image.image_id: local} if local else {}, recorded.record if recorded else None
    )
