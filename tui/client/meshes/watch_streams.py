"""Merges the live node updates (`watch` streams) of several meshes, and reconnects to each mesh independently."""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Protocol

from agent.protocol.api.meshes import MeshInfo
from agent.protocol.api.watch import WATCH, WatchFrame, WatchRequest
from discovery.errors import LinkClosed, QuarterdeckError, Unreachable
from tui.client.all_nodes import FIRST_FRAME_TIMEOUT_S
from tui.client.meshes.mesh_failure import describe_failure
from tui.client.meshes.mesh_requests import cancel_all
from tui.model.fleet.merged_frames import FrameMerger
lazy from tui.client.client import Client
lazy from tui.client.meshes.mesh_config import MeshConfig
lazy from tui.client.meshes.mesh_connections import MeshConnections

logger = logging.getLogger(__name__)

FRAME_GAP_S = 0.05
FRAME_ROWS = 500
"""Maximum number of rows per table update. The console can't handle key presses while it applies an update."""
SILENCE_TIMEOUT_S = 6.0
"""Time without an update after which another host of the mesh is tried. Agents send an update every second."""
CUT_OFF_RETRY_S = 10.0
"""Interval between attempts to connect to a host directly, while the connected workstation agent can't reach any
host."""
RECONNECT_POLL_S = 0.25
CONFIG_INTERVAL_S = 2.0
"""Interval at which an open console reloads the mesh configuration, which commands such as `qd deploy` change."""


class WatchedMeshes(Protocol):
    """The attributes and methods of `MultiMeshClient` that `WatchStreams` uses."""

    connections: MeshConnections
    followed: list[str]
    config: MeshConfig
    is_pinned: bool
    follows_directory: bool
    directory: dict[str, MeshInfo] | None

    def choose_primary(self) -> None: ...
    def record_node_meshes(self, rows: Sequence[Mapping[str, object]]) -> None: ...


class WatchStreams:
    """Merges the node table updates of several meshes into the single `watch` stream of a `MultiMeshClient`."""

    def __init__(self, client: WatchedMeshes, request: WatchRequest) -> None:
        self._client = client
        self._connections = client.connections
        self._request = request
        self._merger = FrameMerger()
        self._followers: dict[str, asyncio.Task[None]] = {}
        self._discovered: set[str] = set()
        """Meshes that are watched only because the shared mesh directory lists them, and aren't configured on this
        machine."""
        self._changed = asyncio.Event()
        self._config_read_at = time.monotonic()

    async def frames(self) -> AsyncGenerator[WatchFrame]:
        """Yields the merged node table updates of all meshes.

        Raises when the last connection to a configured mesh is lost.
        """
        client = self._client
        try:
            while True:
                self._update_followers()
                await self._changed.wait()
                self._changed.clear()
                for follower in self._followers.values():
                    if follower.done():
                        follower.result()  # a follower ends only with an error, which this raises
                if not self._merger.has_live_mesh:
                    continue

                client.choose_primary()
                frame = self._merger.take(client.followed, time.monotonic(), FRAME_ROWS)
                if self._merger.has_changed_rows:
                    # More rows have changed than fit in one frame.
                    self._changed.set()
                client.record_node_meshes(frame["rows"])
                if "meshes" in frame:
                    client.directory = {str(row.get("mesh")): row for row in frame["meshes"]}
                yield frame
                await asyncio.sleep(FRAME_GAP_S)
        finally:
            await cancel_all(self._followers.values())

    def _update_followers(self) -> None:
        """Starts a task to watch each newly added mesh, and cancels the tasks of meshes that have disappeared."""
        client = self._client
        if not client.is_pinned and time.monotonic() - self._config_read_at >= CONFIG_INTERVAL_S:
            self._reload_config()
        if client.follows_directory:
            self._follow_directory()
        for mesh in self._discovered - self._merger.published_meshes().keys():
            self._unfollow(mesh)
        for mesh in client.followed:
            if mesh not in self._followers:
                self._report_failure(mesh, None)
                follower = asyncio.create_task(self._follow(mesh))
                follower.add_done_callback(lambda _: self._changed.set())
                self._followers[mesh] = follower

    def _reload_config(self) -> None:
        client = self._client
        self._config_read_at = time.monotonic()
        old_config = client.config
        client.config = self._connections.dialer.read_config()
        client.followed += [mesh for mesh in client.config.deployed if mesh not in client.followed]
        self._discovered -= set(client.config.deployed)
        # A mesh that is no longer configured is followed while it responds or is in the directory.
        self._discovered |= set(old_config.deployed) - set(client.config.names)

    def _follow_directory(self) -> None:
        client = self._client
        for mesh, row in self._merger.published_meshes().items():
            is_counts_only = row.get("listed") is False and not row.get("expired")
            if is_counts_only and mesh not in client.followed:
                logger.debug("mesh %s: the directory has only its counts; connecting to it", mesh)
                client.followed.append(mesh)
                self._discovered.add(mesh)

    def _unfollow(self, mesh: str) -> None:
        logger.debug("mesh %s: neither configured nor in the directory; no longer followed", mesh)
        self._discovered.remove(mesh)
        self._client.followed.remove(mesh)
        self._merger.remove(mesh)
        follower = self._followers.pop(mesh, None)
        if follower is not None:
            follower.cancel()

    async def _follow(self, mesh: str) -> None:
        reported_error: QuarterdeckError | None = None
        while True:
            try:
                agent = await self._connections.connect(mesh)
            except QuarterdeckError as error:
                if error is not reported_error:
                    reported_error = error
                    self._report_failure(mesh, error)
            else:
                await self._follow_agent(agent)
            await asyncio.sleep(RECONNECT_POLL_S)

    async def _follow_agent(self, agent: Client) -> None:
        """Adds one agent's node table updates to the merged stream, until the agent's connection fails.

        Raises the connection error only if no other configured mesh is connected.
        """
        started_at = time.monotonic()
        has_sent_frame = False
        try:
            async with contextlib.aclosing(agent.stream(WATCH, self._request)) as frames:
                while True:
                    timeout_s = SILENCE_TIMEOUT_S if has_sent_frame else FIRST_FRAME_TIMEOUT_S
                    frame = await _next_frame(agent, frames, timeout_s)
                    has_sent_frame = True
                    self._merger.add(agent.mesh, frame, time.monotonic())
                    self._changed.set()

                    # `unheard_ms` is set while the agent can't reach any host.
                    is_cut_off = (
                        frame.get("unheard_ms") is not None and agent.mesh in self._client.config.deployed
                    )
                    if is_cut_off and time.monotonic() - started_at > CUT_OFF_RETRY_S:
                        raise Unreachable(f"{agent.name} can't reach any host")
        except QuarterdeckError as error:
            logger.debug("mesh %s: lost %s: %s", agent.mesh, agent.name, error)
            agent.link.abort()
            others = set(self._client.followed) - self._discovered - {agent.mesh}
            if not any(self._connections.get(mesh) for mesh in others):
                raise
            # The loss of one host doesn't mean that its mesh is down, so another host is tried first.
            if not has_sent_frame:
                self._connections.fail(agent.mesh, error)

    def _report_failure(self, mesh: str, error: QuarterdeckError | None) -> None:
        self._merger.fail(mesh, describe_failure(self._connections.dialer, mesh, error), time.monotonic())
        self._changed.set()


async def _next_frame(agent: Client, frames: AsyncGenerator[WatchFrame], timeout_s: float) -> WatchFrame:
    try:
        async with asyncio.timeout(timeout_s):
            return await anext(frames)
    except TimeoutError:
        raise Unreachable(f"no response from {agent.name} for {timeout_s:g} s") from None
    except StopAsyncIteration:
        raise LinkClosed(f"{agent.name} closed the connection") from None
