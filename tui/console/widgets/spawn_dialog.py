"""The panel that asks for the mesh and the kind of a new node of this home."""

from __future__ import annotations

from collections.abc import Callable

from agent.views.safe_text import pad, wrap
from agent.views.spans import Line
from discovery.errors import LocalError
from tui.console.widgets.panel import Dialog
from tui.model.lineedit import LineEdit

KINDS = ("compute", "broker", "gateway", "registry", "console")
"""Suggestions; any word of a-z, 0-9 and - is a kind."""
ABOUT = "Starts an agent on this host, with your configuration folder. It keeps running after you quit the console."


class SpawnDialog(Dialog):
    """Two fields, mesh and kind; Enter starts the node. Up and down offer known values, Tab changes the field."""

    title = "Start a node here"
    wish = 76

    def __init__(self, meshes: list[str], mesh: str, begin: Callable[[str, str], None]) -> None:
        self._meshes = meshes
        self._begin = begin
        self.fields = {"mesh": LineEdit(mesh, len(mesh)), "kind": LineEdit(KINDS[0], len(KINDS[0]))}
        self.on = "kind" if len(meshes) == 1 else "mesh"
        self.error = ""

    def body(self, cells: int) -> list[Line]:
        lines: list[Line] = [[(part, "text")] for part in wrap(ABOUT, cells)]
        lines.append([])
        for name, known in (("mesh", self._meshes), ("kind", list(KINDS))):
            field = self.fields[name]
            shown = field.spans(24) if name == self.on else [(field.text, "text")]
            lines.append([(pad(name.capitalize(), 6), "name" if name == self.on else "soft"), *shown])
            lines += [[(f"      {part}", "soft")] for part in wrap(", ".join(known), cells - 6)[:3]]
        return lines

    def foot(self, cells: int) -> list[Line]:
        lines: list[Line] = [[]]
        if self.error:
            lines += [[(part, "error")] for part in wrap(self.error, cells)]
        keys = (
            ("Enter", " start  "),
            ("Tab", " next field  "),
            ("↑↓", " choose  "),
            ("Esc", " cancel"),
        )
        line: Line = []
        for key, label in keys:
            line += [(key, "key"), (label, "text")]
        return [*lines, line]

    def key(self, key: str, character: str | None) -> bool:
        if key == "escape":
            return False
        self.error = ""
        if key in ("tab", "shift+tab"):
            self.on = "mesh" if self.on == "kind" else "kind"
        elif key in ("up", "down"):
            self._choose(1 if key == "down" else -1)
        elif key == "enter":
            return not self._enter()
        else:
            self.fields[self.on].key(key, character)
        return True

    cursor_line = 0
    """Keeps the arrow keys for choosing instead of scrolling."""

    def _choose(self, by: int) -> None:
        known = self._meshes if self.on == "mesh" else list(KINDS)
        field = self.fields[self.on]
        at = known.index(field.text) + by if field.text in known else 0
        field.set(known[at % len(known)])

    def _enter(self) -> bool:
        """Returns True if the start has begun."""
        mesh, kind = (self.fields[name].text.strip() for name in ("mesh", "kind"))
        if mesh not in self._meshes:
            self.on = "mesh"
            self.error = f"no keys for {mesh or 'a mesh without a name'} in your configuration folder"
            return False
        from discovery.identity import check_kind  # not needed before the first paint

        try:
            check_kind(kind)
        except LocalError as why:
            self.on, self.error = "kind", str(why)
            return False
        self._begin(mesh, kind)
        return True

    def paste(self, text: str) -> None:
        self.fields[self.on].insert(text)
