"""Routes key presses and pasted text to the open dialog or to an action, strictly in order of arrival."""

import logging
from dataclasses import dataclass

from textual.app import App

from discovery.errors import LocalError
from tui.console.context import ConsoleContext
from tui.console.controllers.global_actions import GlobalActions
from tui.console.controllers.status import Status
from tui.console.keymap import key_sign
from tui.console.navigator import Navigator
from tui.console.overlays import Overlays

logger = logging.getLogger(__name__)


@dataclass
class KeyRouter:
    """Replaces Textual's key dispatch, whose message queues don't keep a burst of keys in order."""

    ctx: ConsoleContext
    app: App[int]
    navigator: Navigator
    overlays: Overlays
    actions: GlobalActions
    status: Status

    def press(self, key: str, character: str | None, *, is_blind: bool, is_tiny: bool) -> None:
        """Passes a key press to the open dialog or prompt, or else runs the action bound to the key.

        `is_blind` means that the key followed Esc too quickly for the user to have seen the resulting screen. `is_tiny`
        means that the terminal is too small to show the console, so only quitting works.
        """
        self.ctx.last_used.pressed()
        overlay = self.overlays.current
        name = character if character and character.isprintable() and character != " " else key
        action = self.ctx.keymap.find(name, self.navigator.current.scope())
        if key == "ctrl+c":
            if self.status.is_quit_armed():
                self.actions.do_quit()
            self.status.arm_quit()
        elif is_tiny:
            if action is not None and action.id == "quit":
                self.app.exit(return_code=0)
        elif overlay is None:
            if action is not None:
                self.actions.run(action)
            else:
                self.actions.refuse(key_sign(name, self.ctx.glyphs.name == "ascii"))
        elif key == "enter" and is_blind:
            logger.debug("Enter arrived before %s was shown", type(overlay).__name__)
            overlay.press_blind_enter()
        else:
            overlay.press(key, character)

    def paste(self, text: str) -> None:
        """Passes pasted text to the open dialog or prompt. Pasted text never runs actions."""
        if self.overlays.current is None:
            return
        try:
            self.overlays.current.paste(text)
        except LocalError as error:
            self.ctx.show_status(str(error), "error")
