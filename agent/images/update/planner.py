"""The part of planning that updates and rollbacks share: the selection, the hold-backs and the side effects."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from agent.images.running import short_id, version_of
from agent.images.update.engines import Inspection, unseen_engines
from agent.images.update.inventory import FoundService, find_services
from agent.images.update.plan import Service, UpdateError, UpdatePlan, UpdateRequest
from agent.images.update.records import load_records
from agent.images.update.safety import SafetyChecks
from agent.protocol.ops.job_args import selects_service
from discovery.wording import some_names

logger = logging.getLogger(__name__)

type TagGroup = Sequence[FoundService]
"""The services that use one tag in one engine. Moving the tag affects all of them, so they are updated or held together."""


class Planner(ABC):
    """Builds the plan for one request. With `is_dry_run`, nothing is downloaded or stored. Touches no container."""

    def __init__(self, request: UpdateRequest, *, is_dry_run: bool) -> None:
        self._request = request
        self._is_dry_run = is_dry_run
        self._folder = Path(request.folder)
        self._records = load_records(self._folder)
        self._records.add_rolled_back(request.rolled_back)
        self._services = find_services(self._records)
        self._safety = SafetyChecks(self._services)
        self._projects = self._safety.projects
        self._blockers: list[FoundService] = []
        """Held-back services that also hold back their project and the other users of their tag."""
        self._unseen_engines = unseen_engines()
        self._plan = UpdatePlan(notes=list(self._unseen_engines))

    def plan(self) -> UpdatePlan:
        self._plan_changes(self._select())
        self._describe_effects()
        return self._plan

    @abstractmethod
    def _plan_changes(self, selected: dict[str, FoundService]) -> None: ...

    def _select(self) -> dict[str, FoundService]:
        selected = {}
        for pattern in self._request.patterns:
            matches = {key: found for key, found in self._services.items() if self._selects(pattern, found)}
            if not matches and not self._request.is_window:
                # `qd images` lists containers. A window must not take one for a project that this host lacks.
                matches = {
                    key: found for key, found in self._services.items() if _has_container(found, pattern)
                }
            if not matches:
                self._report_unmatched(pattern)
            selected.update(matches)
        return selected

    def _report_unmatched(self, pattern: str) -> None:
        self._plan.unmatched.append(pattern)
        if not self._request.rollback:
            return
        members = [
            key for key, found in self._services.items() if selects_service([pattern], found.service.names)
        ]
        if members:
            self._plan.notes.append(f"a rollback takes single services: {some_names(members, 6)}")

    def _selects(self, pattern: str, found: FoundService) -> bool:
        if not self._request.rollback:
            is_leftover = not (found.is_running or found.service.files or found.service.unit)
            return _exists(found) and not is_leftover and selects_service([pattern], found.service.names)
        # A whole project is never rolled back: some of its services were last updated long ago.
        return pattern == found.key if found.service.files else pattern in found.service.names

    def _hold(self, services: TagGroup, reason: str) -> None:
        for found in services:
            logger.debug("holding back %s", found.key)
            self._plan.held.setdefault(found.key, reason)

    def _block(self, services: TagGroup, reason: str) -> None:
        """Excludes services from the update although they have a new image. The rest of their projects is excluded later."""
        self._hold(services, reason)
        self._blockers += services
        self._plan.blocked += [found.key for found in services]

    def _drop_blocked(self) -> None:
        """Drops the changes that share a project or tag with an excluded service, so that no project is updated in part."""
        for blocker in self._blockers:  # the list grows meanwhile
            for change in list(self._plan.changes):
                found = self._services[change.service.key]
                if found.key not in self._plan.held:
                    if in_same_project(found, blocker):
                        self._block([found], f"its project is held back because of {blocker.key}")
                    elif found.service.image.tag == blocker.service.image.tag:
                        self._block([found], f"its tag is shared with {blocker.key} (held back)")
                    else:
                        continue
                self._plan.changes.remove(change)
                self._plan.digests.pop(found.service.image.tag_key, None)

    def _verify_changes(self) -> None:
        self._drop_blocked()
        for changes in self._safety.group(self._plan.changes):
            try:
                self._safety.verify(changes, is_preview=self._is_dry_run)
            except UpdateError as error:
                self._block([self._services[change.service.key] for change in changes], str(error))
        self._drop_blocked()

    def _is_step(self, found: FoundService) -> bool:
        project = self._projects.find(found.service)
        return project is not None and found.name in project.steps

    def _describe_effects(self) -> None:
        """Completes the plan with what its changes do to other services."""
        plan = self._plan
        groups = self._safety.group(plan.changes)
        plan.changes = []
        affected: list[Service] = []
        for changes in groups:
            project = self._projects.find(changes[0].service)
            if project is None:
                plan.changes += changes
                affected.append(changes[0].service)
                continue
            members = project.members
            changed = {change.service.key for change in changes}
            for change in changes:
                found = self._services[change.service.key]
                steps = {members[name].key for name in project.steps_of([found.name])}
                companions = tuple(each.key for each in self._safety.companions_of(found))
                plan.changes.append(
                    replace(change, steps=tuple(sorted(steps & changed)), companions=companions)
                )
            running = project.running(changes)
            stopped = [members[name] for name in sorted(running) if not members[name].has_process]
            plan.resumed += [name for found in stopped for name in found.service.containers]
            affected += [found.service for found in members.values()]
            rerun = sorted({members[name].key for name in project.steps_of(running)} - changed)
            if rerun and not self._request.rollback:
                plan.notes.append(f"runs again: {some_names(rerun, 6)}")
        names = (name for service in affected for name in (service.unit, *service.containers))
        plan.affected = list(dict.fromkeys(filter(None, names)))


def _exists(found: FoundService) -> bool:
    """Returns False if the user has removed a service. A Quadlet whose update failed exists even without a container."""
    return bool(found.containers) or (found.service.unit is not None and found.unfinished is not None)


def in_same_project(found: FoundService, other: FoundService) -> bool:
    project = found.service.image.project
    return project is not None and project == other.service.image.project


def _has_container(found: FoundService, name: str) -> bool:
    return found.service.files is not None and _exists(found) and name in found.service.containers


def versions_text(old: Inspection, new: Inspection) -> str:
    """Returns `OLD → NEW` with the images' versions if those differ, and otherwise with their ids."""
    if old.get("Id") == new.get("Id"):
        return f"{version_of(new)} (already installed)"
    versions = [version_of(image) or "unknown" for image in (old, new)]
    if versions[0] == versions[1]:
        versions = [short_id(str(image.get("Id"))) for image in (old, new)]
    return " → ".join(versions)
