"""The console application: builds the components, and routes keys, messages and fleet updates between them."""

import os

lazy from agent.protocol.api.watch import WatchFrame

os.environ.setdefault("ESCDELAY", "25")  # textual reads it once, at import

import asyncio
import logging
from typing import Any, cast

from rich.console import RenderableType
from textual import events, on
from textual._compositor import ChopsUpdate
from textual.app import ComposeResult
from textual.driver import Driver
from textual.screen import Screen

from agent.views.fleet.fleet_state import FleetChange
from tui.client.session import Connect, Session
from tui.console import messages
from tui.console.clock import Clock
from tui.console.column_order import ColumnOrder
from tui.console.context import ConsoleContext
from tui.console.controllers.console_ops import ConsoleOps
from tui.console.controllers.frame_bars import FrameBars
from tui.console.controllers.frame_lines import FrameLines
from tui.console.controllers.global_actions import GlobalActions
from tui.console.controllers.guide_controller import GuideController
from tui.console.controllers.key_router import KeyRouter
from tui.console.controllers.status import Status
from tui.console.navigator import Navigator
from tui.console.ops.dispatcher import SendOp
from tui.console.options import ConsoleOptions
from tui.console.overlays import Overlays
from tui.console.terminal.driver import BlindKey, TerminalDriver, shows_unicode
from tui.console.terminal.shutdown import crash_message, handle_exit_signals
from tui.console.timers import start_timer
from tui.console.widgets.direct_paint import DirectPaint, Strokes, keep_characters_whole
from tui.console.widgets.themed_app import ThemedApp

logger = logging.getLogger(__name__)

FRAME_S = 1 / 30
"""The screen follows the model at most this often."""
CONFIG_ERROR_DURATION_S = 30.0


class MainScreen(Screen[None], inherit_bindings=False):
    """The console's only Textual screen. It receives no key presses, because the application handles them first."""

    DEFAULT_CSS = "MainScreen { layers: default overlay; }"
    ALLOW_SELECT = False


class QuarterdeckApp(ThemedApp, inherit_bindings=False):
    """The console's Textual application, which shows the fleet and sends the user's operations.

    It reaches agents only through the constructor's callbacks `connect` and `send_op`.
    """

    ENABLE_COMMAND_PALETTE = False
    ALLOW_SELECT = False
    TITLE = "Quarterdeck"
    CSS = "#views { height: 1fr; width: 1fr; }"

    def __init__(self, connect: Connect, send_op: SendOp, options: ConsoleOptions | None = None) -> None:
        self.options = options or ConsoleOptions()
        super().__init__(self.options.theme, self.options.glyphs if shows_unicode() else "ascii")
        self._clock = Clock()
        session = Session(connect, self._clock.now, self._apply_frame, self._schedule_paint)
        self.ctx = ConsoleContext(self.options, session, self._clock, self.glyphs, self.deliver)
        columns = ColumnOrder(self.ctx)
        self.status = Status(self.ctx.now)
        self.overlays = Overlays(self.ctx)
        self.navigator = Navigator(self.ctx, columns, lambda: self.bars.remake())
        self.ops = ConsoleOps(self.ctx, self.navigator, self.overlays, send_op)
        self.actions = GlobalActions(
            self.ctx, self, self.navigator, self.overlays, self.ops, self.status, columns
        )
        self.chrome = FrameLines(self.ctx, self, self.navigator, self.ops, self.status)
        self._keys = KeyRouter(self.ctx, self, self.navigator, self.overlays, self.actions, self.status)
        self.pen = DirectPaint(self, self.look, self.overlays.covers, self.draw)
        self._guide: GuideController | None = None
        if self.options.guide is not None:
            self._guide = GuideController(self.ctx, self.navigator, self.options.guide)
            self.actions.added_handlers |= self._guide.register_actions()
        self._pending_change: FleetChange | None = None
        self._paint_timer: asyncio.TimerHandle | None = None
        self._session_task: asyncio.Task[None] | None = None

    # -- composition

    def get_driver_class(self) -> type[Driver]:
        return TerminalDriver

    def _display(self, screen: Screen[Any], renderable: RenderableType | None) -> None:
        self.pen.flush()
        if isinstance(renderable, ChopsUpdate):
            keep_characters_whole(renderable)
        super()._display(screen, renderable)

    def draw(self, strokes: Strokes) -> None:
        """Writes pre-rendered text straight to the terminal.

        While Textual is batching screen updates, schedules a full repaint instead.
        """
        if self._batch_count:
            self.screen.refresh()
        super()._display(self.screen, cast(RenderableType, strokes))

    def get_default_screen(self) -> Screen[Any]:
        return MainScreen(id="_default")

    def compose(self) -> ComposeResult:
        self.bars = FrameBars(self.ctx, self, self.overlays, self.chrome)
        yield from self.bars.above
        yield self.navigator.create_container()
        if self._guide is not None:
            yield self._guide.bar
        yield from self.bars.below
        yield self.overlays

    def on_mount(self) -> None:
        self.bars.fit()
        self.set_interval(1.0, self._tick)
        handle_exit_signals(self)
        if self.options.locator:
            self.actions.command_line.open_first(self.options.locator)
        if self.actions.custom.errors:
            self.ctx.show_status("; ".join(self.actions.custom.errors), "error", CONFIG_ERROR_DURATION_S)
        # Connecting must not delay the first paint.
        self.call_after_refresh(self._start_session)

    def _start_session(self) -> None:
        self._session_task = asyncio.create_task(self.ctx.session.run())

    def on_resize(self) -> None:
        if hasattr(self, "bars"):
            self.call_after_refresh(self.bars.remake)

    async def on_unmount(self) -> None:
        self.ctx.last_used.save()
        self.actions.stop()
        self.chrome.alert_count.stop()
        if self._session_task is not None:
            self._session_task.cancel()
        await self.ctx.session.close()

    def _handle_exception(self, error: Exception) -> None:
        """Restores the terminal and exits with a one-line error message instead of a traceback."""
        if self.is_headless:
            super()._handle_exception(error)
            return
        logger.error("the console crashed", exc_info=error)
        self.exit(return_code=1, message=crash_message(error))

    # -- messages

    @on(messages.ConsoleMessage)
    def deliver(self, message: messages.ConsoleMessage) -> None:
        """Passes a message to the component that handles it."""
        match message:
            case messages.Repaint():
                self._schedule_paint()
            case messages.FleetChanged(change):
                self._queue_change(change)
            case messages.ShowStatus(text, role, duration_s):
                self.status.show(text, role, duration_s)
                self._schedule_paint()
            case messages.ClearStatus():
                self.status.clear()
                self._schedule_paint()
            case messages.OpenView(view, locator):
                self.navigator.open(view, locator)
            case messages.DrillDown(view, locator):
                self.navigator.drill_down(view, locator)
            case messages.SwitchTab(view, row_ids):
                self.navigator.switch_tab(view, row_ids)
            case messages.OpenNode(node_id):
                self.navigator.open_node(node_id)
            case messages.ViewMounted():
                self.navigator.reload_current()
            case messages.OpenDialog(dialog):
                self.overlays.open(dialog)
            case messages.OpenPrompt(prompt):
                self.overlays.open_prompt(prompt)
            case messages.OpenAppliedSpec(mesh, op_id):
                self.actions.specs.applied.show(mesh, op_id)
            case messages.RunAction(action_id):
                self.actions.run(self.ctx.keymap.by_id(action_id))

    # -- fleet updates

    def _apply_frame(self, frame: WatchFrame) -> None:
        fleet = self.ctx.fleet
        is_first_frame = fleet.received is None
        firing_before = fleet.firing
        change = fleet.fold(frame, self.ctx.now())
        if self.options.bell and fleet.firing > firing_before and not change.full:
            self.bell()
        change.merge(self.actions.node_start.bridge())
        at_ms = frame.get("at_ms")
        if isinstance(at_ms, (int, float)):
            self._clock.synchronize(at_ms)
        self.ctx.live_samples.record_fleet(fleet.rows.values(), self.ctx.now(), self.ctx.wall_ms())
        self._queue_change(change)
        if is_first_frame:  # shown without waiting for the paint timer
            self._update_views()
            self.bars.remake()

    def _queue_change(self, change: FleetChange) -> None:
        if self._pending_change is None:
            self._pending_change = change
        else:
            self._pending_change.merge(change)
        # New metrics alone wait for the next tick, which redraws all ages anyway.
        if change.full or change.has_state_changes or change.events:
            self._schedule_paint()

    def _schedule_paint(self) -> None:
        if self.is_running and self._paint_timer is None:
            self._paint_timer = start_timer(self, FRAME_S, self._paint)

    def _paint(self) -> None:
        self._paint_timer = None
        if not self.is_running:  # the timer fired while shutdown removes the widgets
            return
        self._update_views()
        self.bars.remake()

    def _update_views(self) -> None:
        if self._guide is not None:
            self._guide.update()
        change = self._pending_change
        if change is not None:
            self._pending_change = None
            self.navigator.apply_change(change)

    def _tick(self) -> None:
        if not self.is_running:
            return
        self._update_views()
        self.actions.unconfirmed.beat()
        self.chrome.alert_count.beat()
        self.navigator.current.tick()
        self.bars.remake()

    # -- keys

    async def on_event(self, event: events.Event) -> None:
        if event.is_forwarded:
            await super().on_event(event)
        elif isinstance(event, events.Key):
            self.press(event.key, event.character, is_blind=isinstance(event, BlindKey))
            self.pen.flush()  # otherwise the drawing waits for all else that is due in the event loop
        elif isinstance(event, events.Paste):
            self._keys.paste(event.text)
            self.bars.remake()
        elif not self.overlays.intercept_click(event):
            await super().on_event(event)

    def press(self, key: str, character: str | None, *, is_blind: bool = False) -> None:
        """Handles a key press, then redraws the header, footer and any open dialog.

        `is_blind` means that the key followed Esc too quickly for the user to have seen the resulting screen.
        """
        if self.return_code is not None:  # no view can be mounted while the console exits
            return
        self._keys.press(key, character, is_blind=is_blind, is_tiny=self.bars.is_tiny())
        self.bars.remake()

    # -- mouse

    def on_table_view_headed(self) -> None:
        self.bars.remake()

    def on_table_view_moved(self) -> None:
        self.bars.remake()
