"""The state that views and controllers share."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from agent.views.drawing.glyphs import Glyphs
from agent.views.fleet.fleet_state import Fleet
from agent.views.lists.audit import Audit
from agent.views.lists.daemons import Daemons
from tui.client.session import Session
from tui.console.clock import Clock
from tui.console.key_advice import with_keys
from tui.console.keymap import Keymap, key_sign
from tui.console.last_used import LastUsed
from tui.console.messages import ConsoleMessage, Repaint, ShowStatus
from tui.console.options import ConsoleOptions
from tui.model.charts.metric_series import LiveSamples
from tui.model.ops.op_list import OpEntry, SentOps
lazy from tui.model.ops.command_run import CommandRun

STATUS_DURATION_S = 6.0
STALE_AFTER_MS = 5000


class ConsoleContext:
    """The state that all parts of the console share: data models, connection, clock, keymap and options.

    It contains no widgets. To change the screen, send a message with `post`.
    """

    def __init__(
        self,
        options: ConsoleOptions,
        session: Session,
        clock: Clock,
        glyphs: Glyphs,
        post: Callable[[ConsoleMessage], None],
    ) -> None:
        self.options = options
        self.session = session
        self.now = clock.now
        self.wall_ms = clock.wall_ms
        self.glyphs = glyphs
        self.post = post
        """Delivers a message to the application before returning."""
        self.keymap = Keymap(options.keys)
        self.fleet = Fleet()
        self.live_samples = LiveSamples()
        self.daemons = Daemons()
        self.audit = Audit()
        self.sent_ops = SentOps(reword=self.with_keys)
        self.command_run: CommandRun | None = None
        """The last command that was run with `$`."""
        self.last_used = LastUsed(options.last_used_file)
        self.read_only = options.read_only
        self.scope = options.mesh
        """The mesh that views are limited to by default. None for all meshes."""
        self.node_id = ""
        """The node whose page is open, or empty. Set by the navigator."""
        self.has_stored_files = False
        self._tasks: set[asyncio.Task[None]] = set()

    def is_stale(self) -> bool:
        """Returns True if all data is outdated, because the agent is disconnected or silent."""
        silence_ms = self.fleet.silence_ms(self.now())
        if silence_ms is None:
            return False
        return self.session.phase != "live" or silence_ms > STALE_AFTER_MS

    def key_of(self, action_id: str) -> str:
        """Returns an action's key as shown on screen, or its `:` command if it has no key."""
        keys = self.keymap.keys_of(action_id)
        if not keys:
            return ":" + action_id.removeprefix("view_")
        return key_sign(keys[0], self.glyphs.name == "ascii")

    def with_keys(self, text: str) -> str:
        """Replaces the `qd` commands that a message suggests with the equivalent keyboard shortcuts."""
        return with_keys(text, self.key_of)

    def mesh_option(self, mesh: str) -> str:
        """Returns ` --mesh NAME` for a suggested `qd` command, or nothing if there is only one mesh."""
        return f" --mesh {mesh}" if len(self.fleet.meshes()) > 1 else ""

    def show_status(self, text: str, role: str = "text", duration_s: float = STATUS_DURATION_S) -> None:
        self.post(ShowStatus(text, role, duration_s))

    def request_repaint(self) -> None:
        self.post(Repaint())

    def start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a background task, and keeps it from being garbage-collected."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def add_sent_op(self, verb: str, target: str, name: str, stage: str = OpEntry.stage) -> OpEntry:
        """Adds a new operation to `sent_ops`, the list in which the console shows progress and results."""
        entry = OpEntry(verb, target, name, self.now(), stage)
        self.sent_ops.entries.append(entry)
        return entry
