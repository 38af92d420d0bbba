"""Parses image references such as `postgres:16`, with Docker's defaults for the parts that are left out."""

import re
from dataclasses import dataclass

DOCKER_HUB = "docker.io"
DIGEST = re.compile(r"[a-z0-9]+:[0-9a-f]{32,128}")
_HUB_ALIASES = ("index.docker.io", "registry-1.docker.io")
_REGISTRY = re.compile(r"([A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9A-Fa-f:]+\])(:[0-9]+)?")
_PATH = re.compile(r"[a-z0-9][a-z0-9._-]*(/[a-z0-9][a-z0-9._-]*)*")
_TAG = re.compile(r"\w[\w.-]{0,127}", re.ASCII)
_IMAGE_ID = re.compile(r"sha256:[0-9a-f]+|[0-9a-f]{64}")


@dataclass(frozen=True)
class ImageReference:
    """A normalized image reference. All spellings of one reference are equal."""

    registry: str
    path: str
    tag: str
    digest: str | None = None

    @property
    def repository(self) -> str:
        """The full name without a tag, such as `docker.io/library/postgres`."""
        return f"{self.registry}/{self.path}"

    @property
    def tagged(self) -> str:
        """The full name with its tag, such as `docker.io/library/postgres:16`."""
        return f"{self.repository}:{self.tag}"


def parse_reference(text: str) -> ImageReference | None:
    """Parses an image reference. Returns None for an image id, and for text that is no valid reference."""
    if _IMAGE_ID.fullmatch(text):
        return None
    name, at_sign, digest = text.partition("@")
    if at_sign and not DIGEST.fullmatch(digest):
        return None

    registry, slash, rest = name.partition("/")
    is_host_name = (
        "." in registry or ":" in registry or registry == "localhost" or registry != registry.lower()
    )
    if not (slash and is_host_name):
        registry = DOCKER_HUB
        rest = name
    path, colon, tag = rest.partition(":")
    if not colon:
        tag = "latest"
    if not (_REGISTRY.fullmatch(registry) and _PATH.fullmatch(path) and _TAG.fullmatch(tag)):
        return None

    registry = canonical_registry(registry)
    if registry == DOCKER_HUB and "/" not in path:
        path = f"library/{path}"
    return ImageReference(registry, path, tag, digest or None)


def canonical_registry(host: str) -> str:
    """Returns `docker.io` for Docker Hub's other host names, and any other name unchanged."""
    return DOCKER_HUB if host in _HUB_ALIASES else host
