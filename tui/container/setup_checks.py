"""Detects a container that was started with the wrong options, or on a host that has an agent already."""

import os
from pathlib import Path

from agent.system.files.mounts import read_mounts
from agent.system.home.other_agents import is_in_other_network
from agent.system.install import systemd_unit
from agent.system.platform.container_paths import VOLUME
from discovery.errors import LocalError

CAPABILITIES = {"CHOWN": 0, "SETGID": 6, "SETUID": 7, "SYS_CHROOT": 18}
"""The capabilities that the entry point needs, with their bit numbers."""


def below(host: Path, path: Path | str) -> Path:
    """Translates an absolute path on the host to its location in the container, where the host's root is at `host`."""
    return host / Path(path).relative_to("/")


def check_setup(host: Path) -> None:
    """Raises LocalError, with the fix, if the agent can't monitor the host whose root is mounted at `host`."""
    _check_privileges()
    if not (host / "proc/1").is_dir():
        raise LocalError(f"container: the host's root is not mounted; add the volume /:{host}:ro,rslave")
    _check_namespaces(host)

    volume = below(host, VOLUME)
    if not any(mount.path == str(volume) for mount in read_mounts()):
        raise LocalError(f"container: has no volume for the agent's identity; mount one at {volume}")
    if os.path.lexists(host / "etc/systemd/system" / systemd_unit.NAME):
        raise LocalError(
            f"container: this host already has an agent, {systemd_unit.NAME}; remove either this container, or that "
            "agent with `qd undeploy`"
        )


def _check_privileges() -> None:
    if os.geteuid() != 0:
        raise LocalError("container: must start as root, and then changes its user; remove `user:` or --user")
    status = Path("/proc/self/status").read_text()
    effective = int(status.partition("CapEff:")[2].split()[0], 16)
    missing = [name for name, bit in CAPABILITIES.items() if not effective & (1 << bit)]
    if missing:
        raise LocalError(
            f"container: lacks capabilities; add {', '.join(missing)} with `cap_add:` or --cap-add"
        )


def _check_namespaces(host: Path) -> None:
    pid_on_host = int((host / "proc/self").readlink().name)
    if pid_on_host != os.getpid():
        raise LocalError("container: doesn't see the host's processes; add `pid: host` or --pid host")
    if is_in_other_network(1):
        raise LocalError(
            "container: is not in the host's network; add `network_mode: host` or --network host"
        )
    if Path("/proc/1/uid_map").read_text() != Path("/proc/self/uid_map").read_text():
        raise LocalError("container: doesn't see the host's users; use root's engine, with --userns host")


def has_private_cgroups() -> bool:
    """Returns True in a cgroup namespace, where the cgroups of the host's processes have relative paths."""
    return b":/.." in Path("/proc/1/cgroup").read_bytes()
