"""Failed services of a host, as `qd failures` lists them."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from agent.host.services import failed_services
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from tests.agent.host.services.fake_engine import container_engine


def test_failed_container_stays_listed_while_its_engine_gives_no_answer(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={socket_folder}/none")
    monkeypatch.setattr(failed_services, "FRESH_S", 0.0)
    monkeypatch.setattr(failed_services, "_containers_changed_ns", lambda: None)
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
