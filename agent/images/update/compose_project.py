"""Verifies and recreates the services of a Compose project."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from agent.host.services.containers.container_state import mapping
from agent.images.reference import parse_reference
from agent.images.registry import DENIED
from agent.images.running import RunningImage
from agent.images.update.differences import find_differences
from agent.images.update.engine_options import changed_options
from agent.images.update.engines import (
    QUERY_TIMEOUT_S,
    RESTART_TIMEOUT_S,
    Inspection,
    engine_info,
    run_engine,
)
from agent.images.update.file_owner import compose_user
from agent.images.update.inventory import FoundService, final_name
from agent.images.update.plan import ComposeFiles, UpdateError
from agent.process.host_json import host_json
from discovery.wording import some_names

logger = logging.getLogger(__name__)

_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
_ALL_PROFILES = ("--profile", "*")
_CONFIG = ("config", "--format", "json")
_MISSING_VARIABLE = re.compile(r"required variable (\w+) is missing")


class ComposeProject:
    """Runs Compose for one project, as the user that `compose_user` chooses. `member` is any container of the project.

    The constructor and all methods raise UpdateError.
    """

    def __init__(self, files: ComposeFiles, member: RunningImage) -> None:
        if member.is_podman:
            raise UpdateError("Compose services are updated only on Docker")
        if not _NAME.fullmatch(files.project):
            raise UpdateError("the name of its project is not valid")
        self._files = files
        self._member = member
        self._uid = compose_user(files, member.socket)
        self._service_configs: dict[str, Inspection] = {}

    def definition(self, found: FoundService) -> Inspection:
        """Returns a service as the project's files define it now."""
        name = found.service.image.service or ""
        definition = mapping(mapping(self._config(found).get("services")).get(name))
        if not definition:
            raise UpdateError("its Compose files no longer have this service")
        return definition

    def verify(self, found: FoundService) -> None:
        """Raises UpdateError if recreating a service would change more than its image."""
        definition = self.definition(found)
        differences = []
        image = definition.get("image")
        if image and parse_reference(str(image)) != parse_reference(found.service.image.image):
            differences.append("image")
        replicas = definition.get("scale", mapping(definition.get("deploy")).get("replicas", 1))
        if replicas != len(found.service.containers):
            differences.append("number of replicas")
        for container in found.containers:
            # A container that Compose didn't finish creating may lack some of its networks.
            if container.name == final_name(container):
                defaults = found.images[str(container.details.get("Image"))]
                differences += find_differences(self._config(found), definition, container.details, defaults)
                differences += changed_options(definition, container.details, defaults, self._engine_info)
            elif found.unfinished is None and container.pid is not None:
                differences.append("container name")
        if differences:
            names = some_names(dict.fromkeys(differences), 6)
            raise UpdateError(f"its files differ from its running container: {names}")

    def pull(self, found: FoundService, name: str) -> None:
        """Downloads a service's image. Like the check, tries the owner's login first, and then that of the agent's user."""
        platform = self.definition(found).get("platform")
        options = [f"--platform={platform}"] if platform else []
        try:
            run_engine(self._member, "pull", *options, name, uid=self._uid, timeout_s=None)
        except UpdateError as error:
            if self._uid == os.geteuid() or not DENIED.search(str(error)):
                raise
            logger.debug("%s: the registry denies its owner access, so the agent's user pulls", found.key)
            run_engine(self._member, "pull", *options, name, timeout_s=None)

    def recreate(self, services: Sequence[FoundService]) -> None:
        """Starts services with the images that their tags name now. One command keeps the order of `depends_on`."""
        for found in services:
            self._remove_temporary_names(found)
        names = [str(found.service.image.service) for found in services]
        profiles = () if self._whole_config is None else _ALL_PROFILES
        options = ("-d", "--no-deps", "--no-build", "--pull", "never")
        self._compose(*profiles, "up", *options, *names, timeout_s=RESTART_TIMEOUT_S)

    def _remove_temporary_names(self, found: FoundService) -> None:
        """Cleans up after an interrupted `compose up`, which Compose itself doesn't do.

        The old and the new container have the same volumes, so one of them can go if both exist.
        """
        by_name = {container.name: container for container in found.containers}
        for container in found.containers:
            name = final_name(container)
            if name == container.name:
                continue
            logger.debug("%s has a temporary name (its twin exists: %s)", name, name in by_name)
            twin = by_name.get(name)
            if twin is not None and twin.state.get("Status") != "dead":
                run_engine(self._member, "rm", container.id)
                continue
            if twin is not None:
                run_engine(self._member, "rm", twin.id)
            run_engine(self._member, "rename", container.id, name)

    def _config(self, found: FoundService) -> Inspection:
        """Returns the resolved project, or at least the part that a service needs."""
        name = found.service.image.service or ""
        if not _NAME.fullmatch(name):
            raise UpdateError("the name of its service is not valid")
        if self._whole_config is not None:
            return self._whole_config
        if name not in self._service_configs:
            # Naming the service enables only its own profiles.
            self._service_configs[name] = self._read_config(*_CONFIG, name)
        return self._service_configs[name]

    @cached_property
    def _engine_info(self) -> Inspection:
        return engine_info(self._member)

    @cached_property
    def _whole_config(self) -> Inspection | None:
        """The project with all profiles; None if that is invalid, as when an unused profile lacks its env file."""
        try:
            return self._read_config(*_ALL_PROFILES, *_CONFIG)
        except UpdateError:
            logger.debug("project %s can't be read with all profiles", self._files.project)
            return None

    def _read_config(self, *arguments: str) -> Inspection:
        try:
            output = self._compose(*arguments)
            return mapping(host_json(output.replace(b"$$", b"$")))  # Compose escapes each `$` in its output
        except (UpdateError, ValueError) as error:
            # Compose's own message can quote a line of an env file.
            missing = _MISSING_VARIABLE.search(str(error))
            if missing:
                raise UpdateError(
                    f"its files need the variable {missing[1]}, which no env file sets"
                ) from None
            raise UpdateError(f"`docker compose config` fails in {self._files.folder}") from None

    def _compose(self, *arguments: str, timeout_s: float = QUERY_TIMEOUT_S) -> bytes:
        files = self._files
        options = ["-p", files.project, "--project-directory", files.folder]
        for name in files.config_files:
            options += ["-f", str(Path(files.folder, name))]
        for name in files.env_files:
            options += ["--env-file", str(Path(files.folder, name))]
        # A project's `.env` could otherwise turn on the removal of other containers.
        variables = {"PWD": files.folder, "COMPOSE_REMOVE_ORPHANS": "false"}
        return run_engine(
            self._member,
            "compose",
            *options,
            *arguments,
            uid=self._uid,
            variables=variables,
            timeout_s=timeout_s,
        )
