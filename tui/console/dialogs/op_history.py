"""The operations of this session, each with its full outcome."""

from collections.abc import Callable
from functools import partial

from agent.text import formatting
from agent.views.drawing.spans import Line
from tui.console.dialogs.base import Command, TextDialog
from tui.model.ops.op_list import SentOps


class OpHistory(TextDialog):
    """A dialog that lists the operations sent in this session, scrolled to the newest.

    The callback `export` saves the list to a file.
    """

    def __init__(
        self,
        sent: SentOps,
        now: Callable[[], float],
        wall_ms: Callable[[], float],
        export: Callable[[], None],
    ) -> None:
        export_command = Command("e", "export", partial(self.close_and_run, export))
        super().__init__("Commands of this session", self._lines, [export_command])
        self._sent = sent
        self._now = now
        self._wall_ms = wall_ms

    def on_mount(self) -> None:
        self.body.anchor()

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key == "o":
            self.close()
        else:
            super().handle_other_key(key, character)

    def update_content(self) -> None:
        self._sent.mark_seen()

    def _lines(self, cells: int) -> list[Line]:
        now = self._now()
        wall_ms = self._wall_ms()
        lines: list[Line] = []
        for entry in self._sent.entries:
            started = formatting.moment(wall_ms - (now - entry.started) * 1000, wall_ms)
            lines += self._sent.entry_lines(entry, now, cells, started)
            if entry.op_id:
                route = f", route {entry.route}" if entry.route else ""
                lines.append([(f"     id {entry.op_id}{route}, target {entry.target}", "soft")])
        return lines or [[("no commands yet", "soft")]]
