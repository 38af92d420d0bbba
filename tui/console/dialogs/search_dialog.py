"""The dialog that searches all nodes, and lists the hits as they arrive."""

from collections.abc import Sequence
from typing import Protocol

from textual.app import ComposeResult

from agent.protocol.api.search import Hit
from agent.text.formatting import moment
from agent.text.safe_text import elide, pad, shorten, width
from agent.views.drawing.spans import Line
from agent.views.events.logs import highlight
from discovery.text import clean
from discovery.wording import counted
from tui.console.dialogs.base import Command, ListDialog
from tui.console.dialogs.controls import TextBlock, TextInput, paragraph
from tui.model.search_results import SearchResults

NODE_CELLS = 20
SUBJECT_CELLS = 18
KIND_CELLS = len("failure")
DETAIL_LINES = 3
"""Lines for the full text of the selected hit."""
INTRO = "Finds text in events, failures, commands, alerts, services, logs and specs of all hosts."


class Search(Protocol):
    """The interface through which the search dialog starts a search, reads its results and opens one."""

    text: str
    results: SearchResults
    error: str

    def start(self, text: str) -> None: ...
    def open_hit(self, hit: Hit) -> None: ...
    def wall_ms(self) -> float: ...


class SearchDialog(ListDialog):
    """The dialog that searches all nodes. Enter starts a search for new text, or else opens the selected result."""

    DEFAULT_CSS = "SearchDialog { min-height: 70%; } SearchDialog > TextInput { margin-bottom: 1; }"

    preferred_width = 150
    closes_on_outside_click = True

    def __init__(self, search: Search) -> None:
        super().__init__("Search everything")
        self._search = search
        self._input = TextInput(search.text, "Text to find")
        self._hits: list[Hit] = []

    def compose_body(self) -> ComposeResult:
        yield self._input
        yield TextBlock(self._status_lines)
        yield self.rows
        yield TextBlock(self._detail_lines)
        yield TextBlock(self._warning_lines)

    def focus_target(self) -> TextInput:
        return self._input

    def commands(self) -> Sequence[Command]:
        has_current_hits = self._hits and self._input.value.strip() == self._search.text
        if has_current_hits:
            return [Command("enter", "open", self.activate_highlighted), *super().commands()]
        return [Command("enter", "search", self._start), *super().commands()]

    def _start(self) -> None:
        text = self._input.value.strip()
        if text:
            self._search.start(text)

    def activate(self, index: int) -> None:
        self.close()
        self._search.open_hit(self._hits[index])

    def handle_other_key(self, key: str, character: str | None) -> None:
        if key in ("home", "end") or not self.rows.navigate(key):
            self._input.edit(key, character)

    def paste(self, text: str) -> None:
        self._input.paste(text)

    def update_content(self) -> None:
        # The cursor stays at the top until the user moves it. Then it follows its hit as newer ones arrive.
        selected = self._hits[self.rows.highlighted] if self.rows.highlighted else None
        self._hits = list(self._search.results.rows)
        cursor = next((index for index, hit in enumerate(self._hits) if hit is selected), 0)
        self.rows.show_rows(self._hit_rows(), cursor)
        self.note = self._count_text()

    def _count_text(self) -> str:
        if not self._search.text:
            return ""
        results = self._search.results
        text = f"{len(results.rows)} newest found" if results.more else f"{len(results.rows)} found"
        if results.waiting:
            text += f", waiting for {counted(results.waiting, 'response')}"
        return text

    def _hit_rows(self) -> list[Line]:
        hits = self._hits
        now_ms = self._search.wall_ms()
        cells = self.outer_width
        times = _column([moment(hit["at_ms"], now_ms) for hit in hits], cells)
        names = [clean(hit["node"]).removeprefix(f"{hit['mesh']}.") for hit in hits]
        nodes = _column(names, min(NODE_CELLS, cells // 6))
        subjects = _column([clean(hit["subject"]) for hit in hits], min(SUBJECT_CELLS, cells // 5))
        return [
            [
                (time, "soft"),
                (node, "name"),
                (pad(clean(hit["where"]), KIND_CELLS + 2), "info"),
                (subject, "text"),
                *highlight(shorten(clean(hit["text"]), cells), self._search.text, "text"),
            ]
            for hit, time, node, subject in zip(hits, times, nodes, subjects, strict=True)
        ]

    def _status_lines(self, cells: int) -> list[Line]:
        if self._search.error:
            return paragraph(self._search.error, cells, "error")
        if self._hits:
            return []
        if not self._search.text:
            return paragraph(INTRO, cells, "soft")
        is_finished = self._search.results.waiting == 0
        return [[("nothing found" if is_finished else "searching…", "soft")]]

    def _detail_lines(self, cells: int) -> list[Line]:
        if self.rows.highlighted is None:
            return []
        hit = self._hits[self.rows.highlighted]
        parts = dict.fromkeys((hit["node"], hit["subject"], hit["text"]))
        lines = paragraph(": ".join(clean(part) for part in parts if part), cells)
        lines += [[] for _ in range(DETAIL_LINES)]
        return [[("─" * cells, "frame")], *lines[:DETAIL_LINES]]

    def _warning_lines(self, cells: int) -> list[Line]:
        """Returns a line about the nodes that didn't respond or were searched only in part."""
        results = self._search.results
        notes = [f"{note['node']}: {note['text']}" for note in results.notes]
        notes += results.missing.lines()
        if not notes:
            return []
        more = f" (and {len(notes) - 1} more notes)" if len(notes) > 1 else ""
        return [[(shorten(f"! {clean(notes[0])}{more}", cells), "warn")]]


def _column(texts: Sequence[str], max_cells: int) -> list[str]:
    """Pads or shortens the texts to equal width, and appends the space that separates them from the next column."""
    cells = min(max(map(width, texts), default=0), max_cells)
    return [pad(elide(text, cells), cells + 2) for text in texts]
