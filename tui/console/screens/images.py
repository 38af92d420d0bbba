"""The Images view: running containers, and whether their images have an update."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from agent.core.lists.images import IMAGES
from agent.core.lists.listing import Query
from agent.views.images import VIEW, ImageRow
from agent.views.spans import Line
from discovery.errors import QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.fleet_poll import Poll
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.list_view import ListView
from tui.model.host_page.host_sections import image_summary

if TYPE_CHECKING:
    from tui.client.client import Client


class ImagesView(ListView[ImageRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)
        self._check_poll = Poll(ctx.now)
        self._is_checking = False

    def on_unmount(self) -> None:
        self._check_poll.stop()

    def panel_note(self) -> Line:
        return [("asking registries…", "info")] if self._is_checking else super().panel_note()

    def do_images_refresh(self) -> None:
        client = self.ctx.session.client
        node_ids = {self.table.items[row_id].node_id for row_id in self.table.order}
        if self.ctx.read_only:
            self.ctx.show_status("read-only mode: no registry is contacted", "error")
        elif client is None:
            self.ctx.show_status("no agent connected: images can't be checked now", "error")
        elif node_ids:
            query = Query(mesh=self._mesh(), nodes=tuple(sorted(node_ids)), refresh=True)
            self._check_poll.run(0.0, partial(self._check_images, client, query))

    async def _check_images(self, client: Client, query: Query) -> None:
        self._is_checking = True
        self.update_labels()
        try:
            listing = await client.fetch(IMAGES, query)
        except QuarterdeckError as error:
            self.ctx.show_status(clean(f"refresh: {error}"), "error")
            return
        finally:
            self._is_checking = False
        if listing.missing.names:
            self.ctx.show_status(clean("; ".join(listing.lines())), "error")
        else:
            self.ctx.show_status(image_summary({IMAGES.name: listing.rows}) or "no container follows a tag")
        self.poll.beat(at_once=True)


def make(ctx: ConsoleContext) -> ConsoleView:
    return ImagesView(ctx)
