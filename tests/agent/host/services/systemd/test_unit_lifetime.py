"""Tests which systemd services may exit by design. A job's health gate requires all others."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from agent.host.services.systemd import unit_lifetime
from tests.agent.patches.fakes import FakeUnits

DEFAULTS = {
    "BusName": "",
    "StopWhenUnneeded": False,
    "LoadState": "loaded",
    "ActiveExitTimestamp": 1,
    "InactiveEnterTimestamp": 1,
}


@pytest.fixture
def units(monkeypatch):
    """A systemd on which `backup.service` is a timer's job, and enabled units start at boot."""

    async def starts_with_host(manager, path):
        return await manager.get_all(path, "Unit.UnitFileState") == ["enabled"]

    async def read_job(manager, path):
        return "daily" if path == "backup.service" else None

    monkeypatch.setattr(unit_lifetime, "starts_with_host", starts_with_host)
    monkeypatch.setattr(unit_lifetime, "read_job", read_job)
    fake = FakeUnits()
    fake.add("accepting.socket", Accept=True)
    fake.add("disabled.socket", UnitFileState="disabled")
    return fake


@pytest.mark.parametrize(
    ("name", "properties", "lifetime", "is_lost"),
    [
        ("user@1000", {}, "temporary", False),
        ("backup", {}, "temporary", False),
        ("sshd@1", {"TriggeredBy": ["accepting.socket"]}, "temporary", False),
        ("sshd", {"TriggeredBy": ["accepting.socket"]}, "long_running", False),
        ("app@1", {"TriggeredBy": ["disabled.socket"]}, "long_running", True),
        ("app", {"Type": "oneshot", "WantedBy": ["boot.target"]}, "may_exit", False),
        ("app", {"StopWhenUnneeded": True}, "may_exit", False),
        ("app", {"BusName": "app", "WantedBy": ["other.service"]}, "may_exit", False),
        ("app", {"BusName": "app", "WantedBy": ["other.target"]}, "long_running", True),
        ("backup", {"RequiredBy": ["other.target"]}, "long_running", True),
        ("app", {"UnitFileState": "transient", "Restart": "no"}, "ad_hoc", True),
        ("app", {"UnitFileState": "transient", "Restart": "always"}, "long_running", True),
    ],
)
def test_service_is_long_running_unless_its_configuration_says_otherwise(
    units, name, properties, lifetime, is_lost
):
    service = f"{name}.service"
    units.add(service, **DEFAULTS | properties)
    assert asyncio.run(unit_lifetime.read_lifetime(units, service, service)) == lifetime
    assert asyncio.run(unit_lifetime.is_lost_at_reboot(units, service, service)) == is_lost


@pytest.mark.parametrize(
    ("properties", "triggers", "is_idle"),
    [
        ({}, ["app.socket"], True),
        ({}, [], False),
        ({"LoadState": "masked"}, ["app.socket"], False),
        ({"InactiveEnterTimestamp": 2}, ["app.socket"], False),
        ({"InactiveEnterTimestamp": 2, "UnitFileState": "static"}, ["app.socket"], True),
    ],
)
def test_stopped_service_is_idle_only_if_it_normally_waits_for_its_trigger(
    units, monkeypatch, properties, triggers, is_idle
):
    monkeypatch.setattr(unit_lifetime, "active_triggers", AsyncMock(return_value=triggers))
    units.add("app.service", **DEFAULTS | properties)
    assert asyncio.run(unit_lifetime.is_idle(units, "app.service")) == is_idle
