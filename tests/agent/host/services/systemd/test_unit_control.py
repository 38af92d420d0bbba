"""Tests of reloading, enabling and disabling units."""

from pathlib import Path

import pytest

from agent.host.services.systemd.journalctl import FailureMessages
from agent.host.services.systemd.unit_control import UnitControl
from discovery.errors import Refused
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

pytestmark = [pytest.mark.real_time, needs("dbus-daemon")]


@pytest.fixture(autouse=True)
def as_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("agent.host.services.systemd.unit_control.START_CHECK_S", 0)


async def control(verb: str, name: str) -> tuple[str, str, str | None]:
    return await UnitControl(FailureMessages()).control(verb, name, "quarterdeck.service", "web-1")


def test_reload_keeps_the_process_and_never_starts_or_restarts(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("nginx.service", CanReload=True)
        there.add("cron.service", CanReload=False)
        there.add("down.service", "failed", CanReload=True)
        assert (await control("reload", "nginx.service"))[:2] == ("done", "running")
        with pytest.raises(Refused, match="has no reload command"):
            await control("reload", "cron.service")
        with pytest.raises(Refused, match="isn't running"):
            await control("reload", "down.service")
        there.fails.add("nginx.service")
        with pytest.raises(Refused, match="did not reload, and keeps running"):
            await control("reload", "nginx.service")
        assert there.asked == [("reload", "nginx.service")] * 2

    run_scenario(socket_folder, monkeypatch, scenario)


def test_enable_and_disable_change_only_the_start_at_boot(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("backup.timer", "inactive", UnitFileState="disabled")
        there.add("nginx.service")
        there.add("db.service", WantedBy=["multi-user.target"])
        assert await control("enable", "backup.timer") == ("done", "stopped", "backup.timer is enabled")
        assert await control("disable", "nginx.service") == ("done", "running", "nginx.service is disabled")
        assert there.units["backup.timer"]["UnitFileState"] == "enabled"
        assert there.units["nginx.service"]["UnitFileState"] == "disabled"
        assert "another unit still starts it" in str(await control("disable", "db.service"))
        assert there.asked == []

    run_scenario(socket_folder, monkeypatch, scenario)


def test_protected_and_fixed_units_are_left_alone(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        cases = (
            ("enable", "debug-shell.service", "disabled", "opens a shell"),
            ("disable", "quarterdeck.service", "enabled", "the agent's own unit"),
            ("enable", "job.service", "static", r"no \[Install\] section"),
            ("disable", "legacy.service", "generated", "init script"),
        )
        for verb, name, file_state, reason in cases:
            there.add(name, UnitFileState=file_state)
            with pytest.raises(Refused, match=reason):
                await control(verb, name)
            assert there.units[name]["UnitFileState"] == file_state

    run_scenario(socket_folder, monkeypatch, scenario)
