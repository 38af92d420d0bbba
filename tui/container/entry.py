"""The image's entry point, and its only part that runs as root: prepares the volume, changes root, and drops privileges.

The container's arguments are options of `qd agent`. If the first one is `qd`, that command runs instead of the agent.
"""

import ctypes
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from agent.system.platform.container_paths import HOME, PYTHON, VOLUME
from agent.system.platform.privileges import CONTAINER_VARIABLE
from discovery.errors import LocalError
from tui.container.account import PRIVATE_ID, EngineAccess, choose_groups, choose_user, engine_access
from tui.container.setup_checks import below, check_setup, has_private_cgroups
from tui.container.volume import Volume
from tui.exit_codes import USAGE

HOST = Path("/host")
HOST_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/run/current-system/sw/bin"
PR_SET_NO_NEW_PRIVS = 38


def _prepare_volume(*, for_agent: bool) -> int:
    """Prepares the volume unless an agent is using it, and returns the agent's uid."""
    new_uid = choose_user(HOST)
    try:
        volume = Volume(below(HOST, VOLUME))
        if volume.try_lock(across_exec=for_agent):
            volume.prepare(Path(sys.prefix), new_uid)
        elif for_agent:
            raise LocalError("volume: another container is using it; remove one of the two containers")
        return volume.agent_uid()
    except OSError as error:
        raise LocalError(
            f"volume: {error.strerror}; it must be a writable folder of root on a local disk, with 400 MB free"
        ) from error


def _environment(engine: EngineAccess | None) -> dict[str, str]:
    env = dict(os.environ)
    env |= {CONTAINER_VARIABLE: "1", "QD_HOME": str(HOME), "HOME": str(HOME), "PATH": HOST_PATH}
    env["PYTHONNOUSERSITE"] = "1"  # no code may come from the folder that the agent can write to
    if engine is not None and engine.address:
        env.setdefault("DOCKER_HOST", engine.address)
    return env


def _enter_host(uid: int, groups: Sequence[int]) -> None:
    """Changes to the host's root and the agent's user, which drops all capabilities.

    Nothing may be imported afterwards, because `sys.path` then names folders of the host.
    """
    # Otherwise the host's setuid programs, such as su, could restore privileges.
    if ctypes.CDLL(None).prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))) != 0:
        raise LocalError("container: can't set no_new_privs; use the engine's default seccomp profile")
    os.chroot(HOST)
    os.chdir("/")
    os.setgroups(groups)
    os.setgid(PRIVATE_ID)
    os.setuid(uid)


def main(arguments: Sequence[str]) -> int:
    """Replaces this process with `tui.container.start`. Returns an exit status only after an error."""
    os.umask(0o022)
    for_agent = list(arguments[:1]) != ["qd"]
    try:
        check_setup(HOST)
        uid = _prepare_volume(for_agent=for_agent)
        if for_agent and has_private_cgroups():
            print(
                "qd: container: can't match all processes to their services; add `cgroup: host` or --cgroupns host",
                file=sys.stderr,
            )
        engine = engine_access(HOST)
        _enter_host(uid, choose_groups(HOST, os.getgroups(), engine))
        os.execve(PYTHON, [str(PYTHON), "-P", "-m", "tui.container.start", *arguments], _environment(engine))
    except LocalError as error:
        print(f"qd: {error}", file=sys.stderr)
    except OSError as error:
        print(f"qd: container: {error}; compare its options with examples/compose.yaml", file=sys.stderr)
    return USAGE


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
