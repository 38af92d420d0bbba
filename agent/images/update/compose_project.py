"""Decides which services of a Compose project take part in a change, and lets Compose verify and apply that change."""

import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from agent.host.services.containers.compose import PREFIX
from agent.host.services.containers.container_state import health_verdict_ms, mapping
from agent.images.update.compose_command import NAME, Compose
from agent.images.update.engines import RESTART_TIMEOUT_S, find_image, run_engine
from agent.images.update.inventory import FoundService, final_name, find_services, is_active
from agent.images.update.plan import DIFFERS, Change, UpdateError
from agent.images.update.records import Records
from discovery.wording import some_names

logger = logging.getLogger(__name__)

COMPLETED = "service_completed_successfully"
HEALTHY = "service_healthy"
UNHEALTHY_WAIT_S = 300.0
"""Time in which a dependency may recover after its health check has failed, as while it converts its data."""
POLL_S = 2.0


class ComposeProject:
    """The services that one set of Compose files defines. All methods raise UpdateError.

    A "step" is a service that runs once and must succeed before another service starts, such as a database migration.
    `members` has the services by name.
    """

    def __init__(self, compose: Compose) -> None:
        self.compose = compose
        self.members: dict[str, FoundService] = {}
        services = mapping(compose.config.get("services"))
        self.definitions = {name: mapping(each) for name, each in services.items() if NAME.fullmatch(name)}
        self.steps = {step for name in self.definitions for step in self._dependencies(name, COMPLETED)}

    def steps_of(self, names: Iterable[str]) -> set[str]:
        """Returns the run-once services that must complete before these services start."""
        steps = self._closure(names, lambda name: self._dependencies(name, COMPLETED))
        return steps & self.steps

    def running(self, changes: Sequence[Change] = ()) -> set[str]:
        """Returns the services that must be running after an update, including those that an interrupted update stopped."""
        names = {name for name, found in self.members.items() if found.has_process} | _names(changes)
        for found in self.members.values():
            record = found.interrupted
            if record is not None:
                known = self.members.keys() & record.running
                names.update(
                    name for name in known if not self.members[name].was_stopped_since(record.began_ms)
                )
        return names - self.steps

    def named(self, changes: Sequence[Change]) -> set[str]:
        """Returns the services to pass to `compose up`. All may be recreated, but only running ones and their steps start.

        A stopped service is included if it shares another service's namespace, because it couldn't start after that
        service is recreated. A stopped dependency is included because Compose 2.26 would take its absence for an edit.
        """

        def related(name: str) -> Iterator[str]:
            others = (other for other, found in self.members.items() if found.containers)
            return (other for other in others if other in self._dependencies(name) or self.joins(other, name))

        running = self.running(changes)
        return self._closure(running | self.steps_of(running) | _names(changes), related)

    def recreated(self, changes: Sequence[Change]) -> set[str]:
        """Returns the services whose containers an update may replace. Compose 2.26 recreates all dependents too."""
        named = self.named(changes)
        return self._closure(
            self._moved(changes), lambda name: (each for each in named if name in self._dependencies(each))
        )

    def _moved(self, changes: Sequence[Change]) -> set[str]:
        """Returns the services that get a new image, from these changes or from an earlier, interrupted update."""
        members = [self.members[name] for name in self.named(changes)]
        tags = {change.service.image.tag for change in changes}
        tags.update(found.service.image.tag for found in members if found.interrupted)
        return {found.name for found in members if found.service.image.tag in tags}

    def joins(self, name: str, owner: str) -> bool:
        """Returns True if a service shares a namespace of the service `owner`."""
        definition = self.definitions[name]
        return f"service:{owner}" in map(definition.get, ("network_mode", "pid", "ipc"))

    def _dependencies(self, name: str, condition: str | None = None) -> list[str]:
        entries = mapping(self.definitions[name].get("depends_on")).items()
        return [other for other, entry in entries if condition in (None, mapping(entry).get("condition"))]

    def _closure(self, names: Iterable[str], neighbours: Callable[[str], Iterable[str]]) -> set[str]:
        """Returns the project's services among `names`, and all that can be reached from them through `neighbours`."""
        reached: set[str] = set()
        pending = list(names)
        while pending:
            name = pending.pop()
            if name in self.members and name not in reached:
                reached.add(name)
                pending += neighbours(name)
        return reached

    def _outdated(self, names: Collection[str]) -> list[str]:
        """Returns the services whose containers don't run the image that their tag now names, as after a `pull`."""
        members = [self.members[name] for name in sorted(names)]
        return [found.name for found in members if found.images.keys() - {_tagged_id(found)}]

    @contextlib.contextmanager
    def _keeping_images(self, names: Collection[str]) -> Iterator[None]:
        """Temporarily points each service's tag at the image that it runs, so that Compose doesn't update the service."""
        with contextlib.ExitStack() as restore:
            for found in map(self.members.__getitem__, names):
                image = found.service.image
                tagged_id = _tagged_id(found)
                run_engine(image, "tag", image.image_id, image.image)
                if tagged_id:
                    restore.callback(run_engine, image, "tag", tagged_id, image.image)
            yield

    # --- before a change

    def verify(self, changes: Sequence[Change], *, is_preview: bool) -> None:
        """Raises UpdateError if `up` would change more than the planned images, or couldn't start a service."""
        if any("provider" in definition for definition in self.definitions.values()):
            raise UpdateError("its project has a `provider` service, which even a dry run would start")
        self._verify_conditions(changes)
        records = [found.interrupted for found in self.members.values()]
        if any(record and record.config_hash == self.compose.config_hash for record in records):
            return  # the files were verified before the interruption, and the containers are now half replaced
        named = self.named(changes)
        outdated = self._outdated(named)
        has_containers = any(self.members[name].containers for name in named)
        # A dry run reports a pulled image just as it reports an edit, and a preview must not move tags.
        if has_containers and not (is_preview and outdated):
            with self._keeping_images(outdated):
                self._verify_files(named)
        for name in sorted(self.recreated(changes)):
            self._verify_networks(self.members[name])

    def _verify_conditions(self, changes: Sequence[Change]) -> None:
        """Checks the conditions of `depends_on`. Compose removes a container first, and only then waits for them."""
        running = self.running(changes)
        steps = self.steps_of(running)
        if changes[0].is_rollback:
            for found in map(self.members.__getitem__, sorted(steps)):
                if found.has_process:
                    raise UpdateError(f"the step {found.key} is still running; wait for it, or stop it")
            return
        for found in map(self.members.__getitem__, sorted(steps - _names(changes))):
            if not found.images:
                raise UpdateError(f"the image of {found.key} is not on the host; run `docker compose up -d`")
        if any(found.interrupted for found in self.members.values()):
            return
        for name in sorted((steps | self._awaited(running | steps)) - _names(changes)):
            found = self.members[name]
            if found.has_crashed or found.is_unhealthy:
                raise UpdateError(f"{found.key} is failing, so the services that wait for it wouldn't start")

    def _awaited(self, names: Collection[str]) -> set[str]:
        """Returns the services in `names` that another service in `names` needs to be healthy before it starts."""
        return {other for name in names for other in self._dependencies(name, HEALTHY) if other in names}

    def _verify_networks(self, found: FoundService) -> None:
        """Raises UpdateError after a manual `docker network connect` or `disconnect`, which Compose's dry run misses."""
        definition = self.definitions[found.name]
        if definition.get("network_mode"):
            return
        networks = mapping(self.compose.config.get("networks"))
        defined = {str(mapping(networks.get(key)).get("name")) for key in mapping(definition.get("networks"))}
        for container in found.containers:
            attached = mapping(mapping(container.details.get("NetworkSettings")).get("Networks"))
            if is_active(container) and attached.keys() != defined:
                raise UpdateError(
                    f"the networks of {container.name} differ from its files: "
                    f"{some_names(sorted(attached.keys() ^ defined))}; run `docker compose up -d --force-recreate`"
                )

    def _verify_files(self, named: Collection[str]) -> None:
        """Raises UpdateError if Compose's dry run shows that the Compose files no longer match the containers."""
        members = [self.members[name] for name in named]
        containers = [container for found in members for container in found.containers]
        missing = {name for found in members if not found.containers for name in found.service.containers}
        events = self.compose.dry_run(named)
        changed = [
            f"{kind.lower()} {name}"
            for kind, name, verb in events
            if kind != "Container" or not (verb in ("Running", "Created") or name in missing)
        ]
        if not changed:
            self._require_reported(members, {name for _, name, _ in events})
            return
        names = some_names(dict.fromkeys(changed))
        creators = {container.label(f"{PREFIX}version") for container in containers}
        other_versions = sorted(each for each in creators if each not in self.compose.version)
        cause = f", or Compose {other_versions[0]} created them" if other_versions else ""
        raise UpdateError(f"{DIFFERS} ({names}){cause}; undo the edit, or run `docker compose up -d`")

    def _require_reported(self, members: Sequence[FoundService], reported: Collection[str]) -> None:
        """Raises UpdateError if the dry run's output omits a container, because a later Compose may change its wording.

        Compose also omits a restarting container, so only containers that have run since before the dry run count.
        """
        omitted = {run for found in members for run in found.runs if run[0] not in reported}
        if omitted:
            omitted &= {run for found in self._reread([each.name for each in members]) for run in found.runs}
        if omitted:
            names = some_names(sorted(name for name, _ in omitted))
            raise UpdateError(f"the dry run of Compose {self.compose.version} omits {names}; update manually")

    # --- the change

    def apply(self, changes: Sequence[Change]) -> None:
        """Recreates the services with their new images, like `docker compose up -d`, but starts no stopped service."""
        named = self.named(changes)
        for name in named:
            _remove_temporary_names(self.members[name])
        # A service outside the change keeps its image, even if the user has pulled a newer one.
        unchanged = named - self._moved(changes)
        with self._keeping_images(self._outdated(unchanged)):
            self.compose.create(named)
        started = self.running(changes)
        if not changes[0].is_rollback:  # a failing step must not block a rollback
            started |= self.steps_of(started)
        if not started:
            return
        self._start(started)
        for found in self._reread(started):
            self._verify_networks(found)

    def _start(self, names: Collection[str]) -> None:
        containers = (
            container for name in self._awaited(names) for container in self.members[name].containers
        )
        timeout_s = RESTART_TIMEOUT_S + sum(health_verdict_ms(each.details) for each in containers) / 1000
        deadline_s = None
        while True:
            try:
                self.compose.start(names, timeout_s)
                return
            except UpdateError as error:
                deadline_s = deadline_s or time.monotonic() + UNHEALTHY_WAIT_S
                if "unhealthy" not in str(error) or not self._recovers(names, deadline_s):
                    raise

    def _recovers(self, names: Collection[str], deadline_s: float) -> bool:
        """Waits until the services that others depend on are healthy. Returns False on a timeout or if one crashes."""
        while time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            awaited = self._reread(self._awaited(names) | self.steps.intersection(names))
            if any(found.has_crashed for found in awaited):
                return False
            if not any(found.is_unhealthy for found in awaited):
                return True
        return False

    def _reread(self, names: Collection[str]) -> list[FoundService]:
        keys = {self.members[name].key for name in names}
        return [found for key, found in find_services(Records()).items() if key in keys]


def _tagged_id(found: FoundService) -> str:
    return str(find_image(found.service.image, found.service.image.image).get("Id", ""))


def _names(changes: Sequence[Change]) -> set[str]:
    return {str(change.service.image.service) for change in changes}


def _remove_temporary_names(found: FoundService) -> None:
    """Removes or renames the containers that an interrupted `compose up` has left under temporary names.

    Compose itself doesn't do this. If both the old and the new container exist, one is removed; they share their volumes.
    """
    image = found.service.image
    by_name = {container.name: container for container in found.containers}
    for container in found.containers:
        name = final_name(container)
        if name == container.name:
            continue
        logger.debug("%s has a temporary name (its twin exists: %s)", name, name in by_name)
        twin = by_name.get(name)
        if twin is not None and twin.state.get("Status") not in ("dead", "removing"):
            run_engine(image, "rm", container.id)
            continue
        if twin is not None:
            run_engine(image, "rm", twin.id)
        run_engine(image, "rename", container.id, name)
