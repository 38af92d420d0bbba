"""Units of systemd that start containers with their host, or again after a stop."""

import asyncio
import socket
from pathlib import Path

import pytest

from agent.host.services.containers.container_services import Containers
from agent.host.services.containers.container_units import (
    ended_with_engine,
    is_engine_stopping,
    read_boot_rules,
    running_engines,
    unit_will_restart,
)
from agent.host.services.containers.docker_api import DockerApi
from tests.agent.host.services.fake_systemd import systemd
from tests.needs import needs

pytestmark = [needs("dbus-daemon"), pytest.mark.real_time]
ALWAYS = ["podman", "start", "--all", "--filter", "restart-policy=always"]
BOTH = ["podman", "start", "--all", "--filter", "should-start-on-boot=true"]


@pytest.mark.parametrize(
    ("engine", "unit", "state", "command", "policies"),
    [
        ("docker", "docker.service", "enabled", [], {"always", "unless-stopped"}),
        ("docker", "docker.service", "disabled", [], set()),
        ("docker", "other.service", "enabled", [], {"always", "unless-stopped"}),
        ("podman", "podman-restart.service", "enabled", ALWAYS, {"always"}),
        ("podman", "podman-restart.service", "enabled", BOTH, {"always", "unless-stopped"}),
        ("podman", "podman-restart.service", "disabled", BOTH, set()),
        ("podman", "other.service", "enabled", [], set()),
    ],
)
def test_restart_policy_counts_after_boot_if_unit_of_engine_is_enabled(
    socket_folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    engine: str,
    unit: str,
    state: str,
    command: list[str],
    policies: set[str],
) -> None:
    async def scenario() -> None:
        async with systemd(socket_folder) as (there, address), asyncio.timeout(60):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            monkeypatch.setattr("os.geteuid", lambda: 0)
            there.add(unit, UnitFileState=state, ExecStart=[["podman", command, False, *[0] * 7]])
            rules = await read_boot_rules(DockerApi(Path(f"/run/{engine}.sock")), ["box.service", unit])
            assert rules == (policies, {unit} if state == "enabled" else set())

    asyncio.run(scenario())


def test_policy_of_podman_is_unknown_without_systemd(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    assert asyncio.run(read_boot_rules(DockerApi(Path("/run/podman/podman.sock")), [])) == (None, set())


@pytest.mark.parametrize(
    ("active", "restart", "again"),
    [("active", "always", True), ("inactive", "always", False), ("active", "no", False)],
)
def test_unit_that_runs_a_container_starts_it_again(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch, active: str, restart: str, again: bool
) -> None:
    async def scenario() -> None:
        async with systemd(socket_folder) as (there, address), asyncio.timeout(60):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            monkeypatch.setattr("os.geteuid", lambda: 0)
            there.add("box.service", active, Restart=restart)
            assert await unit_will_restart(DockerApi(Path("/run/podman/podman.sock")), "box.service") is again

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("engine", "left_s", "entered_s", "with_engine"),
    [
        ("docker", 0, 50, False),  # it was never stopped
        ("docker", 90, 50, True),
        ("docker", 90, 110, True),
        ("docker", 90, 95, False),
        ("docker", 105, 110, False),
        ("podman", 90, 110, False),
    ],
)
def test_container_ended_with_docker_if_that_was_off_at_the_time(
    socket_folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    engine: str,
    left_s: int,
    entered_s: int,
    with_engine: bool,
) -> None:
    async def scenario() -> None:
        async with systemd(socket_folder) as (there, address), asyncio.timeout(60):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            monkeypatch.setattr("os.geteuid", lambda: 0)
            times = {"ActiveExitTimestamp": left_s * 1_000_000, "ActiveEnterTimestamp": entered_s * 1_000_000}
            there.add("docker.service", "deactivating", **times)
            docker = DockerApi(Path(f"/run/{engine}.sock"))
            assert await ended_with_engine(docker, 100_000) is with_engine
            assert await is_engine_stopping(docker) is (engine == "docker")

    asyncio.run(scenario())


def test_docker_that_was_stopped_is_not_asked_through_the_socket_of_systemd(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str((socket_folder / "docker.sock").resolve())
    monkeypatch.setenv("DOCKER_HOST", f"unix://{path}")

    async def asked(first_start: bool = False) -> bool:
        found = await running_engines(first_start=first_start)
        assert found.are_all_running or found.gaps[0].reason.startswith("docker is stopped")
        return bool(found.engines)

    async def main() -> None:
        async with systemd(socket_folder) as (there, address), asyncio.timeout(60):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            there.add("docker.socket", Listen=[["Stream", path]])
            there.add("docker.service", "inactive")
            assert (await asked(), await asked(first_start=True)) == (False, True)
            there.add("docker.service", "inactive", ActiveExitTimestamp=5)
            assert (await asked(), await asked(first_start=True)) == (False, False)
            there.add("docker.service", "active")
            assert await asked()

    with socket.socket(socket.AF_UNIX) as server:
        server.bind(path)
        asyncio.run(main())


@pytest.mark.parametrize(("state", "is_absent"), [("inactive", True), ("failed", False)])
def test_engine_that_ends_before_its_first_response_is_absent_if_it_was_stopped(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch, state: str, is_absent: bool
) -> None:
    path = str((socket_folder / "docker.sock").resolve())
    monkeypatch.setenv("DOCKER_HOST", f"unix://{path}")

    async def main() -> None:
        async with systemd(socket_folder) as (there, address), asyncio.timeout(60):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            there.add("docker.socket", Listen=[["Stream", path]])
            there.add("docker.service", "active")
            containers = Containers(dict, lambda name: None)
            await containers.rows()
            there.add("docker.service", state, ActiveExitTimestamp=5)
            (unread,) = (await containers.rows(wait_s=30)).unread
            assert unread.is_absent is is_absent

    with socket.socket(socket.AF_UNIX) as server:
        server.bind(path)
        asyncio.run(main())
