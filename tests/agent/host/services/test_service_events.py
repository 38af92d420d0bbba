"""A start or exit makes the agent's real polling loop read the services at once, also on a quiet node."""

import asyncio
import contextlib
import time

import pytest

from agent.host.services import failed_services, service_events
from agent.host.services.containers import container_units
from agent.host.services.containers.container_services import Containers
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from agent.host.services.service import Service
from agent.host.services.systemd import unit_crashes
from agent.system.runtime import ticker
from tests.agent.host.services.fake_engine import container_engine


class Host(HostServices):
    """A host whose systemd is a list of failed units, and a real folder."""

    def __init__(self, folder):
        super().__init__({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        self.folder = folder
        self.failed = []
        self.unit_reads = 0
        self.shown = []

    async def failed_units(self, is_unchanged):
        self.unit_reads += 1
        return list(self.failed)

    def start_and_stop(self, unit):
        link = self.folder / f"invocation:{unit}"
        link.symlink_to("id")
        link.unlink()

    @contextlib.asynccontextmanager
    async def quiet_agent(self):
        def show(services):
            self.shown = [name for _, name in services]

        failed = FailedServices(self, is_reporter=lambda: True, on_change=show)
        polling = asyncio.create_task(failed.run())
        ticker.set_quiet(True)
        await asyncio.sleep(100)
        try:
            yield
        finally:
            polling.cancel()
            await failed.close()


@pytest.fixture
def host(tmp_path, monkeypatch):
    folder = tmp_path / "systemd/units"
    folder.mkdir(parents=True)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none")
    monkeypatch.setattr(unit_crashes, "SYSTEM_RUNTIME_FOLDER", tmp_path)
    return Host(folder)


def test_failed_unit_shows_within_a_second(host):
    async def play():
        async with host.quiet_agent():
            host.failed.append(Service(name="web.service", kind="unit", state="failed"))
            host.start_and_stop("web.service")
            await asyncio.sleep(1)
            assert host.shown == ["web.service"]

    asyncio.run(play())


def test_quiet_node_asks_systemd_once_a_minute(host):
    async def play():
        async with host.quiet_agent():
            before = host.unit_reads
            await asyncio.sleep(600)
            assert host.unit_reads - before == 600 / failed_services.UNITS_INTERVAL_S

    asyncio.run(play())


@pytest.mark.parametrize("unit", ["session-7.scope", "run-docker-runtime\\x2drunc-moby-1-runc.a.mount"])
def test_login_or_health_check_causes_no_poll(host, unit):
    async def play():
        async with host.quiet_agent():
            before = host.unit_reads
            host.start_and_stop(unit)
            await asyncio.sleep(2)
            assert host.unit_reads == before

    asyncio.run(play())


def test_crash_loop_causes_a_limited_number_of_polls(host):
    async def play():
        async with host.quiet_agent():
            ticker.set_quiet(False)
            before = host.unit_reads
            until = time.monotonic() + 100
            while time.monotonic() < until:
                host.start_and_stop("web.service")
                await asyncio.sleep(0.5)
            return host.unit_reads - before

    by_events = service_events.WAKES_BURST + 100 * service_events.WAKES_PER_S
    assert by_events <= asyncio.run(play()) <= by_events + 100 / failed_services.POLL_INTERVAL_S + 1


@pytest.mark.parametrize("has_event", [True, False], ids=["exit", "failed start"])
def test_docker_container_shows_after_its_event_or_else_at_the_next_poll(
    host, socket_folder, monkeypatch, has_event
):
    async def play():
        async with container_engine(socket_folder, monkeypatch, 600, name="docker") as engine:
            engine.status_text = "Up 3 hours"
            if not has_event:
                engine.state |= {"Status": "created", "Running": False, "Pid": 0}
            async with host.quiet_agent():
                if has_event:
                    engine.ends(3)
                else:
                    engine.state["Error"] = "port is already allocated"
                await asyncio.sleep(1 if has_event else failed_services.CONTAINERS_INTERVAL_S)
                assert host.shown == ["box"]

    asyncio.run(play())


@pytest.mark.parametrize("has_health_check", [False, True])
def test_sleeping_podman_is_woken_only_for_a_health_check(socket_folder, monkeypatch, has_health_check):
    monkeypatch.setattr(container_units, "PODMAN_SERVICE", str(socket_folder / "no-cgroup"))

    async def play():
        async with container_engine(socket_folder, monkeypatch) as engine:
            engine.status_text = "Up 3 hours"
            if has_health_check:
                engine.state["Health"] = {"Status": "healthy"}
            containers = Containers(dict, lambda name: None)
            await containers.failed()
            for _ in range(2):
                engine.targets.clear()
                await containers.failed(force=False, watched=[socket_folder / "podman.sock"])
            return engine.targets

    assert bool(asyncio.run(play())) is has_health_check
