"""Verifies and restarts a Quadlet, which is a systemd unit that Podman generates from a `.container` file."""

import asyncio
import itertools
import logging
import re
from collections.abc import Sequence
from pathlib import Path

from agent.host.services.containers.container_inspection import STORAGE_ID, Container
from agent.host.services.containers.container_state import mapping
from agent.images.reference import parse_reference
from agent.images.update.engines import config_of, items, systemctl, variables_of
from agent.images.update.inventory import FoundService
from agent.images.update.plan import DIFFERS, UpdateError
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.wording import some_names

logger = logging.getLogger(__name__)

NOT_MANAGED = "it is neither a Compose service nor a Quadlet"
_UNIT = re.compile(r"\w[\w.@:\\-]*\.service", re.ASCII)
_COMMAND = re.compile(r"argv\[\]=(.*?) ; ignore_errors=", re.DOTALL)
_SUBSTITUTION = re.compile(r"(\$\$|\$\{\w+\}| \$\w+)")


def verify_quadlet(found: FoundService, unit: str) -> None:
    """Raises UpdateError unless `unit` is the service's Quadlet (Podman unit), and a restart would change only the image."""
    if not _UNIT.fullmatch(unit) or len(found.containers) > 1:
        raise UpdateError(NOT_MANAGED)
    shown = systemctl("show", "--property=SourcePath,NeedDaemonReload,ExecStart", unit)
    command = _COMMAND.search(shown)
    if command is None or not re.search(r"^SourcePath=.*\.container$", shown, re.MULTILINE):
        raise UpdateError(NOT_MANAGED)
    if "NeedDaemonReload=yes" in shown.splitlines():
        raise UpdateError(f"{DIFFERS}: {unit} needs `systemctl daemon-reload`")
    if re.search(r" --pull[= ](always|newer) ", command[1]):
        raise UpdateError("its unit pulls the image at each start (`Pull=`)")
    is_verified = bool(found.containers) and _verify_container(found.containers[0], command[1])
    if not is_verified and not _names_image(command[1], found):
        raise UpdateError("its unit names another image now")


def unit_exists(unit: str) -> bool:
    return "LoadState=not-found" not in systemctl("show", "--property=LoadState", "--", unit)


def restart_quadlet(unit: str) -> None:
    # After a crash loop, systemd refuses further starts until their count is reset.
    with log_and_ignore(logger, "resetting a unit that may not be loaded", UpdateError):
        systemctl("reset-failed", unit)
    systemctl("restart", unit)


def is_same_command(unit_command: str, argv: Sequence[str]) -> bool:
    """Returns True if `argv` matches a unit's command. A variable in the unit's command matches any text."""
    pattern = ""
    for part in _SUBSTITUTION.split(unit_command):
        if part == "$$":
            pattern += r"\$"
        elif _SUBSTITUTION.fullmatch(part):
            pattern += ".*"
        else:
            pattern += re.escape(part)
    return re.fullmatch(pattern, " ".join(argv), re.DOTALL) is not None


def _names_image(unit_command: str, found: FoundService) -> bool:
    """Returns True if a command has the service's image. The registry is ignored, because Podman resolves short names."""
    image = found.service.image.reference
    for named in filter(None, map(parse_reference, unit_command.split())):
        if (
            named.tag == image.tag
            and not named.digest
            and image.path.endswith(named.path.removeprefix("library/"))
        ):
            return True
    return False


def _verify_container(container: Container, unit_command: str) -> bool:
    """Raises UpdateError if a restart would change the container. Returns False if the container is gone."""
    config = config_of(container.details)
    if "CreateCommand" not in config:  # only Podman's own API has this field
        try:
            details = asyncio.run(container.engine.get(f"/libpod/containers/{container.id}/json"))
        except Refused as error:
            if error.code != "unknown":
                raise
            logger.debug("%s was removed meanwhile, as at each crash", container.name)
            return False
        config = config_of(mapping(details))
    argv = [str(argument) for argument in items(config.get("CreateCommand"))]
    # This comparison also proves that the container's label names the right unit.
    if not is_same_command(unit_command, argv):
        raise UpdateError(f"{DIFFERS}: the command of its unit")
    for mount in map(mapping, items(container.details.get("Mounts"))):
        name = str(mount.get("Name"))
        if mount.get("Type") == "volume" and STORAGE_ID.fullmatch(name) and name not in unit_command:
            raise UpdateError(f"a restart would delete its anonymous volume at {mount.get('Destination')}")
    actual = variables_of(config)
    changed = [
        f"variable {name}" for name, value in _file_variables(argv).items() if actual.get(name) != value
    ]
    if changed:
        raise UpdateError(f"{DIFFERS}: {some_names(changed, 6)}")
    return True


def _file_variables(argv: Sequence[str]) -> dict[str, str]:
    """Returns the variables that the env files of a `podman run` set now, except those that `--env` overrides."""
    options = list(itertools.pairwise(argv))
    overridden = {value.partition("=")[0] for option, value in options if option in ("--env", "-e")}
    variables: dict[str, str] = {}
    for path in (value for option, value in options if option == "--env-file"):
        try:
            text = Path(path).read_bytes().decode(errors="backslashreplace")
        except OSError as error:
            raise UpdateError(f"its file {path} can't be read: {error.strerror}") from None
        variables.update(re.findall(r"^[ \t]*([\w.-]+)=(.*?)\r?$", text, re.MULTILINE))
    return {name: value for name, value in variables.items() if name not in overridden}
