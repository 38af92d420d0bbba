"""The console's dialog or prompt, which takes all keys while it is open."""

from __future__ import annotations

from tui.console.context import ConsoleContext
from tui.console.dialogs.overlay import OverlayHost
from tui.console.prompt import Prompt


class Overlays(OverlayHost):
    """Connects the overlay layer to the console's context."""

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(on_close=ctx.request_repaint)
        self.ctx = ctx

    def open_prompt(self, prompt: Prompt) -> None:
        from tui.console.dialogs.prompt_bar import PromptBar

        self.open(PromptBar(prompt))

    def may_open(self, action_id: str, what: str) -> bool:
        """Returns True if a late response may take over the screen. If the user is typing, shows a hint instead."""
        if self.current is None:
            return True
        self.ctx.show_status(f"{what}, but you were typing: press {self.ctx.key_of(action_id)} again")
        return False
