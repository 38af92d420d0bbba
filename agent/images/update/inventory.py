"""Groups this host's containers into services, together with the record of each service's last image change."""

import asyncio
import re
from dataclasses import dataclass

from msgspec.structs import replace

from agent.host.services.containers.compose import PREFIX, project_of, service_of
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import (
    container_state,
    mapping,
    parse_time_ms,
    read_health_check,
)
from agent.host.services.failing import STABLE_RUN_MS
from agent.images.running import describe_image, inspect_image
from agent.images.update.crash_loops import with_crash_loops
from agent.images.update.engines import Inspection, config_of, list_containers
from agent.images.update.plan import ComposeFiles, Service
from agent.images.update.records import Records, ServiceRecord
from agent.system.runtime.event_log import wall_ms

FOLDER_LABEL = f"{PREFIX}project.working_dir"
FILES_LABEL = f"{PREFIX}project.config_files"
ENV_FILES_LABEL = f"{PREFIX}project.environment_file"
_CONTROL_LABELS = (FOLDER_LABEL, FILES_LABEL, ENV_FILES_LABEL, "PODMAN_SYSTEMD_UNIT")
_TEMPORARY_PREFIX = re.compile(r"^[0-9a-f]{12}_")
"""Compose gives a container's name this prefix while it replaces the container."""


@dataclass
class FoundService:
    """A container service as found on the host. It may have only an update record and no containers, as after a crash."""

    service: Service
    containers: list[Container]
    images: dict[str, Inspection]
    """The images of the containers, by id."""
    record: ServiceRecord | None

    @property
    def key(self) -> str:
        return self.service.key

    @property
    def name(self) -> str:
        """The name within its Compose project."""
        return self.service.image.service or ""

    @property
    def created_ms(self) -> int:
        """Unix time at which its newest container was created."""
        return max((parse_time_ms(each.details.get("Created")) or 0 for each in self.containers), default=0)

    @property
    def image(self) -> Inspection:
        return self.images.get(self.service.image.image_id, {})

    @property
    def unfinished(self) -> ServiceRecord | None:
        """The record of the service's last update if that was interrupted or hasn't passed its health check; else None."""
        return self.record if self.record is not None and self.record.phase != "passed" else None

    @property
    def interrupted(self) -> ServiceRecord | None:
        """The record of the service's last update if that ended before all containers had started; else None."""
        return self.record if self.record is not None and self.record.phase == "switching" else None

    @property
    def has_process(self) -> bool:
        """True if any of its containers runs."""
        return any(map(is_active, self.containers))

    @property
    def runs(self) -> set[tuple[str, object]]:
        """The name and start time of each container that runs at this moment."""
        running = (each for each in self.containers if each.state.get("Status") == "running")
        return {(each.name, each.state.get("StartedAt")) for each in running}

    def was_stopped_since(self, time_ms: int) -> bool:
        """Returns True if the service was started after `time_ms`, and has been stopped since."""
        starts_ms = (parse_time_ms(container.state.get("StartedAt")) or 0 for container in self.containers)
        return max(starts_ms, default=0) > time_ms and not (self.has_process or self.has_crashed)

    @property
    def is_running(self) -> bool:
        return bool(self.containers) and all(map(is_active, self.containers))

    @property
    def is_unhealthy(self) -> bool:
        checks = (read_health_check(container.details) for container in self.containers)
        return any(check is not None and check.status == "unhealthy" for check in checks)

    @property
    def has_crashed(self) -> bool:
        return any(map(_has_crashed, self.containers))


def is_active(container: Container) -> bool:
    """Returns True if a container runs, or its engine is about to restart it."""
    return container.state.get("Status") in ("running", "restarting")


def _has_crashed(container: Container) -> bool:
    """Returns True if a container has failed or is in a crash loop, even if it is running at this moment."""
    state = container_state(container.state)[0]
    if state == "running" and container.restarts:
        return wall_ms() - (parse_time_ms(container.state.get("StartedAt")) or 0) < STABLE_RUN_MS
    return state in ("restarting", "failed")


def find_services(records: Records) -> dict[str, FoundService]:
    """Returns all services of this host, by key."""
    containers: list[Container] = []
    for engine, listed in list_containers().items():
        containers += with_crash_loops(engine, listed) if engine.is_libpod else listed
    groups: dict[str, list[Container]] = {}
    for container in sorted(containers, key=lambda each: (each.name != final_name(each), each.name)):
        is_finished_run = container.label(f"{PREFIX}oneoff") == "True" and container.pid is None
        if not is_finished_run:
            groups.setdefault(_key_of(container), []).append(container)
    found = {
        key: asyncio.run(_describe(key, group, records.services.get(key))) for key, group in groups.items()
    }
    for key, record in records.services.items():
        if key not in found:
            service = record.change.service
            image = replace(service.image, image_id=record.change.new_id, digests=(record.change.digest,))
            found[key] = FoundService(replace(service, image=image), [], {}, record)
    return found


def final_name(container: Container) -> str:
    """Returns a container's name without the prefix that an interrupted `compose up` has left."""
    return _TEMPORARY_PREFIX.sub("", container.name) if service_of(container) else container.name


def control_label(image: Inspection) -> str | None:
    """Returns the name of an image's label that refers to Compose files or a systemd unit; None if there is none.

    Containers inherit the labels of their image, so the image's author could otherwise choose what an update runs.
    """
    labels = mapping(config_of(image).get("Labels"))
    return next((name for name in _CONTROL_LABELS if labels.get(name)), None)


def _key_of(container: Container) -> str:
    name = service_of(container)
    if name is not None:
        return f"{project_of(container)}/{name}"
    return container.unit or container.name


async def _describe(key: str, containers: list[Container], record: ServiceRecord | None) -> FoundService:
    first = containers[0]
    engines = {str(container.details.get("Image")): container.engine for container in containers}
    images = {image_id: await inspect_image(engine, image_id) for image_id, engine in engines.items()}
    running = await describe_image(first, images[str(first.details.get("Image"))])
    files = _compose_files(first) if running.service else None
    service = Service(
        key=key,
        image=running,
        containers=tuple(sorted({final_name(container) for container in containers})),
        files=files,
        unit=first.unit if running.is_podman and files is None else None,
    )
    if record is not None and record.change.service.image.image != running.image:
        record = None  # the user has switched to another tag, to which the previous image doesn't belong
    return FoundService(service, containers, images, record)


def _compose_files(container: Container) -> ComposeFiles:
    return ComposeFiles(
        project=project_of(container) or "",
        folder=container.label(FOLDER_LABEL),
        config_files=tuple(filter(None, container.label(FILES_LABEL).split(","))),
        env_files=tuple(filter(None, container.label(ENV_FILES_LABEL).split(","))),
    )
