"""Warns about daemons whose command only starts a container, which the agent then can't supervise. Pure."""

import re

from agent.spec.spec_file import FleetSpec

STARTS_CONTAINER = re.compile(
    r"(?:^|[\s/;&|(])((?:podman|docker|nerdctl)(?:-compose)?)(?:\s+(?:-\S+(?:\s+[^\s-]\S*)??|container|compose))*"
    r"\s+(run|start|up)(?:\s|$)"
)


def command_warnings(spec: FleetSpec) -> list[str]:
    """Returns a warning for each daemon that starts a container. The agent would supervise only the engine's client."""
    warnings = []
    for daemon in spec.daemon:
        match = STARTS_CONTAINER.search(" ".join(daemon.command))
        if match is None:
            continue
        engine, action = match.groups()
        warnings.append(
            f"daemon {daemon.name}: `{engine} {action}` is only a client, so the container may stay up while the daemon "
            'is shown as stopped; create the container once, and write `container = "NAME"` in place of `command`, or '
            '`unit = "NAME.service"` for one that systemd runs'
        )
    return warnings
