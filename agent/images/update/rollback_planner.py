"""Plans a rollback on this host."""

import logging

from msgspec.structs import replace

from agent.images.running import repo_digests, short_id, version_of
from agent.images.update.engines import Inspection, find_image
from agent.images.update.inventory import FoundService
from agent.images.update.plan import UpdateError
from agent.images.update.planner import Planner, in_same_project, versions_text
from agent.images.update.records import ServiceRecord
from agent.images.update.safety import require_compatible

logger = logging.getLogger(__name__)


class RollbackPlanner(Planner):
    def _plan_changes(self, selected: dict[str, FoundService]) -> None:
        for found in selected.values():
            try:
                self._plan_rollback(found, selected)
            except UpdateError as error:
                self._hold([found], str(error))
        self._verify_changes()

    def _plan_rollback(self, found: FoundService, selected: dict[str, FoundService]) -> None:
        record = found.record
        if record is None:
            raise UpdateError("no previous image is recorded")
        previous_id = record.change.previous_id
        previous = find_image(found.service.image, previous_id)
        if not previous:
            raise UpdateError(f"its previous image {short_id(previous_id)} was removed from the host")
        if _is_rolled_back(found):
            logger.debug("%s needs no rollback", found.key)
            self._plan.notes.append(f"{found.key} is already rolled back to {version_of(previous)}")
            return
        if found.images.keys() - {previous_id, record.change.new_id, *record.unproven_ids}:
            raise UpdateError(
                "it was since updated outside Quarterdeck, so the image before that is unknown; "
                f"the older version {version_of(previous)} is the image {short_id(previous_id)}"
            )
        if len(record.unproven_ids) > 1:
            self._plan.notes.append(
                f"{found.key} goes back more than one update, because the earlier update failed too"
            )
        self._roll_back_tag(found, record, previous, selected)
        for step in filter(None, map(self._services.get, record.change.steps)):
            # Otherwise the next `up` would run the new migration for the old version.
            if step.record and (old := find_image(step.service.image, step.record.change.previous_id)):
                self._roll_back_tag(step, step.record, old, selected)

    def _roll_back_tag(
        self,
        named: FoundService,
        record: ServiceRecord,
        previous: Inspection,
        selected: dict[str, FoundService],
    ) -> None:
        """Plans the rollback of the service `named`, and of each active service in its project that uses the same tag."""
        previous_id = record.change.previous_id
        self._projects.find(named.service)  # this may add steps to the services
        for found in list(self._services.values()):
            is_planned = any(change.service.key == found.key for change in self._plan.changes)
            if found.service.image.tag != named.service.image.tag or is_planned:
                continue
            if found.key != named.key and not in_same_project(found, named):
                is_updated = found.record and found.has_process and previous_id not in found.images
                if is_updated and found.key not in selected:
                    raise UpdateError(f"its tag is shared with {found.key}; name both in one rollback")
                continue
            if not (found.key == named.key or found.has_process or found.interrupted or self._is_step(found)):
                continue
            current = find_image(found.service.image, found.service.image.image_id)
            if current:
                require_compatible(current, previous)
            change = replace(
                record.change,
                service=found.service,
                new_id=previous_id,
                digest="",
                is_step=self._is_step(found),
                versions=versions_text(current, previous),
            )
            self._plan.changes.append(change)
            abandoned = {record.change.digest, record.change.new_id, *record.unproven_ids, *found.images}
            abandoned.update(repo_digests(current))
            self._plan.rolled_back += sorted(abandoned - {"", previous_id, *repo_digests(previous)})


def _is_rolled_back(found: FoundService) -> bool:
    """Returns True if a service's last image change was a successful rollback, and it still has that image."""
    assert found.record is not None
    change = found.record.change
    if not change.is_rollback or found.unfinished or not (found.is_running or change.is_step):
        return False
    tagged = find_image(found.service.image, found.service.image.image)
    return {tagged.get("Id"), *found.images} == {change.previous_id}
