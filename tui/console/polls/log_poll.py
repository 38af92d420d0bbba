"""Follows any number of logs at the same time while the view Logs is on screen, and reopens broken streams."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable

import msgspec

from agent.host.log_query import LogQuery
from agent.protocol.api.logs import NO_GUEST_LOG
from agent.text.formatting import date, finite_number
from agent.views.events.logs import BACKLOG, LogBuffer, LogSource, is_line, run_event
from discovery.error_log import log_and_continue, log_and_ignore, log_error
from discovery.errors import QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.polls.log_history import read_lines
from tui.model.ops.service_ref import is_daemon
lazy from agent.protocol.api.events import Event
lazy from agent.protocol.api.logs import SentLine
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

RUNS = 1_000
"""Events of a node that are searched for starts and ends of a daemon."""
RETRY_S = 2.0
"""A stream that has ended is reopened after this time."""
OPENING_S = 3.0
"""A log whose earlier lines haven't come after this time counts as open all the same."""


class _Backlog(msgspec.Struct):
    """Tracks the arrival of a log's backlog: the lines that already existed when its stream was opened."""

    asked_at: float
    received: int = 0
    expected: int | None = None
    """Number of lines that the stream starts with; None until the host has reported it."""

    def is_pending(self, now: float) -> bool:
        return (self.expected is None or self.received < self.expected) and now - self.asked_at < OPENING_S


class LogPoll:
    """Streams several logs into one buffer. Calls `on_update` when lines arrive, or a stream starts or ends."""

    def __init__(self, ctx: ConsoleContext, buffer: LogBuffer, on_update: Callable[[], None]) -> None:
        self.ctx = ctx
        self._buffer = buffer
        self._on_update = on_update
        self.sources: list[LogSource] = []
        self._errors: dict[str, str] = {}
        """Key of a source → why it isn't followed now."""
        self._copies: dict[str, str] = {}
        """Key of a source whose node is away → the node that kept its lines."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._ended: dict[str, float] = {}
        self._backlogs: dict[str, _Backlog] = {}

    def want(self, names: list[str]) -> bool:
        """Sets the logs to stream, as NODE or NODE/SERVICE. Returns True if the selection has changed.

        Ignores unknown nodes, and discards the buffered lines of logs that are no longer selected.
        """
        sources = {source.key: source for source in map(self.source, names) if source is not None}
        if [*sources] == [source.key for source in self.sources]:
            return False
        for key in self._tasks.keys() - sources.keys():
            self._tasks.pop(key).cancel()
            self._backlogs.pop(key, None)
        if sources.keys() != {source.key for source in self.sources}:
            self._buffer.keep_sources(set(sources))
        self.sources = [*sources.values()]
        self._errors = {key: reason for key, reason in self._errors.items() if key in sources}
        return True

    def source(self, name: str) -> LogSource | None:
        """Resolves NODE or NODE/DAEMON to a log. Returns None if the node is unknown.

        Offline nodes are resolved too, because other nodes store copies of their logs.
        """
        node, _, daemon = name.partition("/")
        fleet = self.ctx.fleet
        named = (row for row in (*fleet.rows.values(), *fleet.away.values()) if node in (row.name, row.id))
        # As in a command, a name that several meshes have means the node of the first.
        first_mesh = self.ctx.scope or fleet.mesh
        row = min(named, key=lambda row: (row.mesh != first_mesh, row.mesh), default=None)
        return None if row is None else LogSource(row.id, row.name, row.mesh, daemon)

    def labels(self, names: list[str]) -> list[str]:
        """Returns the display form of each log name (NODE or NODE/SERVICE). A node id is replaced by NAME@MESH."""
        labels = []
        for name in names:
            node, slash, service = name.partition("/")
            row = self.ctx.fleet.find(node)
            labels.append(name if row is None else f"{row.name}@{row.mesh}{slash}{service}")
        return labels

    def errors(self, names: list[str]) -> list[str]:
        """Returns an explanation for each of the named logs that can't be streamed live at the moment."""
        found = []
        for name in names:
            source = self.source(name)
            if source is None:
                found.append(f"{name}: no such host; use the name that Fleet shows")
            elif source.daemon.startswith("guest:"):
                found.append(f"{source.name}: {NO_GUEST_LOG}")
            elif kept := self._copies.get(source.key):
                found.append(kept)
            elif reason := self._errors.get(source.key):
                reason = reason.removeprefix(f"{source.name}: ").removeprefix(f"{source.node}: ")
                found.append(f"{source.name}: {reason}; trying again")
        return found

    def beat(self) -> None:
        """Opens a stream for each selected log that has none, if an agent is connected. Called periodically."""
        client = self.ctx.session.client
        now = self.ctx.now()
        for source in self.sources:
            task = self._tasks.get(source.key)
            if task is not None and not task.done():
                continue
            if client is None or now - self._ended.get(source.key, float("-inf")) < RETRY_S:
                continue
            self._buffer.start_stream(source)
            self._backlogs.setdefault(source.key, _Backlog(now))
            self._tasks[source.key] = asyncio.create_task(self._follow(client, source))

    def stop(self) -> None:
        """Closes all log streams, but keeps the received lines. The next call of `beat` reopens the streams."""
        for task in self._tasks.values():
            task.cancel()
        self._tasks = {}
        self._ended = {}
        self._backlogs = {}

    def is_opening(self) -> bool:
        """Returns True while newly opened log streams are still delivering the lines that already existed."""
        now = self.ctx.now()
        return self.ctx.session.client is not None and any(
            self._backlogs.get(source.key, _Backlog(now)).is_pending(now)
            for source in self.sources
            if source.key not in self._errors
        )

    def lacks_backlog(self) -> bool:
        """Returns True if a service's log stream hasn't delivered all the pre-existing lines that are expected.

        Unlike `is_opening`, this has no time limit.
        """
        backlogs = (self._backlogs.get(source.key) for source in self.sources if source.daemon)
        return any(
            each is None or each.received < (1 if each.expected is None else each.expected)
            for each in backlogs
        )

    async def _follow(self, client: Client, source: LogSource) -> None:
        """Streams one log into the buffer: its latest existing lines (the backlog), and then each new line.

        A `source` without a service stands for the node's events. When the stream ends or fails, stores the reason for
        display instead of raising.
        """
        reason = "the stream ended"
        backlog = self._backlogs[source.key]
        side_tasks = [asyncio.create_task(self._check_for_older_lines(client, source, backlog))]
        if source.daemon and is_daemon(source.daemon):  # units and containers have no start and exit events
            side_tasks.append(asyncio.create_task(self._follow_runs(client, source)))
        try:
            stream: AsyncGenerator[SentLine | Event]
            if source.daemon:
                stream = client.daemon_log(source.node_id, source.daemon, BACKLOG, True)
            else:
                stream = client.follow(BACKLOG, source.node_id)
            async with contextlib.aclosing(stream):
                is_first = True
                async for item in stream:
                    backlog.received += 1
                    if is_first and not self._buffer.is_contiguous(source, item):
                        # Lines were missed while reconnecting. Drop the older ones, so that the log has no hidden gap.
                        self._buffer.drop_source(source)
                    is_first = False
                    # If the node is offline, `kept_by` names another node that serves its stored copy of the log.
                    kept_by = clean(item.get("kept_by")) if is_line(item) else ""
                    if kept_by:
                        last = date(finite_number(item.get("at_ms")), year=False)
                        self._copies[source.key] = (
                            f"{source.node} is away; {kept_by} kept these lines until {last}"
                        )
                    else:
                        self._copies.pop(source.key, None)
                    self._errors.pop(source.key, None)
                    if self._buffer.add(source, item):
                        self._on_update()
                    # A stream that always has the next line ready would keep the screen from ever being drawn.
                    await asyncio.sleep(0)
        except QuarterdeckError as error:
            reason = clean(str(error))
        except Exception as error:
            log_error(logger, "following a log", error)
            reason = clean(f"{type(error).__name__}: {error}")
        finally:
            for task in side_tasks:
                task.cancel()
        self._errors[source.key] = reason
        self._ended[source.key] = self.ctx.now()
        self._on_update()

    async def _check_for_older_lines(self, client: Client, source: LogSource, backlog: _Backlog) -> None:
        """Records whether a log is longer than the BACKLOG existing lines with which its stream begins.

        Also sets `backlog.expected`, the number of existing lines to wait for. Errors are ignored, because an
        incident file doesn't support the query.
        """
        expected = 1
        with log_and_ignore(logger, "checking for older log lines", QuarterdeckError):
            last = await read_lines(client, source, LogQuery(1, from_line=0))
            place = last[0]["number"] if last else -1
            if isinstance(place, int):
                count = place + 1
            else:  # the journal and log files don't number their lines
                count = len(await read_lines(client, source, LogQuery(BACKLOG + 1, from_line=0)))
            expected = min(count, BACKLOG)
            if count > BACKLOG:
                self._buffer.truncated_sources.add(source.key)
        backlog.expected = expected
        self._on_update()

    async def _follow_runs(self, client: Client, source: LogSource) -> None:
        """Streams a daemon's start and exit events into its displayed log. A failure doesn't affect the log lines."""
        with log_and_continue(logger, "following daemon events"):
            async with contextlib.aclosing(client.follow(RUNS, source.node_id)) as events:
                async for event in events:
                    is_run_event = event.get("daemon") == source.daemon and run_event(event)
                    if is_run_event and self._buffer.add(source, event):
                        self._on_update()
                    await asyncio.sleep(0)
