"""The console's dialog or prompt, which takes all keys while it is open."""

from tui.console.context import ConsoleContext
from tui.console.dialogs.overlay import OverlayHost
from tui.console.prompt import Prompt
lazy from tui.console.dialogs.prompt_bar import PromptBar


class Overlays(OverlayHost):
    """Opens and tracks the console's current dialog or prompt, and repaints the console when it closes."""

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(on_close=ctx.request_repaint)
        self.ctx = ctx

    def open_prompt(self, prompt: Prompt) -> None:
        self.open(PromptBar(prompt))

    def may_open(self, what: str) -> bool:
        """Returns True if no dialog or prompt is open, so that data loaded in the background may open a dialog.

        Otherwise shows `what`, such as "spec loaded", as a status message.
        """
        if self.current is None:
            return True
        self.ctx.show_status(f"{what}, but you were typing: try again")
        return False
