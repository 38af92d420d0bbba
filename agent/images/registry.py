"""Asks a container engine for the digest that a tag has in its registry. Downloads no layer.

The engine makes the request, so its mirrors, proxies and certificates apply. Use only in a short-lived process.
"""

import asyncio
import hashlib
import logging
import re
from collections.abc import Mapping, Sequence
from urllib.parse import quote

from agent.host.services.containers.container_state import mapping
from agent.host.services.containers.docker_api import EngineRefused
from agent.images.logins import LoginUnreadable, find_login
from agent.images.reference import DIGEST
from agent.images.running import RunningImage
from agent.text.masking import Source, mask
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
from discovery.text import error_text

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 45.0
"""Timeout for one tag. Podman retries for 30 s before it reports a rate limit."""
CLEANUP_TIMEOUT_S = 10.0
_RATE_LIMITED = re.compile(r"too ?many ?requests|(?<!\S)429\b|rate limit", re.IGNORECASE)
_TIMED_OUT = re.compile(r"(i/o|handshake) timeout|(timeout|deadline) exceeded", re.IGNORECASE)
DENIED = re.compile(
    r"unauthorized|denied:|(is|access|registry:) denied|authentication required|no basic auth", re.IGNORECASE
)
_NOT_FOUND = re.compile(r"(manifest|name) unknown", re.IGNORECASE)


class RegistryError(Exception):
    """Raised if a tag's digest can't be found. The message is one masked line for users."""

    def __init__(self, reason: str, *, stops_registry: bool = False) -> None:
        super().__init__(" ".join(mask(Source.CONTAINER_STATE, reason).split()))
        self.stops_registry = stops_registry
        """True if the registry limits requests or hangs, so that its other tags must not be requested now."""


def resolve_digest(containers: Sequence[RunningImage], *, may_change_engine: bool) -> str:
    """Returns the registry's current digest for the image tag that the containers share. Does blocking I/O.

    For a multi-architecture image, Docker gives the digest of the index, and Podman that of the containers' platform.
    Raises RegistryError.
    """
    first = containers[0]
    registry = first.reference.registry
    headers = {}
    login_hint = f"check the image's name, or run `{first.engine.name} login {registry}`"
    try:
        login = find_login(containers)
        if login is not None:
            headers["X-Registry-Auth"] = login.header(registry, is_podman=first.is_podman)
    except LoginUnreadable as error:  # a public image needs no login
        login_hint = error_text(error)

    if first.is_podman:
        request = _ask_podman(containers, headers, may_change_engine)
    else:
        request = _ask_docker(first, headers)
    try:
        digest = asyncio.run(asyncio.wait_for(request, REQUEST_TIMEOUT_S))
    except TimeoutError:
        raise _timeout_error(registry) from None
    except EngineRefused as error:
        raise _explain(error, registry, login_hint) from None
    except (Refused, Unreachable) as error:
        raise RegistryError(str(error)) from None
    if not DIGEST.fullmatch(digest):
        raise RegistryError(f"{first.engine.name} returned no digest for this tag")
    return digest


def _timeout_error(registry: str) -> RegistryError:
    return RegistryError(f"no response from {registry}", stops_registry=True)


def _explain(error: EngineRefused, registry: str, login_hint: str) -> RegistryError:
    """Converts an engine's error to a RegistryError. Engines often give the registry's HTTP status only in the text."""
    if error.status == 429 or _RATE_LIMITED.search(error.message):
        return RegistryError(f"too many requests (429) to {registry}", stops_registry=True)
    if _TIMED_OUT.search(error.message):
        return _timeout_error(registry)
    if error.status == 401 or DENIED.search(error.message):
        return RegistryError(f"access denied by {registry}; {login_hint}")
    if _NOT_FOUND.search(error.message):
        return RegistryError(f"tag not found at {registry}")
    if "connection refused" in error.message:
        return RegistryError(f"connection refused by {registry}")
    return RegistryError(error.message or str(error))


async def _ask_docker(container: RunningImage, headers: Mapping[str, str]) -> str:
    path = f"/distribution/{quote(container.image, safe='/:')}/json"
    response = mapping(await container.engine.send("GET", path, headers=headers))
    return str(mapping(response.get("Descriptor")).get("digest"))


async def _ask_podman(
    containers: Sequence[RunningImage], headers: Mapping[str, str], may_change_engine: bool
) -> str:
    first = containers[0]
    path = f"/libpod/manifests/{quote(first.reference.tagged, safe='')}/json"
    try:
        manifests = _manifests(await first.engine.send("GET", path, headers=headers))
    except EngineRefused as error:
        if "single images" not in error.message:
            raise
        manifests = []
    if not manifests:
        logger.debug("%s: the tag has no index", first.name)
        if not may_change_engine:
            raise RegistryError("a read-only host can't check a single-architecture tag with Podman")
        return await _single_image_digest(first, headers)

    # An index can have several images for one platform, such as one for each compression.
    running = {digest for container in containers for digest in container.digests}
    matches = [each for each in manifests if str(each.get("digest")) in running]
    matches += [each for each in manifests if _platform(each) == first.platform.split("/")]
    matches += [each for each in manifests if _platform(each)[:2] == first.platform.split("/")[:2]]
    if not matches:
        raise RegistryError(f"this tag has no image for {first.platform}")
    return str(matches[0].get("digest"))


async def _single_image_digest(container: RunningImage, headers: Mapping[str, str]) -> str:
    """Returns the digest of a single-architecture image, which Podman reveals only through a temporary manifest list."""
    engine = container.engine
    tagged = container.reference.tagged
    name = f"localhost/qd-check-{hashlib.sha256(tagged.encode()).hexdigest()[:12]}"
    path = f"/libpod/manifests/{quote(name, safe='')}"

    async def remove_list() -> None:
        with log_and_ignore(logger, "removing a temporary manifest list", Refused, Unreachable, TimeoutError):
            await asyncio.wait_for(engine.send("DELETE", path), CLEANUP_TIMEOUT_S)

    await remove_list()  # an interrupted check may have left the list behind
    try:
        await engine.post(path)
        change = {"operation": "update", "images": [f"docker://{tagged}"]}
        await engine.send("PUT", path, headers=headers, document=change)
        manifests = _manifests(await engine.get(f"{path}/json"))
    finally:
        await remove_list()
    return str(manifests[0].get("digest")) if manifests else ""


def _manifests(index: object) -> list[Mapping[str, object]]:
    listed = mapping(index).get("manifests")
    return [mapping(each) for each in listed] if isinstance(listed, list) else []


def _platform(manifest: Mapping[str, object]) -> list[str]:
    platform = mapping(manifest.get("platform"))
    return [str(platform[key]) for key in ("os", "architecture", "variant") if platform.get(key)]
