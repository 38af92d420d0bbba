"""Tests of `HOST/PROJECT` in commands, with a real agent and a fake container engine."""

import asyncio
import json
from pathlib import Path

import pytest

from agent.host.services.containers.compose import PREFIX
from tests.agent.host.services.fake_engine import FakeEngine, container_engine
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def add_container(engine: FakeEngine, name: str, **labels: str) -> None:
    config = {"Image": "postgres:16", "Labels": {PREFIX + key: value for key, value in labels.items()}}
    engine.others[name] = {**engine.inspected(), "Id": name, "Name": f"/{name}", "Config": config}


def test_project_selects_its_containers_unless_a_service_has_its_name(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with container_engine(socket_folder, monkeypatch, timeout_s=300) as engine:
            engine.labels = {f"{PREFIX}project": "shop", f"{PREFIX}depends_on": "db:service_started:false"}
            add_container(engine, "db", project="shop", service="db")
            add_container(engine, "migration", project="shop", service="db", oneoff="True")
            with Fleet(tmp_path / "home") as fleet:
                await asyncio.to_thread(play, fleet, engine)

    def play(fleet: Fleet, engine: FakeEngine) -> None:
        # Commands are repeated, because on a busy machine the agent's request to the engine can time out.
        def expect(key: str, values: list[str], *argv: str) -> None:
            def matches() -> bool:
                rows = json.loads(fleet.qd(*argv, "--json").stdout or "[]")
                return [row[key] for row in rows] == values

            wait_until(matches, f"{argv} to give {values}", 60)

        def log_labels() -> list[str]:
            lines = fleet.qd("logs", "n1/shop", "--grep", "ready").stdout.splitlines()
            return [line.split()[-2] for line in lines]

        fleet.init()
        fleet.boot("n1")
        expect("name", ["box", "db", "migration"], "services", "project:shop")
        expect("name", ["db", "migration"], "view", "services image:postgres")
        wait_until(lambda: log_labels() == ["n1/container:db", "n1/container:box"], "the merged logs", 60)
        expect("target", ["n1/db", "n1/box"], "start", "n1/shop", "n1/box")
        expect("target", ["n1/box", "n1/db"], "stop", "n1/shop", "--dry-run")
        expect("daemon", ["container:db", "container:box"], "view", "logs from:n1/shop ready")
        engine.refusing.add("db")
        expect("result", ["refused", "refused"], "restart", "n1/shop")
        assert "restart" not in engine.asked
        add_container(engine, "shop")
        expect("target", ["n1/shop"], "start", "n1/shop")
        expect("target", ["n1/db", "n1/box"], "start", "n1/project:shop")
        wait_until(lambda: fleet.qd("start", "n1/project:blog").returncode == 2, "an unknown project", 60)

    asyncio.run(main())
