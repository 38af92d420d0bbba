"""The layer above the views, which shows one dialog or prompt at a time.

Textual delivers keys through the message queue of the focused widget. Over a slow line, a burst of keys would overtake
the opening or closing of a dialog, and reach the view as operations. So an overlay gets its keys by direct call from
the moment it opens, even before it is mounted, and reports its result through a callback.
"""

from collections.abc import Callable

from textual import events
from textual.geometry import Region
from textual.widget import Widget

from tui.console.widgets.lines import Themed


class Overlay(Themed):
    """A dialog or prompt that receives all key presses while it is open. An instance can be opened only once."""

    DEFAULT_CSS = "Overlay { visibility: visible; layout: vertical; height: auto; }"

    closes_on_outside_click = False

    def __init__(self) -> None:
        super().__init__()
        self.close_callback: Callable[[], None] | None = None
        """Set by the host while this overlay is open."""

    @property
    def is_open(self) -> bool:
        return self.close_callback is not None

    def close(self) -> None:
        """Closes this overlay, unless another one has replaced it."""
        if self.close_callback is not None:
            self.close_callback()

    def press(self, key: str, character: str | None) -> None:
        """Handles a key press. Subclasses must do so synchronously, so that the next key sees the result."""
        raise NotImplementedError

    def press_blind_enter(self) -> None:
        """Handles an Enter that was pressed before this dialog or prompt was drawn, so the user can't have read it."""
        raise NotImplementedError

    def paste(self, text: str) -> None:
        """Inserts pasted text, if there is an input field. Raises LocalError if the field refuses the text."""

    def focus_target(self) -> Widget | None:
        """Returns the input field that has the caret."""
        return None

    def update_content(self) -> None:
        """Hook for subclasses to redraw their data. Called after each key press, on data changes and every second."""

    def sync(self) -> None:
        """If the overlay is open, refreshes its content and focuses its active input field."""
        if not self.is_open:
            return
        self.update_content()
        target = self.focus_target()
        # `is_mounted` stays True after shutdown has removed a widget.
        if target is not None and target.is_mounted and target.is_attached:
            self.screen.set_focus(target, scroll_visible=False)


class OverlayHost(Widget):
    """An invisible container over the whole screen that centres the open overlay."""

    DEFAULT_CSS = """
    OverlayHost {
        layer: overlay; width: 100%; height: 100%; align: center middle; visibility: hidden;
    }
    """

    def __init__(self, on_close: Callable[[], None]) -> None:
        super().__init__()
        self.current: Overlay | None = None
        self._on_close = on_close
        self._previous_focus: Widget | None = None

    def open(self, overlay: Overlay) -> None:
        """Opens an overlay in place of the current one."""
        if not self.is_attached:  # a response arrived while the console exits
            return
        self.close()
        self._previous_focus = self.screen.focused
        self.current = overlay
        overlay.close_callback = self.close
        overlay.sync()
        self.call_later(self._mount_current)

    def close(self) -> None:
        overlay = self.current
        if overlay is None:
            return
        self.current = None
        overlay.close_callback = None
        overlay.display = False
        focused = self.screen.focused
        if focused is None or overlay in focused.ancestors:
            self.screen.set_focus(self._previous_focus, scroll_visible=False)
        self.call_later(self._mount_current)
        self._on_close()

    async def _mount_current(self) -> None:
        """Mounts the current overlay and removes earlier ones. Runs from the message queue, so calls never overlap."""
        await self.remove_children([child for child in self.children if child is not self.current])
        if not self.is_attached:  # the console is exiting
            return
        if self.current is not None and self.current not in self.children:
            await self.mount(self.current)
            self.sync()

    def sync(self) -> None:
        if self.current is not None:
            self.current.sync()

    def covers(self, region: Region) -> bool:
        """Returns True if an overlay hides part of a screen region."""
        return any(child.region.overlaps(region) for child in self.children)

    def intercept_click(self, event: events.Event) -> bool:
        """Returns True for a click outside the open dialog or prompt. Such a click must not reach the view behind it."""
        overlay = self.current
        if overlay is None or not isinstance(event, (events.MouseDown, events.MouseUp)):
            return False
        if self.app.mouse_captured is not None:  # a drag may end anywhere
            return False
        if overlay.is_mounted and overlay.region.contains_point(event.screen_offset):
            return False
        if overlay.closes_on_outside_click and isinstance(event, events.MouseUp):
            overlay.close()
        return True
