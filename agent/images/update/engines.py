"""The update's access to the host: inspections through the engines' sockets, and changes through their programs."""

import asyncio
import logging
import os
import pwd
import subprocess
import time
from collections.abc import Mapping, Sequence

from agent.host.services.containers.container_inspection import Container, inspect_all
from agent.host.services.containers.container_state import error_cause, mapping
from agent.host.services.containers.container_units import running_engines
from agent.host.services.containers.docker_api import DockerApi
from agent.images.running import RunningImage, inspect_image
from agent.images.update.plan import UpdateError
from agent.system.platform.os_info import user_home
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

type Inspection = Mapping[str, object]
QUERY_TIMEOUT_S = 120.0
RESTART_TIMEOUT_S = 1800.0
ENGINE_START_S = 180.0
"""Time that an engine may need to respond after a boot."""
_OWN_VARIABLES = (
    *("DOCKER_CONFIG", "REGISTRY_AUTH_FILE", "CONTAINERS_CONF", "CONTAINERS_STORAGE_CONF"),
    *("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "DBUS_SESSION_BUS_ADDRESS"),
    *("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"),
)
"""The agent's variables that a program inherits if it runs as the agent's user."""


def list_containers() -> dict[DockerApi, list[Container]]:
    """Inspects all containers of each engine, including stopped containers."""

    async def read() -> dict[DockerApi, list[Container]]:
        found = await running_engines()
        return {engine: await inspect_all(engine, complete=True) for engine in found.engines}

    return asyncio.run(read())


def unseen_engines() -> list[str]:
    """Returns a message for each engine whose containers `list_containers` omits, such as a stopped Docker."""
    return [gap.reason for gap in asyncio.run(running_engines()).gaps]


def find_image(running: RunningImage, name: str) -> Inspection:
    """Inspects an image, using the engine that runs the container `running`. The result is empty if there is none."""
    return asyncio.run(inspect_image(running.engine, name))


def engine_info(running: RunningImage) -> Inspection:
    """Returns the `/info` of the engine of the container `running`. The result is empty if the engine refuses."""
    try:
        return mapping(asyncio.run(running.engine.get("/info")))
    except Refused as error:
        logger.debug("%s doesn't describe itself: %s", running.engine.name, error.code)
        return {}


def config_of(inspection: Inspection) -> Inspection:
    return mapping(inspection.get("Config"))


def variables_of(config: Inspection) -> dict[str, str]:
    """Returns the variables in the `Config` of a container or image. An entry without `=` is unset."""
    entries = (str(entry).partition("=") for entry in items(config.get("Env")))
    return {name: value for name, equals, value in entries if equals}


def items(value: object) -> list[object]:
    """Returns `value` if it is a JSON array, and otherwise an empty list."""
    return value if isinstance(value, list) else []


def wait_for_engine(running: RunningImage) -> None:
    deadline_s = time.monotonic() + ENGINE_START_S
    while True:
        try:
            find_image(running, running.image_id)
        except Unreachable:
            if time.monotonic() >= deadline_s:
                raise
            logger.debug("waiting for %s to start", running.engine.name)
            time.sleep(1)
        else:
            return


def flush_storage(running: RunningImage) -> None:
    """Writes an engine's storage to disk. Engines don't sync new layers, so a power cut could leave their files empty."""
    with log_and_ignore(logger, "syncing an engine's storage", UpdateError):
        folder = engine_info(running).get("DockerRootDir")
        if folder:
            run_tool(["sync", "-f", str(folder)])


def run_engine(
    running: RunningImage,
    *arguments: str,
    uid: int | None = None,
    variables: Mapping[str, str] | None = None,
    timeout_s: float | None = QUERY_TIMEOUT_S,
    with_stderr: bool = False,
) -> bytes:
    """Runs `docker` or `podman` for the engine of the container `running`, as `run_tool` does."""
    program = "podman" if running.is_podman else "docker"
    with_socket = {"DOCKER_HOST": f"unix://{running.socket}", **(variables or {})}
    return run_tool([program, *arguments], uid, with_socket, timeout_s, with_stderr)


def systemctl(verb: str, *arguments: str) -> str:
    manager = [] if os.geteuid() == 0 else ["--user"]
    output = run_tool(["systemctl", verb, *manager, *arguments], timeout_s=RESTART_TIMEOUT_S)
    return output.decode(errors="backslashreplace")


def run_tool(
    argv: Sequence[str],
    uid: int | None = None,
    variables: Mapping[str, str] | None = None,
    timeout_s: float | None = QUERY_TIMEOUT_S,
    with_stderr: bool = False,
) -> bytes:
    """Runs a program in a clean environment, as the user `uid` if given. Returns its output, or raises UpdateError."""
    command = " ".join(argv[:2])
    account = None if uid is None or uid == os.geteuid() else pwd.getpwuid(uid)
    try:
        done = subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=timeout_s,
            cwd="/",
            env={**_environment(account), **(variables or {})},
            user=account.pw_uid if account else None,
            group=account.pw_gid if account else None,
            extra_groups=os.getgrouplist(account.pw_name, account.pw_gid) if account else None,
        )
    except subprocess.TimeoutExpired:
        raise UpdateError(f"`{command}` took longer than {timeout_s:g} s") from None
    except OSError as error:
        raise UpdateError(f"{argv[0]} can't be started: {error.strerror}") from None
    if done.returncode != 0:
        lines = done.stderr.decode(errors="backslashreplace").strip().splitlines()
        # systemctl and docker end with a hint on where to read more.
        causes = [line for line in lines if line and not line.startswith(("See ", "Run '"))]
        cause = error_cause(causes[-1]) if causes else f"exit {done.returncode}"
        raise UpdateError(f"`{command}` failed: {cause}")
    return done.stdout + b"\n" + done.stderr if with_stderr else done.stdout


def _environment(account: pwd.struct_passwd | None) -> dict[str, str]:
    """Returns the environment variables for running a program as `account`, or as the agent's user if that is None."""
    env = {"PATH": os.environ.get("PATH", os.defpath)}
    if account is None:
        env |= {name: os.environ[name] for name in ("USER", *_OWN_VARIABLES) if name in os.environ}
        env["HOME"] = str(user_home())
    else:
        env["USER"] = account.pw_name
        env["HOME"] = account.pw_dir
        env["XDG_RUNTIME_DIR"] = f"/run/user/{account.pw_uid}"
    return env
