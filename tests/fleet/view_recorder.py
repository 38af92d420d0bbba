"""Records one agent's view over time, read like the console reads it."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any

from agent.system.home import Home
from discovery.errors import Unreachable
from tests.fleet.harness import Agent, Fleet
from tests.waiting import wait_until
from tui.client.client import Client
from tui.client.dial.connect import attach_entry


class ViewRecorder:
    """Reads one agent's `watch` stream in a thread. `rows` and `meshes` are the newest ones."""

    def __init__(self, fleet: Fleet, agent: Agent) -> None:
        self.agent = agent
        self.rows: dict[str, dict[str, Any]] = {}
        self.meshes: dict[str, dict[str, Any]] = {}
        self.publishers: list[tuple[float, str, str | None]] = []
        """(monotonic time, mesh, publisher's name) for each change."""
        self.blanks: list[tuple[float, str]] = []
        """(monotonic time, mesh) for each time that a known mesh disappeared from the list or was shown as expired."""
        self.gone_at: dict[str, float] = {}
        self.problem: str | None = None
        self._names: dict[str, str] = {}
        self._entry = fleet.entry(agent)
        self._home = Home.open(fleet.home)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._task: asyncio.Task[None] | None = None

    def __enter__(self) -> ViewRecorder:
        self._thread.start()
        wait_until(lambda: self.rows, f"a first frame of {self.agent.name}")
        return self

    def __exit__(self, *_: object) -> None:
        if self._task is not None:
            self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join(60)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._task = self._loop.create_task(self._follow())
        with contextlib.suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)

    async def _follow(self) -> None:
        try:
            async with await self._attached() as client:
                async for frame in client.watch(None, events=0):
                    self._fold(frame, time.monotonic())
        except Exception as error:
            self.problem = f"{type(error).__name__}: {error}"

    async def _attached(self) -> Client:
        """Connects to the agent. Tries again if a busy agent does not answer within a command's limit of a second."""
        while True:
            with contextlib.suppress(Unreachable):
                return await attach_entry(self._home, self._entry)
            await asyncio.sleep(0.1)

    def _fold(self, frame: dict[str, Any], now: float) -> None:
        for row in frame["rows"]:
            self._names[row["id"]] = row["name"]
            self.rows[row["name"]] = row
            self.gone_at.pop(row["name"], None)
        for node in frame["gone"]:
            name = self._names.get(node, node)
            self.rows.pop(name, None)
            self.gone_at[name] = now
        if "meshes" in frame:
            found = {row["mesh"]: row for row in frame["meshes"]}
            for mesh in self.meshes.keys() - found.keys():
                self.blanks.append((now, mesh))
            for mesh, row in found.items():
                if row["expired"] and not self.meshes.get(mesh, {}).get("expired"):
                    self.blanks.append((now, mesh))
                publisher = row["publisher"]["name"]
                if self.publisher(mesh) != publisher:
                    self.publishers.append((now, mesh, publisher))
            self.meshes = found

    def publisher(self, mesh: str) -> str | None:
        """Returns the publisher of a mesh in the newest frame."""
        return (self.meshes.get(mesh) or {}).get("publisher", {}).get("name")

    def nodes(self) -> set[tuple[str, str]]:
        """Returns (mesh, name) of every node that is shown and neither dead nor leaving."""
        return {(r["mesh"], n) for n, r in list(self.rows.items()) if r["state"] not in ("dead", "leaving")}

    def wait(self, condition: Callable[[ViewRecorder], Any], what: str, timeout_s: float = 60.0) -> float:
        """Waits until the condition is true for this view. Returns the monotonic time of that moment."""
        wait_until(
            lambda: condition(self), f"{self.agent.name}: {what}; {self.problem or ''}", timeout_s, 0.005
        )
        return time.monotonic()
