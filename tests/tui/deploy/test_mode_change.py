"""Tests of `qd deploy --read-only` and `--no-read-only` against fake hosts."""

import fcntl
import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.system.files.folder_owner import Account
from tests.tui.deploy.fake_fleet import FakeFleet, results
from tests.tui.deploy.fake_host import OrderFailed, write
from tui.deploy import mode_change
from tui.deploy.installer.agent_service import READ_ONLY_DROP_IN
from tui.deploy.ssh.ssh_login import HostError

CURRENT = "0.8.0-dddd"
NEXT = "0.9.0-eeee"


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    fleet = FakeFleet(tmp_path, monkeypatch)
    fleet.version = CURRENT
    monkeypatch.setattr(mode_change, "forecast_gaps", AsyncMock(return_value=["3 docker containers"]))
    monkeypatch.setattr(mode_change, "adopted_only_on", AsyncMock(return_value=["shop"]))
    return fleet


def is_read_only(fleet: FakeFleet) -> bool:
    return fleet.hosts["web-1"].row()["read_only"]


@pytest.mark.parametrize(
    ("option", "text"), [("", "runs as root (--read-only "), ("--read-only", "is read-only (--no-read-only ")]
)
def test_plan_of_a_new_host_names_both_modes(fleet: FakeFleet, option: str, text: str) -> None:
    assert text in fleet.deploy(f"web-1 --dry-run {option}")[0]["plan"]


def test_consoles_variable_does_not_set_the_mode(fleet: FakeFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_READ_ONLY", "1")
    fleet.start("web-1")
    assert not is_read_only(fleet)


def test_later_deploys_and_rollbacks_keep_the_mode(fleet: FakeFleet) -> None:
    host = fleet.hosts["web-1"]
    fleet.start("web-1 --read-only", CURRENT)
    assert results(fleet.deploy("web-1")) == ["unchanged"]
    fleet.start("web-1 --kind gateway", NEXT)
    host.failing_self_test.add(NEXT)

    assert "rolled back" in fleet.deploy("web-1 --kind broker")[0]["reason"]

    assert (host.agent.version, host.agent.option("--kind"), is_read_only(fleet)) == (
        CURRENT,
        "gateway",
        True,
    )


def test_deleted_drop_in_is_restored(fleet: FakeFleet) -> None:
    fleet.start("web-1 --read-only", CURRENT)
    (fleet.hosts["web-1"].units / READ_ONLY_DROP_IN).unlink()
    fleet.start("web-1 --kind gateway")
    assert is_read_only(fleet)


@pytest.mark.parametrize(
    ("agent_uid", "key", "text"),
    [(os.geteuid(), "plan", "will be repaired"), (os.geteuid() + 1, "reason", "a dry run can't inspect it")],
    ids=["agent's home", "home of another user"],
)
def test_dry_run_only_reports_a_deleted_drop_in(
    fleet: FakeFleet, agent_uid: int, key: str, text: str
) -> None:
    host = fleet.hosts["web-1"]
    fleet.start("web-1 --read-only", CURRENT)
    (host.units / READ_ONLY_DROP_IN).unlink()
    host.agent_account = Account(agent_uid, os.getegid())
    host.clear()
    files = host.files()

    assert text in fleet.deploy("web-1 --dry-run")[0][key]

    assert host.steps == ["would restore the deleted drop-in of its read-only agent"]
    assert (host.files(), host.commands, host.home.stat().st_uid) == (files, [], os.geteuid())


def test_conversion_names_the_gaps_and_drains_first(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2", CURRENT)

    fleet.start("web-1 --read-only", CURRENT)

    assert "unwatched from then on: 3 docker containers" in fleet.stderr
    assert "may_ping" in mode_change.forecast_gaps.call_args.args[-1]
    assert "remove shop from the spec" in fleet.stderr
    assert fleet.events_of("drain", "run", "resume") == ["web-1 drain", "web-1 run", "web-1 resume"]
    assert is_read_only(fleet)
    fleet.start("web-1 --no-read-only")
    assert not is_read_only(fleet)


def test_conversion_leaves_an_operators_drain(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2", CURRENT)
    fleet.hosts["web-1"].row_changes[CURRENT] = {"state": "draining"}
    fleet.start("web-1 --read-only")
    assert fleet.operations == []


def test_next_deploy_ends_the_drain_of_an_interrupted_conversion(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2", CURRENT)
    fleet.failures = {step: [HostError("connection lost")] for step in ("web-1 run", "web-1 resume")}
    assert results(fleet.deploy("web-1 --read-only")) == ["failed"]

    fleet.start("web-1", CURRENT)

    assert fleet.events_of("drain", "resume") == ["web-1 resume"]
    assert results(fleet.deploy("web-1")) == ["unchanged"]


def test_failed_return_to_root_stays_read_only(fleet: FakeFleet) -> None:
    fleet.start("web-1 --read-only", CURRENT)
    fleet.hosts["web-1"].failures["reclaim_home"] = "disk error"
    assert "disk error; the agent stays read-only" in fleet.deploy("web-1 --no-read-only")[0]["reason"]
    assert is_read_only(fleet)


def test_user_service_cannot_be_read_only(fleet: FakeFleet) -> None:
    fleet.facts = {"uid": "1000", "user": "ops"}
    assert "has to be a system service" in fleet.deploy("web-1 --read-only --user-service")[0]["reason"]


@pytest.mark.parametrize(
    ("file", "reason"), [("unconfirmed/1/change.json", "qd confirm"), ("jobs/1/round.json", "qd jobs")]
)
def test_unfinished_work_prevents_the_conversion(fleet: FakeFleet, file: str, reason: str) -> None:
    fleet.start("web-1 web-2", CURRENT)
    write(fleet.hosts["web-1"].home / "state/lab/web-1" / file, "{}")
    assert reason in fleet.deploy("web-1 --read-only")[0]["reason"]
    assert fleet.operations == []


@pytest.mark.parametrize(
    ("file", "reason"),
    [("web-1/commands/1/monitor", "a command is running"), ("console/lock", "node console")],
)
def test_root_process_in_the_home_prevents_the_conversion(fleet: FakeFleet, file: str, reason: str) -> None:
    fleet.start("web-1", CURRENT)
    host = fleet.hosts["web-1"]
    with write(host.home / "state/lab" / file).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert reason in fleet.deploy("web-1 --read-only")[0]["reason"]
        # The process may also have started after the plan was made.
        with pytest.raises(OrderFailed, match=f"{reason}.*runs as root again"):
            host.run(CURRENT, read_only=True)
    fleet.start("web-1 --read-only")
    assert is_read_only(fleet)


@pytest.mark.parametrize("make_link", [Path.symlink_to, Path.hardlink_to])
def test_linked_state_prevents_the_conversion(fleet: FakeFleet, make_link) -> None:
    fleet.start("web-1", CURRENT)
    host = fleet.hosts["web-1"]
    lock = write(host.home / "state/lab/web-1/lock")
    make_link(lock.with_name("journal.db"), write(host.root / "data/journal.db"))
    assert "journal.db is a symbolic or hard link" in fleet.deploy("web-1 --read-only")[0]["reason"]


def test_reinstalled_host_inherits_the_mode(fleet: FakeFleet) -> None:
    fleet.start("web-1 --read-only", CURRENT)
    fleet.hosts["web-1"].order("remove")
    fleet.start("web-1")
    assert is_read_only(fleet)
