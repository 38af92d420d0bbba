"""Plans an update on this host, and downloads its images."""

import logging
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from agent.images.check import check_tags
from agent.images.running import RunningImage, repo_digests, short_id, version_of
from agent.images.tag_checks import CheckRequest, TagChecks, store_checks
from agent.images.update.engines import Inspection, config_of, find_image, flush_storage, run_engine
from agent.images.update.inventory import FoundService
from agent.images.update.plan import Change, UpdateError, UpdateRequest
from agent.images.update.planner import Planner, TagGroup, in_same_project, versions_text
from agent.images.update.records import store_records
from agent.images.update.safety import opt_out_label, require_compatible
from agent.images.update.saved_images import forget_removed, record_download, save_previous
from discovery.wording import some_names

logger = logging.getLogger(__name__)


class UpdatePlanner(Planner):
    def __init__(self, request: UpdateRequest, *, is_dry_run: bool) -> None:
        super().__init__(request, is_dry_run=is_dry_run)
        self._checks: TagChecks = {}

    def _plan_changes(self, selected: dict[str, FoundService]) -> None:
        if not self._request.asks_registry:
            return
        steps = {found.key: found for found in self._steps_to_update(selected)}
        selected = {key: self._services[key] for key in (*selected, *steps)}
        for found in selected.values():
            try:
                if found.key not in steps:
                    self._require_active(found)
                self._safety.require_updatable(found)
            except UpdateError as error:
                self._hold([found], str(error))
        groups: dict[tuple[str, str], list[FoundService]] = {}
        for found in selected.values():
            if found.key not in self._plan.held:
                groups.setdefault(found.service.image.tag, []).append(found)
        self._checks = check_tags(
            CheckRequest([found.service.image for each in groups.values() for found in each])
        )
        for group in groups.values():
            digest = self._choose_digest(group)
            if digest is not None:
                self._plan_group(group, digest, selected)
        self._verify_changes()
        if self._is_dry_run:
            return
        for group in groups.values():
            self._download(group)
            self._drop_blocked()
        for change in self._plan.changes:
            save_previous(self._folder, self._records, change)
        if not self._unseen_engines:
            forget_removed(self._records, self._services)
        store_records(self._folder, self._records)
        store_checks(self._folder, self._checks)

    def _steps_to_update(self, selected: dict[str, FoundService]) -> Iterator[FoundService]:
        """Yields the run-once services to update: those that are selected, or serve a selected service or share its tag."""
        tags = {found.service.image.tag for found in selected.values()}
        projects = dict.fromkeys(self._projects.find(found.service) for found in selected.values())
        for project in filter(None, projects):
            members = project.members
            unfinished = {
                name for name, found in members.items() if found.unfinished and found.key in selected
            }
            running = (project.running() | unfinished) - project.steps
            own = project.steps_of(name for name in running if members[name].key in selected)
            for name in sorted(project.steps_of(running)):
                if name in own or members[name].key in selected or members[name].service.image.tag in tags:
                    yield members[name]

    def _require_active(self, found: FoundService) -> None:
        """Raises UpdateError for a stopped service, unless an earlier update has left it stopped."""
        if found.has_process and not self._is_step(found):
            return
        unfinished = None if self._is_step(found) else found.unfinished
        # An operator may have stopped the service after its update failed. Only an operator starts it again.
        is_unattended = self._request.is_window and not self._request.is_retry
        if unfinished is None or (is_unattended and unfinished.phase != "switching"):
            raise UpdateError("it is not running")

    def _require_own_tag(self, group: TagGroup, selected: dict[str, FoundService]) -> None:
        """Raises UpdateError if updating the tag that `group` uses would affect a service that must keep its image."""
        keys = {found.key for found in group}
        tag = group[0].service.image.tag
        for found in self._services.values():
            if found.service.image.tag != tag or found.key in keys or not found.containers:
                continue
            is_included = found.key in selected or any(in_same_project(found, each) for each in group)
            if is_included and not found.has_process and not opt_out_label(found):
                continue  # it stays stopped
            if found.key in selected:
                raise UpdateError(f"its tag is shared with {found.key} (held back)")
            raise UpdateError(f"its tag is shared with {some_names(found.service.containers)} (not selected)")

    def _choose_digest(self, group: TagGroup) -> str | None:
        """Returns the digest to install: one that worked on an earlier host, or the registry's. None skips the group."""
        image = group[0].service.image
        check = self._checks[image.tag_key]
        digest = self._passed_digest(image) or check.digest
        if digest is None:
            self._plan.unread.append(image.image)
            self._hold(group, f"its tag can't be checked: {check.error}")
            self._blockers += group
            return None
        if any(_runs(found, check.digest) and not _runs(found, digest) for found in group):
            self._hold(group, "it already runs the tag's latest image, which the earlier hosts don't")
            return None
        return digest

    def _passed_digest(self, image: RunningImage) -> str | None:
        # Docker reports the digest of an index, and Podman that of one platform. Each engine can pull both.
        tagged = image.reference.tagged
        return self._request.digests.get(tagged) or self._request.digests.get(f"{tagged} {image.platform}")

    def _plan_group(self, group: TagGroup, digest: str, selected: dict[str, FoundService]) -> None:
        outdated = [found for found in group if found.unfinished or not _runs(found, digest)]
        logger.debug("%s: %d services need a new image", group[0].key, len(outdated))
        if outdated:
            if self._skips_rolled_back(outdated, digest):
                return
            try:
                self._require_own_tag(group, selected)
            except UpdateError as error:
                self._block(outdated, str(error))
                return
        self._plan.changes += [self._change(found, digest) for found in outdated]
        self._plan.digests[group[0].service.image.tag_key] = digest

    def _skips_rolled_back(self, services: TagGroup, digest: str) -> bool:
        """Skips the services and returns True if the new image was rolled back before, unless an operator named them."""
        if digest not in self._records.rolled_back:
            return False
        names = {name for found in services for name in (*found.service.names, *found.service.containers)}
        if not self._request.is_window and names.intersection(self._request.patterns):
            warning = f"the new image of {services[0].key} was rolled back before"
            self._plan.notes = list(dict.fromkeys([*self._plan.notes, warning]))
            return False
        self._plan.rolled_back.append(digest)
        self._hold(services, f"the image {short_id(digest)} was rolled back")
        self._blockers += filter(self._is_step, services)  # new code must not run on old data
        return True

    def _change(self, found: FoundService, digest: str) -> Change:
        change = Change(
            service=found.service,
            previous_id=found.service.image.image_id,
            digest=digest,
            is_step=self._is_step(found),
            must_be_healthy=not found.is_unhealthy,
            versions=_expected_versions(found, digest),
        )
        if found.record is None or not _runs_failed_image(found):
            return change
        logger.debug("%s runs an image that failed, so its previous image stays", found.key)
        earlier = found.record.change
        return replace(change, previous_id=earlier.previous_id, must_be_healthy=earlier.must_be_healthy)

    def _download(self, group: TagGroup) -> None:
        """Pulls the new image of one tag by its digest, and fills in or drops the planned changes for that tag."""
        plan = self._plan
        changes = [
            change for change in plan.changes if change.service.image.tag == group[0].service.image.tag
        ]
        if not changes:
            return
        new = self._pull(changes[0])
        for change in changes:
            record_download(self._records, replace(change, new_id=str(new["Id"])))
            plan.changes.remove(change)
        outdated = [self._services[change.service.key] for change in changes]
        try:
            # A rebuild for another architecture gives the same image a new digest.
            if not self._skips_rolled_back(outdated, str(new["Id"])):
                plan.changes += self._with_new_image(changes, new)
                return
        except UpdateError as error:
            self._block(outdated, str(error))
        del plan.digests[group[0].service.image.tag_key]

    def _pull(self, change: Change) -> Inspection:
        service = change.service
        name = f"{service.image.reference.repository}@{change.digest}"
        project = self._projects.find(service)
        try:
            if project is None:
                run_engine(service.image, "pull", name, timeout_s=None)
            else:
                project.compose.pull(name, project.definitions[str(service.image.service)].get("platform"))
        except UpdateError as error:
            raise UpdateError(f"{service.key}: {error}") from None
        flush_storage(service.image)
        new = find_image(service.image, name)
        if not new.get("Id"):
            raise UpdateError(f"{service.key}: the new image is missing after its download")
        return new

    def _with_new_image(self, changes: Sequence[Change], new: Inspection) -> list[Change]:
        """Returns the changes with the new image filled in. Drops those whose image is identical on this architecture."""
        completed = []
        identical_ids = []
        for change in changes:
            found = self._services[change.service.key]
            old = found.image or find_image(change.service.image, change.previous_id)
            is_identical = found.images and all(_is_identical(each, new) for each in found.images.values())
            if is_identical and found.unfinished is None:
                identical_ids += list(found.images)
                self._plan.notes.append(
                    f"unchanged: {found.key}: its new image is identical on this architecture"
                )
                continue
            require_compatible(old or new, new)
            previous_id = change.previous_id
            if found.unfinished and _is_identical(old, new):  # an earlier attempt has installed the image
                previous_id = found.unfinished.change.previous_id
                old = find_image(change.service.image, previous_id)
            completed.append(
                replace(
                    change, previous_id=previous_id, new_id=str(new["Id"]), versions=versions_text(old, new)
                )
            )

        # With these facts, `qd images` is right after the update without another check.
        tag_key = changes[0].service.image.tag_key
        check = self._checks[tag_key]
        if check.digest == changes[0].digest:
            check = replace(check, identical_ids=tuple(identical_ids))
        self._checks[tag_key] = replace(check, seen_ids=(*check.seen_ids, str(new["Id"])))
        return completed


def _runs(found: FoundService, digest: str | None) -> bool:
    """Returns True if all containers of a service have the image with that digest."""
    images = found.images.items()
    return bool(images) and all(digest in (image_id, *repo_digests(image)) for image_id, image in images)


def _runs_failed_image(found: FoundService) -> bool:
    """Returns True if a service's image never passed the health check after its update, or has failed since."""
    assert found.record is not None
    change = found.record.change
    image_id = found.service.image.image_id
    is_broken = found.has_crashed or (found.is_unhealthy and change.must_be_healthy)
    return image_id in found.record.unproven_ids or (is_broken and image_id == change.new_id)


def _is_identical(old: Inspection, new: Inspection) -> bool:
    has_same_layers = bool(new.get("RootFS")) and old.get("RootFS") == new.get("RootFS")
    return old.get("Id") == new.get("Id") or (has_same_layers and config_of(old) == config_of(new))


def _expected_versions(found: FoundService, digest: str) -> str:
    """Describes an update before its download, when the new version's label is still unknown."""
    image = found.service.image
    if _runs(found, digest):
        return f"{image.version} (already installed; only has to pass the health gate)"
    return f"{version_of(found.image) or 'unknown'} → {image.image}@{digest[:19]}"
