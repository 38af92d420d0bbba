"""Lists the running containers with the images that they run. Contacts no registry."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Literal
from urllib.parse import quote

import msgspec

from agent.host.services.containers.compose import PREFIX, project_of, service_of
from agent.host.services.containers.container_inspection import Container, inspect_all
from agent.host.services.containers.container_state import mapping
from agent.host.services.containers.docker_api import DockerApi
from agent.images.reference import ImageReference, parse_reference
from agent.text.masking import Source, mask
from discovery.errors import Refused

type Origin = Literal["registry", "pinned", "local"]
CONCURRENT_INSPECTIONS = 8
VERSION_CHARS = 30
RUNNING_STATES = ("running", "paused", "restarting")


class RunningImage(msgspec.Struct, frozen=True, kw_only=True):
    """A running container and its image, which may be older than the image that the local tag names now."""

    socket: str
    is_podman: bool
    name: str
    project: str | None = None
    service: str | None = None
    compose_file: str | None = None
    image: str
    """The reference as the user wrote it."""
    image_id: str
    origin: Origin = "registry"
    digests: tuple[str, ...] = ()
    """The digests under which registries have served this image."""
    platform: str = ""
    """For example `linux/amd64`; empty if the engine has dropped the image."""
    version: str = ""
    previous_version: str = ""
    """The version to which a rollback would return. Only the list of images sets this field."""

    @property
    def engine(self) -> DockerApi:
        return DockerApi(Path(self.socket))

    @property
    def reference(self) -> ImageReference:
        """The parsed `image`. Raises ValueError if there is none, which can't happen for the origin `registry`."""
        reference = parse_reference(self.image)
        if reference is None:
            raise ValueError(f"{self.name} has no image reference")
        return reference

    @property
    def tag(self) -> tuple[str, str]:
        """(engine socket, image tag). All containers with the same value are affected if that tag gets a new image."""
        return self.socket, self.reference.tagged if self.origin == "registry" else self.image

    @property
    def tag_key(self) -> str:
        """The cache key of the tag's registry lookup. For Podman, whose digests vary by platform, it has the platform."""
        tagged = self.reference.tagged
        return f"{tagged} {self.platform}" if self.is_podman else tagged


async def running_images(engine: DockerApi) -> list[RunningImage]:
    """Lists the running containers of one engine. Raises Refused or Unreachable."""
    by_image: dict[str, list[Container]] = {}
    for container in await inspect_all(engine):
        if container.state.get("Status") in RUNNING_STATES:
            by_image.setdefault(str(container.details.get("Image") or ""), []).append(container)
    slots = asyncio.Semaphore(CONCURRENT_INSPECTIONS)

    async def describe_users(image_id: str) -> list[RunningImage]:
        async with slots:
            image = await inspect_image(engine, image_id)
            return [await describe_image(container, image) for container in by_image[image_id]]

    groups = await asyncio.gather(*map(describe_users, by_image))
    return [image for group in groups for image in group]


async def inspect_image(engine: DockerApi, name: str) -> Mapping[str, object]:
    """Inspects a local image by id or reference. The result is empty if the engine has no such image."""
    if not name.removeprefix("sha256:"):  # Podman can run a folder instead of an image
        return {}
    try:
        return mapping(await engine.get(f"/images/{quote(name, safe='/:@')}/json"))
    except Refused as error:
        if error.code == "unknown":
            return {}
        raise


async def describe_image(container: Container, image: Mapping[str, object]) -> RunningImage:
    """Combines the inspections of a container and of its image."""
    project = project_of(container)
    first_file = container.label(f"{PREFIX}project.config_files").partition(",")[0]
    folder = container.label(f"{PREFIX}project.working_dir")
    platform = (image.get(key) for key in ("Os", "Architecture", "Variant"))
    return RunningImage(
        socket=str(container.engine.socket),
        is_podman=container.engine.is_libpod,
        name=container.name,
        project=project,
        service=service_of(container),
        compose_file=str(Path(folder, first_file)) if project and first_file else None,
        image=container.image_name or "",
        image_id=str(container.details.get("Image") or ""),
        origin=await _origin(container, image),
        version=version_of(image),
        digests=repo_digests(image),
        platform="/".join(str(part) for part in platform if part),
    )


def short_id(digest: str) -> str:
    return digest.rpartition(":")[2][:12]


def version_of(image: Mapping[str, object]) -> str:
    """Returns an image's version label, or else its short id. The result is empty for a missing image."""
    labels = mapping(mapping(image.get("Config")).get("Labels"))
    version = labels.get("org.opencontainers.image.version") or short_id(str(image.get("Id", "")))
    return mask(Source.CONTAINER_STATE, str(version), max_chars=VERSION_CHARS)


def repo_digests(image: Mapping[str, object]) -> tuple[str, ...]:
    """Returns an image's `RepoDigests` without their repositories."""
    listed = image.get("RepoDigests")
    if not isinstance(listed, list):
        return ()
    return tuple(sorted({str(each).rpartition("@")[2] for each in listed}))


async def _origin(container: Container, image: Mapping[str, object]) -> Origin:
    """Decides whether a container follows a tag of a registry, is pinned to one image, or runs a local build."""
    name = container.image_name
    if name is None:
        return "local"
    reference = parse_reference(name)
    image_id = str(container.details.get("Image")).removeprefix("sha256:")
    is_short_id = len(name) >= 12 and image_id.startswith(name)
    if reference is None or reference.digest or is_short_id:
        return "pinned"
    if reference.registry == "localhost":  # Podman's default name for a build
        return "local"
    if container.engine.is_libpod:  # Podman gives every named image a digest
        return "registry"

    if not repo_digests(image):
        # The containerd store drops an image, or its digests, once the tag moves on. The successor shows the origin.
        image = await inspect_image(container.engine, name) or image
    # That store also gives digests to local builds. Those of Compose have its label, and by default a bare name.
    labels = mapping(mapping(image.get("Config")).get("Labels"))
    is_compose_build = f"{PREFIX}project" in labels and "/" not in name
    was_never_pulled = bool(image) and not repo_digests(image)
    return "local" if is_compose_build or was_never_pulled else "registry"
