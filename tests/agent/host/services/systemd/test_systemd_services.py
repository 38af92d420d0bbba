"""Tests when the states of units come from the cache."""

import os
from pathlib import Path

import pytest

from agent.host.services.systemd import systemd_services, unit_crashes
from agent.host.services.systemd.systemd_services import SystemdServices
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs


@pytest.mark.real_time
@needs("dbus-daemon")
def test_states_are_reread_only_after_a_start_during_a_transition_or_when_old(
    socket_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    units = SystemdServices(dict)

    async def states() -> dict[str, str]:
        return {row.name: row.state for row in (await units.cached_states()).rows}

    async def scenario(systemd: FakeSystemd) -> None:
        systemd.add("web.service")
        assert await states() == {"web.service": "running"}
        systemd.add("db.service", ActiveState="activating", SubState="start")
        assert "db.service" not in await states()
        os.utime(links, (1, 1))
        assert (await states())["db.service"] == "starting"
        systemd.add("db.service")
        assert (await states())["db.service"] == "running"
        systemd.add("mail.service")
        assert "mail.service" not in await states()
        monkeypatch.setattr(systemd_services, "STATES_MAX_AGE_S", 0.0)
        assert "mail.service" in await states()

    links = tmp_path / "systemd/units"
    links.mkdir(parents=True)
    monkeypatch.setattr(unit_crashes, "_units_folder", lambda own: links)
    run_scenario(socket_folder, monkeypatch, scenario)
