"""Warns of commands in a spec whose process isn't the service itself. Pure."""

from __future__ import annotations

import re

from agent.spec.spec_file import FleetSpec

STARTS_CONTAINER = re.compile(
    r"(?:^|[\s/;&|(])((?:podman|docker|nerdctl)(?:-compose)?)(?:\s+(?:-\S+(?:\s+[^\s-]\S*)??|container|compose))*"
    r"\s+(run|start|up)(?:\s|$)"
)


def command_warnings(spec: FleetSpec) -> list[str]:
    """Returns a line for each daemon that starts a container. The agent would stop and watch only the engine's client."""
    return [
        f"daemon {daemon.name}: `{found[1]} {found[2]}` is only a client, so the container may stay up while the daemon "
        f'is shown as stopped; create the container once, and write `container = "NAME"` in place of `command`, or '
        '`unit = "NAME.service"` for one that systemd runs'
        for daemon in spec.daemon
        if (found := STARTS_CONTAINER.search(" ".join(daemon.command)))
    ]
