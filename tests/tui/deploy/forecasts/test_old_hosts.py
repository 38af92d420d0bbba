"""Tests `qd deploy` on fake hosts that are too old to run beside this version."""

from pathlib import Path

import pytest

from discovery.errors import Refused
from tests.tui.deploy.fake_fleet import TOO_OLD, FakeFleet, results
from tests.tui.deploy.fake_host import NEW
from tui.deploy.ssh.ssh_login import HostError


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    fleet = FakeFleet(tmp_path, monkeypatch)
    fleet.version = TOO_OLD
    fleet.start("web-1 root@web-2", NEW)
    return fleet


def test_old_hosts_switch_together_before_a_new_host_joins(fleet: FakeFleet) -> None:
    assert results(fleet.deploy("web-3 web-1 web-2")) == ["done"] * 3

    assert fleet.running_versions() == [NEW] * 3
    steps = fleet.events_of("put", "run")
    assert steps == ["web-1 put", "web-2 put", "web-1 run", "web-2 run", "web-3 put", "web-3 run"]


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("web-1", "qd deploy web-1 root@web-2"),
        ("web-1 --dry-run", "qd deploy web-1 root@web-2"),
        ("web-3", "qd deploy web-3 web-1 root@web-2"),
    ],
)
def test_deploy_without_all_old_hosts_changes_nothing(fleet: FakeFleet, line: str, command: str) -> None:
    with pytest.raises(Refused, match=f"`{command}`") as refusal:
        fleet.deploy(line)

    assert refusal.value.code == "old_build"
    assert fleet.events_of("python", "put", "join", "run") == []


def test_old_host_without_a_login_counts_as_left_out(fleet: FakeFleet) -> None:
    fleet.failures["web-2 connect"] = [HostError("no route")]
    with pytest.raises(Refused, match="nothing was changed"):
        fleet.deploy("web-1 web-2")
    assert fleet.running_versions() == [TOO_OLD] * 2


def test_failed_upload_to_one_old_host_switches_none(fleet: FakeFleet) -> None:
    fleet.failures["web-2 put"] = [HostError("disk full")]

    assert [row["reason"] for row in fleet.deploy("web-1 web-2 web-3")] == [
        "not tried, because web-2 failed; version 0.6.0 still runs",
        "disk full",
        "not tried, because web-2 failed",
    ]
    assert fleet.running_versions() == [TOO_OLD] * 2


def test_old_host_that_is_down_blocks_nothing_and_is_upgraded_later(fleet: FakeFleet) -> None:
    fleet.hosts["web-2"].stop_agent()
    assert results(fleet.deploy("web-1")) == ["done"]
    assert results(fleet.deploy("web-2")) == ["done"]
    assert fleet.running_versions() == [NEW] * 2
