"""Failed services of a host, as `qd failures` lists them."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

from agent.host.services import failed_services
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from agent.host.services.service import Service
from agent.host.services.systemd import unit_crashes
from tests.agent.host.services.fake_engine import container_engine


def test_failed_container_stays_listed_while_its_engine_gives_no_answer(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    monkeypatch.setattr(failed_services, "FRESH_S", 0.0)
    monkeypatch.setattr(failed_services, "_podman_folders", lambda sockets: None)
    changes: list[list[tuple[str, str]]] = []
    services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    failed = FailedServices(
        services, is_reporter=lambda: True, on_change=lambda names: changes.append([*names])
    )

    async def main() -> None:
        async with container_engine(socket_folder, monkeypatch) as there:
            there.ends(3)
            assert [(row["target"], row["reason"]) for row in await failed.rows()] == [
                ("box", "exit status 3")
            ]
        path = socket_folder / "podman.sock"
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as silent:
            silent.bind(str(path))  # nobody listens
            assert [row["target"] for row in await failed.rows()] == ["box"]
        path.unlink()
        async with container_engine(socket_folder, monkeypatch):
            assert await failed.rows() == []

    asyncio.run(main())
    assert changes == [[("container", "box")], []]


def test_failure_ends_when_another_request_sees_the_container_run(socket_folder, monkeypatch):
    monkeypatch.setattr(failed_services, "FRESH_S", 0.0)
    monkeypatch.setattr(failed_services, "_podman_folders", lambda sockets: [])  # as with `podman start`
    services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    failed = FailedServices(services, is_reporter=lambda: True, on_change=lambda names: None)

    async def main():
        async with container_engine(socket_folder, monkeypatch) as engine:
            engine.ends(3)
            assert [row["target"] for row in await failed.rows()] == ["box"]
        async with container_engine(socket_folder, monkeypatch):
            await services.failed_containers()
            assert await failed.rows() == []

    asyncio.run(main())


def test_container_that_has_just_ended_hides_no_other_at_the_first_look(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from agent.host.services.containers import container_services

    async def two(engine: container_services.DockerApi) -> list[container_services.Container]:
        box = await container_services.inspect_container(engine, "box")
        assert box is not None
        return [box, box._replace(id="cd" * 32, name="young")]

    async def is_young(container):
        return container.name == "young"

    monkeypatch.setattr(container_services, "inspect_all", two)
    monkeypatch.setattr(container_services, "is_unsettled", is_young)
    services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)

    async def main() -> None:
        async with container_engine(socket_folder, monkeypatch) as there:
            there.ends(3)
            assert [row.name for row in await services.failed_containers()] == [
                "box"
            ] and services.containers.unsettled

    asyncio.run(main())


def test_systemd_is_asked_again_only_after_a_unit_started_or_ended_or_while_one_is_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (units := tmp_path / "systemd/units").mkdir(parents=True)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(unit_crashes, "SYSTEM_RUNTIME_FOLDER", tmp_path)
    monkeypatch.setattr(failed_services, "FRESH_S", -1.0)
    monkeypatch.setattr(failed_services, "_podman_folders", lambda sockets: [])
    in_systemd: list[Service] = []

    class Host(HostServices):
        async def failed_units(self, is_unchanged: bool) -> list[Service]:
            return [*in_systemd]

    host = Host({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
    failed = FailedServices(host, is_reporter=lambda: True, on_change=lambda names: None)

    async def names() -> list[str]:
        await failed.check(force=False)
        return [row.name for row in (await failed.services()).rows]

    async def main() -> None:
        assert await names() == []
        in_systemd.append(Service(name="web.service", kind="unit", state="failed"))
        assert await names() == []
        os.utime(units, ns=(1, 1))
        assert await names() == ["web.service"]
        in_systemd.clear()  # `systemctl reset-failed` doesn't touch the folder
        assert await names() == []

    asyncio.run(main())
