"""Switches services to the images of a plan, and cleans up once they have passed the health gate."""

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from agent.images.update.compose_project import ComposeProject
from agent.images.update.engines import flush_storage, run_engine, wait_for_engine
from agent.images.update.inventory import FoundService, find_services
from agent.images.update.plan import Change, UpdateError, UpdatePlan
from agent.images.update.quadlet import restart_quadlet
from agent.images.update.records import Records, ServiceRecord, load_records, store_records
from agent.images.update.safety import SafetyChecks
from agent.images.update.saved_images import release_saved
from agent.system.runtime.event_log import wall_ms
from discovery.wording import some_names

logger = logging.getLogger(__name__)


def switch_images(folder: Path, plan: UpdatePlan, store_plan: Callable[[], None]) -> None:
    """Recreates the plan's services, one project or Quadlet at a time. Raises UpdateError at the first failure."""
    records = load_records(folder)
    records.add_rolled_back(plan.rolled_back)
    for change in plan.changes:
        wait_for_engine(change.service.image)
    services = find_services(records)
    safety = SafetyChecks(services)
    groups = safety.group(plan.changes)
    # The job may have waited for long since its plan. Projects can share a tag, so all are verified before one moves.
    for changes in groups:
        with _naming(changes):
            for change in changes:
                _require_unchanged(change, services.get(change.service.key))
            safety.verify(changes)

    for changes in groups:
        project = safety.projects.find(changes[0].service)
        _record_start(records, changes, project)
        store_records(folder, records)
        plan.begun += [change.service.key for change in changes]
        store_plan()  # if this process is killed, the job can still say how to go back
        first = services[changes[0].service.key]
        with _naming(changes):
            _recreate(changes, first, project)
        # This also completes an earlier switch of the project's other services.
        for found in project.members.values() if project else [first]:
            record = records.services.get(found.key)
            if record is not None and record.phase == "switching":
                record.phase = "started"
        store_records(folder, records)

    services = find_services(records)
    for change in plan.changes:
        # A Quadlet that has already crashed has no container. The health gate reports that.
        if services[change.service.key].images.keys() - {change.new_id}:
            raise UpdateError(f"{change.service.key}: its container didn't get the planned image")


@contextlib.contextmanager
def _naming(changes: Sequence[Change]) -> Iterator[None]:
    try:
        yield
    except UpdateError as error:
        raise UpdateError(f"{some_names(change.service.key for change in changes)}: {error}") from None


def _require_unchanged(change: Change, found: FoundService | None) -> None:
    if found is None or found.service.image.image != change.service.image.image:
        raise UpdateError("it was changed or removed during the job")
    if not (found.has_process or found.unfinished or change.is_step or change.is_rollback):
        raise UpdateError("it was stopped during the job")


def _record_start(records: Records, changes: Sequence[Change], project: ComposeProject | None) -> None:
    for change in changes:
        earlier = records.services.get(change.service.key)
        unproven_ids = {change.new_id}
        if earlier is not None:
            unproven_ids.update(earlier.unproven_ids)
        # This is the previous image itself, unless the running image has failed or is being rolled back.
        unproven_ids.add(change.service.image.image_id)
        unproven_ids.discard(change.previous_id)
        record = ServiceRecord(change, "switching", sorted(unproven_ids), wall_ms())
        if project is not None:
            record.running = sorted(project.running(changes))
            record.config_hash = project.compose.config_hash
        records.services[change.service.key] = record


def _recreate(changes: Sequence[Change], first: FoundService, project: ComposeProject | None) -> None:
    for change in changes:
        run_engine(change.service.image, "tag", change.new_id, change.service.image.image)
    if project is not None:
        project.apply(changes)
    elif first.runs and first.images.keys() == {changes[0].new_id}:
        logger.debug("%s already runs its new image", first.key)
    else:
        restart_quadlet(str(first.service.unit))
    flush_storage(first.service.image)


def confirm_images(folder: Path, plan: UpdatePlan) -> None:
    """Records that the updated services have passed their health check, and removes their older rollback images."""
    records = load_records(folder)
    for change in plan.changes:
        records.services[change.service.key] = ServiceRecord(change, "passed")
    store_records(folder, records)
    for change in plan.changes:
        release_saved(records, change.service, keep_id=change.previous_id)
    store_records(folder, records)
