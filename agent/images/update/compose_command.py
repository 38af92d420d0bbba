"""Runs Docker Compose on the files of one project."""

import hashlib
import json
import logging
import os
import re
import time
from collections.abc import Collection
from pathlib import Path

import psutil

from agent.host.services.containers.container_state import mapping
from agent.images.registry import DENIED
from agent.images.running import RunningImage
from agent.images.update.engines import QUERY_TIMEOUT_S, RESTART_TIMEOUT_S, Inspection, run_engine
from agent.images.update.file_owner import compose_user
from agent.images.update.plan import ComposeFiles, UpdateError
from agent.text.host_json import host_json

logger = logging.getLogger(__name__)

NAME = re.compile(r"\w[\w.-]*", re.ASCII)
"""A valid name of a project or service, which Compose can't take for an option."""
OLDEST_COMPOSE = (2, 26)
_TOO_OLD = "an update needs Docker Compose 2.26 or later"
_CONFIG = ("config", "--format", "json")
_MISSING_VARIABLE = re.compile(r"required variable (\w+) is missing")
_PROGRESS = re.compile(
    r'^[\s?]*(?:DRY-RUN MODE -\s+)?(Container|Network|Volume) "?([\w.-]+)"?\s+(\w+)', re.MULTILINE
)
_ONLY_NAMED = ("--no-deps", "--no-build", "--pull", "never")
"""Without `--no-deps`, Compose would start stopped dependencies. It still honours the relations among named services."""
_CREATE = ("up", "--no-start", *_ONLY_NAMED)


def wait_for_orphans() -> None:
    """Waits until no `docker compose` process is left over from an update that was killed.

    Such a process continues to replace a container, so a cleanup could remove both the old and the new container.
    """
    deadline_s = time.monotonic() + RESTART_TIMEOUT_S
    while time.monotonic() < deadline_s:
        commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
        if not any(" ".join(_CREATE) in command for command in commands):
            return
        time.sleep(1)


class Compose:
    """Runs Compose as the user that `compose_user` chooses. The constructor and all methods raise UpdateError.

    `member` is any container of the project, and `services` are the names of the services that have containers.
    """

    def __init__(self, files: ComposeFiles, member: RunningImage, services: Collection[str]) -> None:
        if member.is_podman:
            raise UpdateError("Compose services are updated only on Docker")
        if not all(map(NAME.fullmatch, (files.project, *services))):
            raise UpdateError("the name of its project or service is not valid")
        self.files = files
        self.member = member
        self._uid = compose_user(files, member.socket)
        self.version = self._read_version()
        self._profiles: tuple[str, ...] = ("--profile", "*")
        try:
            self.config = self._read_config()
        except UpdateError:
            # An unused profile may lack its env file. Naming services enables only their own profiles.
            logger.debug("project %s can't be read with all profiles", files.project)
            self._profiles = ()
            self.config = self._read_config(*services)

    @property
    def config_hash(self) -> str:
        return hashlib.sha256(json.dumps(self.config, sort_keys=True).encode()).hexdigest()

    def dry_run(self, services: Collection[str]) -> list[tuple[str, str, str]]:
        """Simulates `create`, and returns (kind, name, verb) for each line of progress, such as `Container a Recreate`."""
        # The JSON form of the progress needs 2.29, and its keys differ between versions.
        output = self._run("up", "--no-start", "--dry-run", *_ONLY_NAMED, *sorted(services), with_stderr=True)
        return _PROGRESS.findall(output.decode(errors="backslashreplace"))

    def create(self, services: Collection[str]) -> None:
        """Recreates the services whose tag now names another image, and stops those that have to restart with them."""
        self._run(*_CREATE, *sorted(services), timeout_s=RESTART_TIMEOUT_S)

    def start(self, services: Collection[str], timeout_s: float) -> None:
        """Starts services in the order of `depends_on`, and waits for its conditions."""
        self._run("up", "-d", "--no-recreate", *_ONLY_NAMED, *sorted(services), timeout_s=timeout_s)

    def pull(self, name: str, platform: object) -> None:
        """Downloads an image. Tries the registry login of the Compose files' owner, and then that of the agent's user."""
        options = [f"--platform={platform}"] if platform else []
        try:
            run_engine(self.member, "pull", *options, name, uid=self._uid, timeout_s=None)
        except UpdateError as error:
            if self._uid == os.geteuid() or not DENIED.search(str(error)):
                raise
            logger.debug(
                "the registry denies the owner of %s access, so the agent's user pulls", self.files.project
            )
            run_engine(self.member, "pull", *options, name, timeout_s=None)

    def _read_version(self) -> str:
        try:
            output = run_engine(self.member, "compose", "version", "--short", uid=self._uid)
        except UpdateError:
            raise UpdateError(f"{_TOO_OLD}; install the plugin `docker compose`") from None
        version = output.decode(errors="backslashreplace").strip()
        numbers = re.search(r"(\d+)\.(\d+)", version)  # some builds call themselves `dev`
        if numbers and tuple(map(int, numbers.groups())) < OLDEST_COMPOSE:
            raise UpdateError(f"{_TOO_OLD}, and this host has {numbers[0]}")
        return version

    def _read_config(self, *services: str) -> Inspection:
        try:
            output = self._run(*_CONFIG, *services)
            return mapping(host_json(output.replace(b"$$", b"$")))  # Compose escapes each `$` in its output
        except (UpdateError, ValueError) as error:
            # Compose's own message can quote a line of an env file.
            missing = _MISSING_VARIABLE.search(str(error))
            if missing:
                raise UpdateError(
                    f"its files need the variable {missing[1]}, which no env file sets"
                ) from None
            raise UpdateError(f"`docker compose config` fails in {self.files.folder}") from None

    def _run(self, *arguments: str, timeout_s: float = QUERY_TIMEOUT_S, with_stderr: bool = False) -> bytes:
        files = self.files
        options = ["-p", files.project, "--project-directory", files.folder, *self._profiles]
        options += ["--progress", "plain", "--ansi", "never"]
        for name in files.config_files:
            options += ["-f", str(Path(files.folder, name))]
        for name in files.env_files:
            options += ["--env-file", str(Path(files.folder, name))]
        # A project's `.env` could otherwise turn on the removal of other containers.
        variables = {"PWD": files.folder, "COMPOSE_REMOVE_ORPHANS": "false"}
        return run_engine(
            self.member,
            "compose",
            *options,
            *arguments,
            uid=self._uid,
            variables=variables,
            timeout_s=timeout_s,
            with_stderr=with_stderr,
        )
