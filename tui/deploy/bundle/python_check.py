"""The `qd doctor` check for agents that run on a system Python or an outdated one. Does no I/O."""

import re
from collections.abc import Mapping, Sequence

from agent.protocol.lists.nodes import ListedNode
from agent.storage.member_fitness import CONSOLE
from agent.system.install.interpreter import AgentPython
from agent.system.platform import container_paths
from discovery.wording import some_names
from tui.deploy.bundle.python_builds import Build

NAMED = 10
"""Maximum number of hostnames listed in one warning."""


def is_deploy_target(row: ListedNode, here: str) -> bool:
    """Returns True if the node runs on a remote server. `here` is the hostname of the local machine."""
    return row.kind != CONSOLE and not row.workstation and row.host not in (None, here)


def python_problems(pythons: Mapping[str, AgentPython], builds: Sequence[Build]) -> list[str]:
    """Returns up to two warnings: for hosts that use the system's Python, which an OS upgrade may replace, and for
    hosts whose uploaded Python has a newer release in `builds`. `pythons` is keyed by hostname."""
    newest = max((build.version for build in builds), default=())
    systems = []
    older = []
    for host, python in pythons.items():
        if python.path == str(container_paths.PYTHON):
            continue  # `qd deploy` can't change the Python of the container image
        version = tuple(map(int, re.findall(r"\d+", python.version)[:3]))
        if not python.bundled:
            systems.append(host)
        elif len(version) == 3 and version < newest:
            older.append(host)
    found = []
    if systems:
        found.append(
            f"{some_names(systems, NAMED)}: the agent runs on the Python of the host's system, which an upgrade may "
            f"replace; run `qd deploy --python bundled {_arguments(systems)}`"
        )
    if older:
        found.append(
            f"{some_names(older, NAMED)}: this machine has a newer Python for the agent, with security fixes; "
            f"run `qd deploy {_arguments(older)}`"
        )
    return found


def _arguments(hosts: Sequence[str]) -> str:
    return " ".join(hosts) if len(hosts) <= NAMED else "HOST…"
