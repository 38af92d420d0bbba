"""Maintains the console's connection: connects, streams updates, and reconnects with exponential backoff."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Literal

from discovery.backoff import Backoff
from discovery.error_log import log_and_continue
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.text import clean
from tui.client.all_nodes import watch
lazy from agent.protocol.api.lists import Row
lazy from agent.protocol.api.nodes import Hello
lazy from agent.protocol.api.watch import WatchFrame
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)


RETRY_BACKOFF_S = Backoff(1.0, 10.0)
SILENT_AFTER_S = 3.0
"""Time without an update after which the console marks its agent as silent. Agents send one every second."""
GIVE_UP_AFTER_S = 10.0
"""Time without an update after which the console drops the connection and reconnects."""
CLOSE_TIMEOUT_S = 1.0

JOINING = "joining… looking for an agent"
"""Status text that the console shows until its first connection."""

type Phase = Literal["joining", "waiting", "live", "lost"]
"""Connection state: making the first attempt, waiting for the first update, receiving updates, or disconnected."""

type Connect = Callable[[], Awaitable["Client"]]


def mark_connected_host(frame: WatchFrame, client: Client) -> WatchFrame:
    """Returns a node table update that labels the console's remote host `connected` instead of `you`."""
    if getattr(client, "own_id", "") is not None:
        return frame
    connection = "connected by ssh" if client.through.startswith("ssh") else "connected"
    rows: list[Row] = []
    for row in frame.get("rows") or ():
        if row.get("id") == client.id:
            row = {**row, "connection": connection}
        rows.append(row)
    return {**frame, "rows": rows}


class Session:
    """Keeps the console connected to an agent.

    Calls `on_frame` for each node table update, and `on_phase` when the connection state changes.
    """

    def __init__(
        self,
        connect: Connect,
        clock: Callable[[], float],
        on_frame: Callable[[WatchFrame], None],
        on_phase: Callable[[], None],
    ) -> None:
        self._connect = connect
        self._clock = clock
        self._on_frame = on_frame
        self._on_phase = on_phase
        self._retry_requested = asyncio.Event()
        self.phase: Phase = "joining"
        self.client: Client | None = None
        self.hello: Hello | None = None
        """The `hello` response (name, id, mesh) of the most recent agent. Kept while the connection is down."""
        self.reason = ""
        """Explains to the user why the last connection failed or ended."""
        self.tries = 0
        self.started = clock()
        self.next_try: float | None = None
        """Clock time of the next connection attempt. None unless the session is waiting to retry."""

    @property
    def agent(self) -> str:
        """The name of the connected agent, or of the most recent agent while disconnected."""
        name = clean(self.hello.get("name")) if self.hello else ""
        return name or "the agent"

    @property
    def role(self) -> str:
        """The operator's role at the most recent agent. Empty if unknown."""
        return clean(self.hello.get("role")) if self.hello else ""

    @property
    def connected(self) -> Client:
        """The current client. Raises Unreachable while disconnected."""
        if self.client is None:
            raise Unreachable("no agent is connected")
        return self.client

    def retry_now(self) -> None:
        """Skips the backoff delay, and retries all failed connections immediately."""
        self._retry_requested.set()
        if self.client is not None:
            self.client.retry_meshes()

    async def run(self) -> None:
        """Connects, and reconnects with exponential backoff after each failure, until cancelled."""
        delay_s = RETRY_BACKOFF_S.initial
        while True:
            self._set_phase("lost" if self.tries else "joining", None)
            self.tries += 1
            was_live = await self._connect_and_watch()
            if was_live:
                delay_s = RETRY_BACKOFF_S.initial
                self.tries = 1
            self._set_phase("lost", self._clock() + delay_s)
            logger.debug("console disconnected; reconnecting in %g s", delay_s)
            self._retry_requested.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._retry_requested.wait(), delay_s)
            delay_s = RETRY_BACKOFF_S.next_delay(delay_s)

    async def close(self) -> None:
        client = self.client
        self.client = None
        if client is not None:
            # No error may prevent a reconnect.
            with log_and_continue(logger, "closing the console's connection"):
                await asyncio.wait_for(client.close(), CLOSE_TIMEOUT_S)

    def _set_phase(self, phase: Phase, next_try: float | None) -> None:
        self.phase = phase
        self.next_try = next_try
        self._on_phase()

    async def _connect_and_watch(self) -> bool:
        """Connects and passes on updates until the connection ends, then sets `reason`.

        Returns True if any update arrived.
        """
        was_live = False
        try:
            self.client = await self._connect()
            self.hello = self.client.hello
            logger.debug("console connected to %s", self.agent)
            self._set_phase("waiting", None)
            frames = watch(self.client, None)
            try:
                while True:
                    async with asyncio.timeout(GIVE_UP_AFTER_S):
                        frame = await anext(frames)
                    self.hello = self.client.hello  # another mesh may have become the primary one
                    if not was_live:
                        was_live = True
                        self._set_phase("live", None)
                    self._on_frame(mark_connected_host(frame, self.client))
                    # A stream that always has the next frame ready would keep the screen from ever being drawn.
                    await asyncio.sleep(0)
            finally:
                with log_and_continue(logger, "closing the console's stream"):
                    await frames.aclose()
        except (StopAsyncIteration, TimeoutError, ConnectionError, QuarterdeckError) as error:
            self.reason = self._describe_disconnect(error)
            logger.debug("console connection ended: %s", self.reason)
        except Exception as error:
            # A bug must not close the console. The banner shows the error, and the session reconnects.
            logger.exception("unexpected error in the console's connection")
            self.reason = clean(f"{type(error).__name__}: {error}".splitlines()[0])
        await self.close()
        return was_live

    def _describe_disconnect(self, error: Exception) -> str:
        if isinstance(error, StopAsyncIteration):
            return f"{self.agent} closed the connection"
        if isinstance(error, TimeoutError):
            return f"no response from {self.agent} for {GIVE_UP_AFTER_S:.0f} s"
        if isinstance(error, Unreachable | ConnectionError):
            return clean(str(error)) or "connection lost"
        if isinstance(error, Refused) and error.code == "login":
            return f"{clean(str(error))}; use --operator-key, or ask an admin for `qd operators grant`"
        return clean(str(error))
