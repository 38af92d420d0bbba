"""Switches services to the images of a plan, and cleans up once they have passed the health gate."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from agent.images.update.engines import find_image, flush_storage, items, run_engine, wait_for_engine
from agent.images.update.inventory import FoundService, find_services
from agent.images.update.plan import Change, ComposeFiles, UpdateError, UpdatePlan
from agent.images.update.quadlet import restart_quadlet
from agent.images.update.records import Records, SavedImage, ServiceRecord, load_records, store_records
from agent.images.update.safety import SafetyChecks
from discovery.error_log import log_and_ignore
from discovery.wording import some_names

logger = logging.getLogger(__name__)


def switch_images(folder: Path, plan: UpdatePlan) -> None:
    """Recreates the plan's services, one project or Quadlet at a time. Raises UpdateError at the first failure."""
    records = load_records(folder)
    records.add_rolled_back(plan.rolled_back)
    groups: dict[ComposeFiles | str, list[Change]] = {}
    for change in plan.changes:
        wait_for_engine(change.service.image)
        groups.setdefault(change.service.files or change.service.key, []).append(change)
    services = find_services(records)
    safety = SafetyChecks(services)
    for changes in groups.values():
        try:
            members = _verified_members(changes, services, safety)
            _record_start(records, changes)
            store_records(folder, records)
            plan.begun += [change.service.key for change in changes]
            _recreate(changes, members, safety)
        except UpdateError as error:
            raise UpdateError(f"{some_names(change.service.key for change in changes)}: {error}") from None
        for change in changes:
            records.services[change.service.key].phase = "started"
        store_records(folder, records)

    services = find_services(records)
    for change in plan.changes:
        # A Quadlet that has already crashed has no container. The health gate reports that.
        if services[change.service.key].images.keys() - {change.new_id}:
            raise UpdateError(f"{change.service.key}: its container didn't get the planned image")


def _verified_members(
    changes: Sequence[Change], services: dict[str, FoundService], safety: SafetyChecks
) -> list[FoundService]:
    """Returns the services to recreate. Verifies them again, because the job may have waited for long since its plan."""
    members = {}
    for change in changes:
        planned = change.service
        found = services.get(planned.key)
        if found is None or (found.service.files, found.service.image.image) != (
            planned.files,
            planned.image.image,
        ):
            raise UpdateError("it was changed or removed during the job")
        is_rollback = not change.digest
        if not (found.is_running or found.unfinished or is_rollback):
            raise UpdateError("it was stopped during the job")
        members[planned.key] = found
        members.update({key: services[key] for key in change.companions if key in services})
    for found in members.values():
        safety.require_recreatable(found)
    return list(members.values())


def _record_start(records: Records, changes: Sequence[Change]) -> None:
    for change in changes:
        earlier = records.services.get(change.service.key)
        unproven_ids = {change.new_id}
        if earlier is not None:
            unproven_ids.update(earlier.unproven_ids)
        # This is the previous image itself, unless the running image has failed or is being rolled back.
        unproven_ids.add(change.service.image.image_id)
        unproven_ids.discard(change.previous_id)
        records.services[change.service.key] = ServiceRecord(change, "switching", sorted(unproven_ids))


def _recreate(changes: Sequence[Change], members: Sequence[FoundService], safety: SafetyChecks) -> None:
    for change in changes:
        run_engine(change.service.image, "tag", change.new_id, change.service.image.image)
    first = members[0]
    if first.service.unit is None:
        safety.project_of(first.service).recreate(members)
    elif first.is_running and first.images.keys() == {changes[0].new_id}:
        logger.debug("%s already runs its new image", first.key)
    else:
        restart_quadlet(first.service.unit)
    flush_storage(first.service.image)


def confirm_images(folder: Path, plan: UpdatePlan) -> None:
    """Records that the plan's services have passed the health gate, and releases their older saved images."""
    records = load_records(folder)
    changes = {change.service.key: change for change in plan.changes}
    for key, change in changes.items():
        records.services[key] = ServiceRecord(change, "passed")
    store_records(folder, records)

    for saved in list(records.saved):
        if saved.service in changes and saved.image_id != changes[saved.service].previous_id:
            with log_and_ignore(logger, "removing a saved image that may be in use", UpdateError):
                _release(saved, changes[saved.service])
                records.saved.remove(saved)
    store_records(folder, records)


def _release(saved: SavedImage, change: Change) -> None:
    """Removes a saved tag, and the image if it has no other tag. The engine refuses to remove an image in use."""
    running = change.service.image
    if find_image(running, saved.tag):
        run_engine(running, "rmi", saved.tag)
    image = find_image(running, saved.image_id)
    has_tag = any("@" not in str(name) for name in items(image.get("RepoTags")))
    if image and not has_tag:
        run_engine(running, "rmi", saved.image_id)
