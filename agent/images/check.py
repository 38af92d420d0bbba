"""Checks the tags of running containers against their registries. Runs in a short-lived process."""

import logging
import time

from agent.images.registry import RegistryError, resolve_digest
from agent.images.running import RunningImage
from agent.images.tag_checks import CheckRequest, TagCheck, TagChecks, image_ids
from agent.protocol.lists.images import CHECK_BUDGET_S
from agent.system.runtime.event_log import wall_ms

logger = logging.getLogger(__name__)


def check_tags(request: CheckRequest) -> TagChecks:
    """Looks up each image tag once in its registry, in order. Skips a registry after a rate limit or a timeout."""
    by_tag: dict[str, list[RunningImage]] = {}
    for image in request.images:
        if image.origin == "registry":
            by_tag.setdefault(image.tag_key, []).append(image)

    deadline_s = time.monotonic() + CHECK_BUDGET_S
    stop_reasons: dict[str, str] = {}
    checks = {}
    for key, containers in by_tag.items():
        registry = containers[0].reference.registry
        digest = None
        reason = stop_reasons.get(registry)
        if reason is None and time.monotonic() > deadline_s:
            reason = "not checked, because the other images took too long"
        if reason is None:
            try:
                digest = resolve_digest(containers, may_change_engine=request.may_change_engine)
            except RegistryError as error:
                logger.debug(
                    "%s: no digest (stops the registry: %s)", containers[0].name, error.stops_registry
                )
                reason = str(error)
                if error.stops_registry:
                    stop_reasons[registry] = f"skipped: {reason}"
        checks[key] = TagCheck(wall_ms(), digest, reason, image_ids(containers))
    return checks
