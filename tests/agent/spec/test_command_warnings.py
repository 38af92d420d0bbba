"""Tests of which commands `qd apply` warns."""

import shlex

import pytest

from agent.spec.command_warnings import command_warnings
from agent.spec.spec_file import DaemonSpec, FleetSpec


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("podman run --rm nginx", "podman run"),
        ("/usr/bin/docker -H unix:///x container start -a web", "docker start"),
        ("sudo docker compose -f web.yml up", "docker up"),
        ("sh -c 'cd /srv && exec podman run nginx'", "podman run"),
        ("docker logs -f run", None),
        ("podman system service", None),
        ("my-docker run", None),
    ],
)
def test_daemon_that_starts_a_container_is_named_with_the_way_that_works(
    command: str, named: str | None
) -> None:
    lines = command_warnings(FleetSpec(daemon=[DaemonSpec(name="web", command=shlex.split(command))]))
    assert [named in line and 'container = "NAME"' in line for line in lines if named] == [True] * bool(named)
    assert len(lines) == bool(named)
