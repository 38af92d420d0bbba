"""Saves rows to files: CSV, JSON or text, with the time, the user and the filter."""

import csv
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, TextIO

from agent.text import formatting
from agent.text.safe_text import pad, width
from tui.console.context import ConsoleContext
from tui.console.messages import OpenDialog
lazy from agent.mesh.admission.bootstrap import key_comment
lazy from tui.console.dialogs.base import Choice


class Export(NamedTuple):
    """A view's rows, ready to be saved to a file: as text cells for CSV and plain text, and as documents for JSON."""

    name: str
    """Part of the file name."""
    about: str
    """Locator and number of the rows."""
    titles: Sequence[str]
    rows: Sequence[Sequence[str]]
    documents: Sequence[Mapping[str, object]]
    """The rows for JSON."""
    read_at: Sequence[float | None]
    """Monotonic time at which each document was received. None means now."""


def export_refusal(ctx: ConsoleContext) -> str:
    """Returns why this console may not save files, or an empty string if it may."""
    # A user who connects over ssh must not write to this host's disk.
    if ctx.options.visiting:
        return "nothing can be saved here: the console runs on another host"
    return ""


@dataclass
class Exporter:
    """Saves a view's rows to a file, after asking the user to choose CSV, JSON or text."""

    ctx: ConsoleContext

    @property
    def _folder(self) -> Path:
        return self.ctx.options.export_dir or Path.cwd()

    def ask(
        self, get_export: Callable[[], Export | None], save_all: Callable[[], None] | None = None
    ) -> None:
        """Asks for a file format, then saves the rows that `get_export` returns.

        If `save_all` is given, the dialog also offers to call it, to save a whole log instead of the lines shown.
        """
        refusal = export_refusal(self.ctx)
        if refusal:
            self.ctx.show_status(refusal)
            return
        choices: list[tuple[str, str, Callable[[], None]]] = []
        if get_export() is not None:
            choices = [
                ("c", "CSV", lambda: self._write("csv", get_export())),
                ("j", "JSON", lambda: self._write("json", get_export())),
                ("t", "text", lambda: self._write("txt", get_export())),
            ]
        if save_all is not None:
            choices.append(("a", "text, the full stored log", save_all))
        if not choices:
            self.ctx.show_status("there are no rows to save")
            return
        self.ctx.post(OpenDialog(Choice("Save the rows shown", f"A file in {self._folder}, as", choices)))

    def head(self, about: str) -> str:
        """Returns an exported file's header: the description `about`, the time, the user and the connected agent."""
        when = formatting.zoned_date(self.ctx.wall_ms())
        return f"{about}; saved {when} by {key_comment()}, as {self.ctx.session.agent} sees it"

    def _write(self, kind: str, export: Export | None) -> None:
        if export is None:
            return
        writers = {"csv": self._write_csv, "json": self._write_json, "txt": self._write_text}
        path = self.save(f"quarterdeck-{export.name}", kind, lambda file: writers[kind](export, file))
        if path is not None:
            self.ctx.show_status(f"{len(export.rows)} rows saved to {path}")

    def _write_csv(self, export: Export, file: TextIO) -> None:
        writer = csv.writer(file)
        writer.writerow([f"# {self.head(export.about)}"])
        writer.writerow(export.titles)
        for row in export.rows:
            writer.writerow(map(_escape_formula, row))

    def _write_json(self, export: Export, file: TextIO) -> None:
        now = self.ctx.now()
        wall_ms = self.ctx.wall_ms()
        saved = {
            "at_ms": round(wall_ms),
            "by": key_comment(),
            "rows": export.about,
            "node": self.ctx.session.agent,
        }
        documents = []
        for row, read_at in zip(export.documents, export.read_at, strict=True):
            age_s = 0.0 if read_at is None else now - read_at
            documents.append({**row, "read_at_ms": round(wall_ms - age_s * 1000), "saved": saved})
        json.dump(documents, file, indent=1, ensure_ascii=False, default=str)

    def _write_text(self, export: Export, file: TextIO) -> None:
        file.write(f"{self.head(export.about)}\n\n")
        rows = [export.titles, *export.rows]
        widths = [max(map(width, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            line = "  ".join(pad(cell, cells) for cell, cells in zip(row, widths, strict=True))
            file.write(f"{line.rstrip()}\n")

    def save(self, stem: str, kind: str, write: Callable[[TextIO], object]) -> Path | None:
        """Writes a new file to the export folder, completely or not at all.

        Shows a message and returns None if exports are forbidden or the write fails.
        """
        refusal = export_refusal(self.ctx)
        if refusal:
            self.ctx.show_status(refusal)
            return None
        path = self._free_path(stem, kind)
        try:
            with path.open("x", encoding="utf-8", newline="") as file:
                write(file)
        except OSError as error:
            if not isinstance(error, FileExistsError):
                path.unlink(missing_ok=True)  # half a file looks like a whole one
            self.ctx.show_status(f"not saved:  {error.strerror} ({path})", "error")
            return None
        return path

    def _free_path(self, stem: str, kind: str) -> Path:
        """Returns the first unused path in the export folder: `STEM.KIND`, then `STEM-2.KIND`, and so on."""
        number = 1
        path = self._folder / f"{stem}.{kind}"
        while path.exists():
            number += 1
            path = self._folder / f"{stem}-{number}.{kind}"
        return path


def _escape_formula(cell: str) -> str:
    """Escapes a CSV cell that a spreadsheet would run as a formula. Cells are untrusted: they come from other machines."""
    return f"'{cell}" if cell[:1] in ("=", "+", "-", "@") and len(cell) > 1 else cell
