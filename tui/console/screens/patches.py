"""The Patches view: pending upgrades by host, and the packages of the selected host."""

from dataclasses import replace

from textual.widget import Widget

from agent.protocol.lists.listing import Listing
from agent.protocol.lists.patches import ListedPatches
from agent.text import formatting
from agent.text.safe_text import elide, pad, shorten
from agent.views.drawing.cells import reboot_line
from agent.views.drawing.glyphs import UNSEEN
from agent.views.drawing.spans import Line
from agent.views.lists.patches import VIEW, PatchRow
from agent.views.tables.table import CellContext
from discovery.wording import counted
from tui.console.context import ConsoleContext
from tui.console.screens.refreshable_list import RefreshableList
from tui.console.screens.tables import WIDE
from tui.console.widgets.detail_panel import DetailPanel

FRAME_ROWS = 8
"""Rows for header, footer, status lines, and the table's borders and column titles."""


def _lead(row: PatchRow, context: CellContext) -> Line:
    host = row.fields
    state = "alive"
    if host.security or host.reboot_needed or host.restart_needed:
        state = "degraded"
    elif host.pending is None:
        state = UNSEEN
    elif host.pending:
        state = "joining"
    return [(context.glyphs.state(state), state)]


class PatchesView(RefreshableList[PatchRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        def note(row: PatchRow, context: CellContext, cells: int) -> Line:
            return [(shorten(ctx.with_keys(row.note), cells, context.glyphs.ellipsis), "text")]

        columns = tuple(replace(each, cell=note) if each.key == "note" else each for each in VIEW.columns)
        super().__init__(ctx, replace(VIEW, lead=_lead, columns=columns))
        self._packages = DetailPanel(self._package_lines, "Packages")

    def do_patches_refresh(self) -> None:
        self.refresh_hosts()

    def refreshed_text(self, listing: Listing[ListedPatches]) -> str:
        hosts = listing.rows
        pending = counted(sum(host.pending or 0 for host in hosts), "upgrade")
        if any(host.busy for host in hosts):
            return "still refreshing; the table will show the result"
        return f"{pending} pending on {counted(len(hosts), 'host')}"

    def lower_panels(self) -> list[Widget]:
        return [self.whole, self._packages]

    def lower_height(self) -> int:
        """Returns the height of the package list, which grows to half the screen if the table of hosts is short."""
        height = self.app.size.height
        spare = height - FRAME_ROWS - len(self.table.items)
        return max(super().lower_height(), min(spare, height // 2))

    def update_details(self) -> None:
        super().update_details()
        self.lower_row.styles.height = self.lower_height()
        host = self.table.current
        self._packages.set_title(
            "Packages", str(len(host.fields.packages)) if host and host.fields.packages else ""
        )
        if host is not None and not host.fields.packages:
            self._packages.show_empty(host.headline)
        else:
            self._packages.remake()

    def detail_fields(self, item: PatchRow) -> list[tuple[str, str | Line]]:
        if self.app.size.width < WIDE:
            return []  # the package list is hidden, and the paragraph names the packages
        return [
            ("Upgrades", item.headline),
            ("Reboot", reboot_line(item.fields.reboot_needed)),
            ("Manager", item.fields.manager or ""),
            ("Index age", formatting.age(item.fields.lists_age_ms)),
            *(("Note", self.ctx.with_keys(remark)) for remark in item.remarks),
        ]

    def _package_lines(self, width: int) -> list[Line]:
        host = self.table.current
        if host is None or not host.fields.packages:
            return []
        name_cells = min(width // 2, max(map(len, host.names)))
        lines: list[Line] = []
        for package in sorted(host.fields.packages, key=lambda package: (not package.security, package.name)):
            name = pad(elide(package.name, name_cells), name_cells)
            kind = "security" if package.security else ""
            before = f"{package.before or 'new'} → "
            lines.append([(name, "name"), (f"  {kind:8}  ", "warn"), (before, "soft"), (package.to, "text")])
        return lines
