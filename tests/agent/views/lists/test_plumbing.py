"""Tests of which services the view Services hides at first."""

import pytest

from agent.views.lists.daemons import DaemonRow
from agent.views.lists.plumbing import is_plumbing


@pytest.mark.parametrize(
    ("kind", "name", "state", "enabled", "hidden"),
    [
        ("unit", "systemd-journald.service", "running", True, True),
        ("unit", "podman.service", "starting", True, True),
        ("unit", "systemd-journald.service", "failed", True, False),
        ("unit", "nginx.service", "running", False, False),
        ("unit", "nginx.service", "stopped", True, False),
        ("unit", "logrotate.service", "stopped", None, True),
        ("container", "cron", "running", True, False),
    ],
)
def test_only_system_units_and_unused_ones_without_trouble_are_hidden(
    kind: str, name: str, state: str, enabled: bool | None, hidden: bool
) -> None:
    assert (
        is_plumbing(DaemonRow({"kind": kind, "name": name, "state": state, "enabled": enabled}, 0.0))
        is hidden
    )
