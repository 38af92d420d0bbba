"""The Images view: running containers, and whether their images have an update."""

from typing import Any

from agent.protocol.lists.listing import Listing
from agent.views.lists.images import VIEW, ImageRow
from tui.console.context import ConsoleContext
from tui.console.screens.refreshable_list import RefreshableList
from tui.model.host_page.host_sections import image_summary


class ImagesView(RefreshableList[ImageRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)

    def do_images_refresh(self) -> None:
        self.refresh_hosts()

    def refreshed_text(self, listing: Listing[Any]) -> str:
        return image_summary(listing.rows) or "no container follows a tag"
