"""The disk usage of a folder. Enter opens the selected subfolder, and Esc goes back."""

from dataclasses import replace
from typing import NamedTuple

from agent.protocol.lists.disks import DU, ListedEntry
from agent.protocol.lists.listing import Listing, Query
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.lists.du import VIEW, EntryRow
from tui.console.context import ConsoleContext
from tui.console.messages import OpenView
from tui.console.screens.list_view import ListView
from tui.model.charts.meters import labelled_meter
lazy from tui.client.client import Client

MAX_ENTRIES = 100
CACHE_TTL_S = 300.0
"""Time for which going back to a folder needs no new scan."""
METER_WIDTH = 24


class Folder(NamedTuple):
    mesh: str | None
    node: str
    path: str


class Scan(NamedTuple):
    listing: Listing[ListedEntry]
    received_at: float


class DuView(ListView[EntryRow]):
    """Lists the entries of a folder on a host with their disk usage.

    Each folder is scanned once and cached, because a scan is too expensive for polling.
    """

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)
        self._cache: dict[Folder, Scan] = {}
        self._has_navigated = False

    def _folder(self) -> Folder:
        locator = self.locator
        return Folder(locator.mesh, locator.value_of("node") or "", locator.value_of("folder") or "")

    async def ask(self, client: Client) -> Listing[ListedEntry]:
        folder = self._folder()
        if not folder.node or not folder.path:
            return Listing()
        named = (row for row in self.ctx.fleet.rows.values() if row.name == folder.node)
        node = next((row for row in named if row.present and folder.mesh in (None, row.mesh)), None)
        if node is None:
            return Listing.join({"silent": [folder.node]})
        listing = await client.fetch(DU, Query(nodes=(node.id,), path=folder.path, limit=MAX_ENTRIES))
        self._cache[folder] = Scan(listing, self.ctx.now())
        return listing

    def set_locator(self, locator: Locator) -> None:
        previous = self._folder()
        super().set_locator(locator)
        oldest = self.ctx.now() - CACHE_TTL_S
        self._cache = {folder: scan for folder, scan in self._cache.items() if scan.received_at >= oldest}
        if self._folder() == previous:
            return
        self.poll.reset()
        self.model.clear()
        cached = self._cache.get(self._folder())
        if cached is not None:
            self.model.fold(cached.listing, cached.received_at)
        self._has_navigated = True
        self._fresh()

    def folded(self, change: FleetChange) -> None:
        if change.full:
            # Both navigation and F5 cause a full change. Only F5 bypasses the cache.
            uses_cache = self._has_navigated and self._folder() in self._cache
            self._has_navigated = False
            if not uses_cache:
                self.poll.beat(at_once=True)
        self.tick()

    def tick(self) -> None:
        self.grid.repaint()
        self.update_details()

    def do_open(self) -> None:
        locator = self.link_target()
        if locator is None:
            self.ctx.show_status("only a folder can be opened")
        else:
            self.ctx.post(OpenView(self.view, replace(locator, mesh=self._mesh())))

    def folder(self) -> str:
        entry = self.table.current
        return entry.fields.path if entry and entry.is_folder else self._folder().path

    def escape_goes_back(self) -> bool:
        return True

    def panel_title(self) -> str:
        return "Disk usage"

    def detail_lines(self, item: EntryRow, width: int) -> list[Line]:
        lines = super().detail_lines(item, width)
        total_bytes = sum(entry.fields.size_bytes or 0 for entry in self.model.rows.values())
        if total_bytes and item.fields.size_bytes is not None:
            meter = labelled_meter(item.fields.size_bytes / total_bytes, METER_WIDTH, "disk", self.ctx.glyphs)
            lines.append([*meter, (" of the listed entries", "soft")])
        return lines

    def loading_text(self) -> str:
        folder = self._folder()
        if folder.node and folder.path:
            return f"Scanning {folder.path} on {folder.node}…"
        return super().loading_text()
