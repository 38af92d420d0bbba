"""Describes a Quadlet in a crash loop as Docker describes a container in one.

Docker restarts the same container. A Quadlet's container is removed at each crash, and only systemd knows that another
will follow.
"""

import asyncio
import logging
import re

from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import mapping
from agent.host.services.containers.docker_api import DockerApi
from agent.images.reference import parse_reference
from agent.images.running import inspect_image
from agent.images.update.engines import config_of, items, systemctl
from agent.images.update.plan import UpdateError

logger = logging.getLogger(__name__)


def with_crash_loops(podman: DockerApi, containers: list[Container]) -> list[Container]:
    """Returns Podman's containers, marked if systemd has restarted them, plus a placeholder for each pending restart."""
    for unit, command in _restarted_quadlets().items():
        others = [each for each in containers if each.unit != unit]
        own = [each for each in containers if each.unit == unit]
        if any(each.pid for each in own):
            containers = others + [each._replace(details={**each.details, "RestartCount": 1}) for each in own]
        elif placeholder := _next_container(podman, unit, command):
            containers = [*others, placeholder]
    return containers


def _restarted_quadlets() -> dict[str, str]:
    """Returns the command of each Quadlet (Podman unit) that systemd has restarted or will restart, unless it is stopped."""
    try:
        shown = systemctl("show", "--property=Id,SourcePath,SubState,NRestarts,ExecStart", "*.service")
    except UpdateError:
        logger.debug("no Quadlets are known, because systemd can't be asked")
        return {}
    commands = {}
    for block in shown.split("\n\n"):
        unit = dict(re.findall(r"^(\w+)=(.*)", block, re.MULTILINE))
        if not unit.get("SourcePath", "").endswith(".container"):
            continue
        has_stopped = unit["SubState"] in ("dead", "failed", "exited")
        if unit["SubState"].startswith("auto-restart") or (unit["NRestarts"] != "0" and not has_stopped):
            commands[unit["Id"]] = unit["ExecStart"]
    return commands


def _next_container(podman: DockerApi, unit: str, command: str) -> Container | None:
    """Returns a placeholder for the container that a unit is about to start; None if its image isn't on the host."""
    settings = dict(re.findall(r"^(\w+) *= *(\S+)", systemctl("cat", "--", unit), re.MULTILINE))
    written = settings.get("Image", "")
    reference = parse_reference(written)
    name = re.search(r" --name[= ](\S+)", command)
    image = asyncio.run(inspect_image(podman, written))
    if not (reference and name and image):
        return None
    # A container has the full name of its image, to which Podman has resolved a short name.
    endings = (f"/{written}", f"/{written}:latest")
    short_for = (tag for tag in map(str, items(image.get("RepoTags"))) if tag.endswith(endings))
    labels = {
        **mapping(config_of(image).get("Labels")),
        **dict(re.findall(r" --label[= ]([^\s=]+)=(\S*)", command)),
        "PODMAN_SYSTEMD_UNIT": unit,
    }
    details = {
        "Image": image["Id"],
        "Config": {
            "Image": next(short_for, written if reference.digest else reference.tagged),
            "Labels": labels,
        },
        "State": {"Status": "restarting"},
    }
    return Container(podman, name[1], name[1], details)
