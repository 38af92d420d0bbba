"""Plays seeded histories of releases, recreations, restarts, clock jumps and faults against a host's image checks."""

import asyncio
import errno
import random
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from agent.host.services.containers.docker_api import DockerApi
from agent.images import check, image_watch, tag_checks
from agent.images.registry import RegistryError
from agent.images.running import RunningImage
from agent.protocol.lists.listing import Query
from agent.system.processes.reader import ReaderFailed
from agent.system.runtime.tasks import Tasks
from discovery.errors import Unreachable

HOUR_S = 3600
FAULTS = (None, None, None, "registry", "engine", "disk", "reader")


class Host:
    """One container, its registry, and the real `ImageWatch`. Images are numbered in the order of their release."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.released = self.running = 1
        self.fault: str | None = None
        self.offset_ms = 0
        self.requests_s: list[float] = []
        self.versions_served: list[int] = []
        self.settings = SimpleNamespace(check_images=False)
        facts: dict[str, object] = {}
        journal = SimpleNamespace(
            get=lambda key, default, kind: msgspec.convert(facts.get(key), kind | None),
            set_urgently=facts.update,
        )
        self._context = SimpleNamespace(
            id=1,
            folder=SimpleNamespace(path=folder),
            journal=journal,
            settings=SimpleNamespace(restriction=""),
            host_settings=SimpleNamespace(current=self.settings),
        )
        self.tasks = Tasks("images")
        for name in ("running_engines", "running_images", "store_checks", "wall_ms"):
            monkeypatch.setattr(image_watch, name, getattr(self, name))
        monkeypatch.setattr(image_watch, "boottime_s", time.monotonic)
        monkeypatch.setattr(image_watch, "CHECK_TAGS", SimpleNamespace(run=self.run_reader))
        monkeypatch.setattr(check, "resolve_digest", self.resolve_digest)
        monkeypatch.setattr(check, "wall_ms", self.wall_ms)

    def wall_ms(self) -> int:
        return round(time.monotonic() * 1000) + self.offset_ms

    async def running_engines(self):
        return [DockerApi(Path("docker.sock"))], [], True

    async def running_images(self, engine):
        if self.fault == "engine":
            raise Unreachable("docker: no answer")
        version = str(self.running)
        return [RunningImage(socket="", is_podman=False, name="app", image="app", image_id=version)]

    async def run_reader(self, request, timeout_s):
        self.requests_s.append(time.monotonic())
        if self.fault == "reader":
            raise ReaderFailed("killed", "killed")
        return check.check_tags(request)

    def resolve_digest(self, containers, may_change_engine):
        if self.fault == "registry":
            raise RegistryError("down")
        self.versions_served.append(self.released)
        return str(self.released)

    def store_checks(self, folder, checks):
        if self.fault == "disk":
            raise OSError(errno.ENOSPC, "No space left on device")
        tag_checks.store_checks(folder, checks)

    async def restart(self) -> None:
        await self.tasks.close()
        self.tasks = Tasks("images")
        self.watch = image_watch.ImageWatch(self._context, self.tasks)
        self.configure(self.settings.check_images)

    def configure(self, is_enabled: bool) -> None:
        self.settings.check_images = is_enabled
        if is_enabled:
            self.watch.start_daily_checks(3)

    async def state(self, *, refresh: bool = False) -> str:
        report = await self.watch.images(Query(refresh=refresh))
        assert report.rows or report.unread
        return report.rows[0].state if report.rows else "unknown"

    def true_state(self) -> str:
        if self.fault in ("registry", "engine", "reader"):
            return "unknown"
        return "current" if self.running == self.released else "pending"


async def take_step(host: Host, rng: random.Random) -> None:
    match rng.choice(("release", "recreate", "restart", "configure", "jump", "fault", "refresh")):
        case "release":
            host.released += 1
        case "recreate":
            host.running = max(1, host.released - rng.choice((0, 0, 1)))
        case "restart":
            await host.restart()
        case "configure":
            host.configure(rng.random() < 0.7)
        case "jump":
            host.offset_ms = rng.randint(-100, 100) * HOUR_S * 1000
        case "fault":
            host.fault = rng.choice(FAULTS)
        case "refresh":
            assert await host.state(refresh=True) == host.true_state()


async def wait_and_verify(host: Host, hours: float) -> None:
    count = len(host.requests_s)
    await asyncio.sleep(hours * HOUR_S)
    state = await host.state()
    assert state != "pending" or host.running < host.released
    assert state != "current" or host.running in host.versions_served
    for index in range(count, len(host.requests_s)):
        assert host.settings.check_images
        assert index == 0 or host.requests_s[index] - host.requests_s[index - 1] >= 24 * HOUR_S
    if host.settings.check_images and host.fault != "engine":
        assert time.monotonic() - host.requests_s[-1] < 26 * HOUR_S
    if len(host.requests_s) > count:
        assert state == host.true_state()


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(8))
def test_checks_are_daily_and_states_are_never_false(seed, tmp_path, monkeypatch):
    async def play() -> None:
        rng = random.Random(seed)
        host = Host(tmp_path, monkeypatch)
        await host.restart()
        for _ in range(80):
            await take_step(host, rng)
            await wait_and_verify(host, rng.choice((0.51, 3.01, 13.01)))
        await host.tasks.close()

    asyncio.run(play())
