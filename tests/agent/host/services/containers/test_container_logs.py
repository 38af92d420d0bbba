"""Following a container's log across restarts."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from agent.host.services.containers.container_logs import read_container_log


class Engine:
    """The log of one container, as Docker serves it, or as Podman 4.3 does with the driver journald."""

    def __init__(self, *, is_podman: bool) -> None:
        self.is_podman = is_podman
        self.lines: list[tuple[float, str]] = []
        self.state = {"Status": "created", "StartedAt": 0.0, "FinishedAt": 0.0}
        self.requests = 0

    async def write(self, text: str) -> None:
        await asyncio.sleep(0.01)
        self.lines.append((time.time(), text))

    async def start(self) -> None:
        await self.write("started")  # before the engine records the start
        await asyncio.sleep(0.01)
        self.state |= {"Status": "running", "StartedAt": time.time()}

    async def crash(self) -> None:
        await self.write("FATAL bad config")
        self.state |= {"Status": "exited", "FinishedAt": time.time()}

    async def find(self, name: str) -> SimpleNamespace:
        return SimpleNamespace(
            name=name, id="1", engine=self, details={}, has_tty=False, state={**self.state}
        )

    async def logs(
        self, container: str, limit: int, follow: bool, tty: bool, since_ms: int | None
    ) -> AsyncIterator[bytes]:
        self.requests += 1
        since_s = (since_ms or 0) / 1000
        started_s = self.state["StartedAt"]
        follows = follow and not (self.is_podman and since_s > started_s)
        index = max(0, len(self.lines) - limit)
        while True:
            unsent = self.lines[index:]
            index = len(self.lines)
            for at_s, text in unsent:
                moment = datetime.fromtimestamp(int(at_s) if self.is_podman else at_s, UTC)
                if at_s >= since_s:
                    yield f"{moment.isoformat()} {text}".encode()
            if not follows or (self.state["Status"], self.state["StartedAt"]) != ("running", started_s):
                return
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("is_podman", [False, True])
@pytest.mark.parametrize(("limit", "has_since"), [(0, False), (1, False), (100, False), (100, True)])
def test_followed_log_has_every_line_once_and_in_order(
    rng: random.Random, is_podman: bool, limit: int, has_since: bool
) -> None:
    engine = Engine(is_podman=is_podman)
    received = []

    async def follow(since_ms: int | None) -> None:
        async for line in read_container_log(await engine.find("api"), engine.find, limit, True, since_ms):
            received.append(line["line"])

    async def main() -> None:
        await engine.start()
        await asyncio.sleep(0.1)
        since_ms = int(time.time() * 1000) if has_since else None
        await engine.write("booting")
        await asyncio.sleep(0.01)
        first = 1 if has_since else max(0, len(engine.lines) - limit)
        follower = asyncio.create_task(follow(since_ms))
        await asyncio.sleep(3)
        await engine.write("still here")
        await asyncio.sleep(3)
        assert received[-1] == "still here"

        for _ in range(20):
            await engine.crash()
            await asyncio.sleep(rng.choice([0, 0.3, 3]))
            await engine.start()
            for _ in range(rng.randrange(3)):
                await engine.write("tick")
                await asyncio.sleep(rng.choice([0, 0.3, 3]))
        await engine.crash()
        await asyncio.sleep(5)
        assert received == [text for _, text in engine.lines[first:]]

        requests = engine.requests
        await asyncio.sleep(10)
        assert engine.requests == requests
        follower.cancel()

    asyncio.run(main())
