"""The lines around a view: header, banner, messages, footer."""

from textual.app import App

from agent.text import formatting
from agent.text.safe_text import elide, shorten, wrap
from agent.views.drawing.spans import Line, line_width
from agent.views.status.status_lines import data_age_text, notices
from agent.views.status.summary import gap_notes
from agent.views.tables.tabs import TABS
from discovery.text import clean
from tui.client.session import JOINING, SILENT_AFTER_S
from tui.console.context import ConsoleContext
from tui.console.controllers.console_ops import ConsoleOps
from tui.console.controllers.status import Status
from tui.console.keymap import Action, key_sign
from tui.console.navigator import Navigator
from tui.console.polls.alert_count import AlertCount
from tui.model.header_bar.header import Header, header_line
from tui.model.header_bar.view_tabs import WIDE_HEADER, Tab
from tui.model.line_layout import join

MIN_WIDTH = 40
MIN_HEIGHT = 10
MIN_HEIGHT_WITH_NOTICES = 16
NOTICE_INTERVAL_S = 1.0
GAP_VIEWS = ("fleet", "alerts", "contacts")
FOOTER_KEYS = 5
"""Keys in the footer beside help, quit and the user's own commands."""
WIDE_FOOTER_KEYS = 8


class FrameLines:
    """Builds the text of the bars above and below the current view."""

    def __init__(
        self, ctx: ConsoleContext, app: App[int], navigator: Navigator, ops: ConsoleOps, status: Status
    ) -> None:
        self.ctx = ctx
        self._app = app
        self._navigator = navigator
        self._ops = ops
        self._status = status
        self.alert_count = AlertCount(ctx)
        self._notices: list[str] = []
        self._hints: list[tuple[int, int, Action]] = []
        """Position of each key in the footer: from, to, action."""
        self._tabs: list[Tab] = []
        self._noticed_at = float("-inf")

    def header(self, cells: int) -> list[Line]:
        ctx = self.ctx
        clock = formatting.clock(ctx.wall_ms())
        header = Header(
            tabs={name: self._tab_key(name) for name in self._navigator.tab_names()},
            current=self._navigator.view_name,
            firing=self.alert_count.firing,
            modes=join([self._mode_label(), self._role_label()]),
            clock=f"as of {clock}" if ctx.options.recorded else clock,
            command_key=ctx.key_of("command"),
            is_stale=ctx.is_stale(),
        )
        line, self._tabs = header_line(header, ctx.fleet, cells, ctx.glyphs)
        return [line]

    def _tab_key(self, view: str) -> str:
        keys = self.ctx.keymap.keys_of(f"view_{view}") if view in TABS else ()
        return key_sign(keys[0]) if keys else ""

    def _mode_label(self) -> Line:
        ctx = self.ctx
        if ctx.options.recorded:
            return [(f"FILE {elide(clean(ctx.options.recorded), 24, ctx.glyphs.ellipsis)}", "hot")]
        return [("READ-ONLY", "hot")] if ctx.read_only else []

    def _role_label(self) -> Line:
        """Returns the operator's role in the mesh of the selected row, unless that role is admin."""
        ctx = self.ctx
        if ctx.session.phase != "live":
            return []
        selected = self._navigator.current.row()
        if selected is None or selected.mesh == ctx.fleet.mesh:
            selected = ctx.fleet.rows.get(ctx.fleet.my_id)
        granted = self._ops.rights.role(selected)
        role = ctx.session.role if granted is None else granted or "observe"
        return [] if role in ("", "admin") else [(f"role {role}", "soft")]

    def view_at(self, x: int) -> str | None:
        """Returns the view whose name is shown at that column of the header."""
        return next((tab.view for tab in self._tabs if tab.begin <= x < tab.end), None)

    def banner(self, cells: int) -> list[Line]:
        """Returns a banner about a problem with the connection to the agent, or no lines if there is no problem."""
        ctx = self.ctx
        session = ctx.session
        now = ctx.now()
        silence_ms = ctx.fleet.silence_ms(now)
        if session.phase == "live":
            if silence_ms is None or silence_ms < SILENT_AFTER_S * 1000:
                return []
            who = session.agent if ctx.fleet.unheard_ms is None else "any host"
            text = f"no data from {who} for {formatting.age(silence_ms)}: {data_age_text(ctx.fleet, now)}"
        elif session.phase == "joining":
            text = f"{JOINING}, {formatting.age((now - session.started) * 1000)}"
        elif session.phase == "waiting":
            text = f"connected to {session.agent}, waiting for its first data"
            if silence_ms is not None:
                text += f"; {data_age_text(ctx.fleet, now)}"
        else:
            lost = "no agent" if not session.hello else f"connection to {session.agent} lost"
            if session.next_try is None:
                retry = "trying now"
            else:
                retry = f"next try in {max(0, round(session.next_try - now))} s ({ctx.key_of('retry')} now)"
            known = data_age_text(ctx.fleet, now)
            text = f"{lost}: {session.reason}; {retry}; {known}"
        return [[(" ! ", "warn+bold"), (part, "text")] for part in wrap(text, cells - 4)[:3]]

    def title(self, cells: int) -> list[Line]:
        """Returns the line above the current view, if the view has one."""
        line = self._navigator.current.title(cells)
        return [line] if line else []

    def update_panel_labels(self) -> None:
        self._navigator.current.update_labels()

    def tray(self, cells: int) -> list[Line]:
        """Returns the lines of the status area: the last message, running operations, and fleet-wide problems."""
        ctx = self.ctx
        now = ctx.now()
        height = self._app.size.height
        lines: list[Line] = []
        message = self._status.message
        if message:
            text, role = message
            lines += [[(" ", "text"), (part, role)] for part in wrap(text, cells - 2)[:3]]
        ctx.sent_ops.settle(ctx.fleet, now, ctx.wall_ms())
        max_op_lines = max(1, min(6, height // 5))
        lines += ctx.sent_ops.tray_lines(now, cells, max_op_lines)
        if height < MIN_HEIGHT_WITH_NOTICES:
            return lines
        view = self._navigator.current.scope()
        if view != "fleet":  # Fleet has these notices in its Problems panel
            lines += self._notice(now, cells, 2 if height < 40 else 3)
        if view in GAP_VIEWS:
            lines += self._alert_gap(cells)
        return lines

    def _alert_gap(self, cells: int) -> list[Line]:
        """Returns the warning that notifications may not reach any contact."""
        ctx = self.ctx
        is_known = ctx.fleet.unheard_ms is None
        if not is_known or not any(ctx.fleet.alert_gaps.values()):
            return []
        notes = gap_notes(ctx.fleet)
        if not notes:
            return []
        return [[(" ", "text"), (part, "degraded")] for part in wrap(ctx.with_keys(notes[0]), cells - 2)[:2]]

    def _notice(self, now: float, cells: int, max_lines: int) -> list[Line]:
        """Returns the fleet-wide problems, worst first, on up to `max_lines` lines."""
        ctx = self.ctx
        if now - self._noticed_at >= NOTICE_INTERVAL_S:
            self._noticed_at = now
            texts = notices(ctx.fleet, ctx.wall_ms(), ctx.key_of("op_update"), now)
            self._notices = [ctx.with_keys(text) for text in texts]
        lines: list[Line] = []
        scheduled = ctx.fleet.scheduled_silences if self._navigator.current.scope() == "alerts" else []
        for text in [*self._notices, *scheduled]:
            piece: Line = [("! ", "warn+bold"), (shorten(text, cells - 4), "text")]
            if lines and line_width(lines[-1]) + line_width(piece) + 4 <= cells:
                lines[-1] += [("   ", "text"), *piece]
            elif len(lines) < max_lines:
                lines.append([(" ", "text"), *piece])
        return lines

    def footer(self, cells: int) -> list[Line]:
        """Returns the footer: as many whole shortcut hints as fit in `cells` columns, the most useful first.

        Room is reserved at the end for help and quit. Also records each hint's position, for mouse clicks.
        """
        ctx = self.ctx
        if self._status.is_quit_armed():
            return [[(" Ctrl+C", "key"), (" again quits the console", "text")]]
        view = self._navigator.current
        offered = [action for action in ctx.keymap.hints(view.scope()) if self._ops.offers(action)]
        pinned = {
            action: self._hint(action, action.label) for action in offered if action.id in ("help", "quit")
        }
        hints = self._view_hints([action for action in offered if action not in pinned], cells)

        # Hints are separated by two spaces.
        reserved = sum(line_width(hint) + 2 for hint in pinned.values())
        line: Line = []
        self._hints = []
        for action, hint in (hints | pinned).items():
            start = line_width(line)
            room = cells if action in pinned else cells - reserved
            if start + 2 + line_width(hint) <= room:
                line += [("  " if line else " ", "text"), *hint]
                self._hints.append((start, line_width(line), action))
        return [line]

    def _view_hints(self, actions: list[Action], cells: int) -> dict[Action, Line]:
        """Returns the footer hints for the current view's most useful actions, followed by custom commands."""
        view = self._navigator.current
        useful = [action for action in actions if view.label(action)]
        if not self.ctx.fleet.has_daemons:
            useful = [action for action in useful if action.id != "op_drain"]
        custom = [action for action in useful if action.id.startswith("own_")]
        limit = WIDE_FOOTER_KEYS if cells >= WIDE_HEADER else FOOTER_KEYS
        return {action: self._hint(action, view.label(action)) for action in [*useful[:limit], *custom]}

    def _hint(self, action: Action, label: str) -> Line:
        key = key_sign(action.keys[0], self.ctx.glyphs.name == "ascii")
        return [(key, "key"), (f" {label}" if len(label) > 1 else label, "text")]

    def hint_at(self, x: int) -> Action | None:
        """Returns the action whose key is shown at that column of the footer."""
        return next((action for begin, end, action in self._hints if begin < x <= end), None)

    def too_small(self, cells: int) -> list[Line]:
        """Returns the message for a terminal that is too small for anything else."""
        size = self._app.size
        text = f"Terminal too small: {size.width}×{size.height}, needs {MIN_WIDTH}×{MIN_HEIGHT}. q quits."
        counts = self.ctx.fleet.by_state()
        if counts:
            text += " " + ", ".join(f"{count} {state}" for state, count in counts.items() if state != "alive")
        return [[(part, "text")] for part in wrap(text, max(1, cells))][: max(1, size.height)]
