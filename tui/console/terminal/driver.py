"""Keyboard input: Textual's terminal driver, modified to split the input into keys with `KeyStream`.

Textual's own driver separates keys by the pauses between bytes. It drops an Esc that is immediately followed by another
key, and reads an arrow key whose bytes arrive in two parts as letters. In this console, such stray letters would
trigger operations.
"""

import io
import locale
import logging
import os
import selectors
import signal
import sys
import time
from typing import TextIO, cast

from textual import events
from textual._xterm_parser import XTermParser
from textual.drivers.linux_driver import LinuxDriver
from textual.message import Message
lazy import psutil

from discovery.error_log import log_and_ignore
from tui.model.user_input.keystream import ESC, KeyStream, Piece

logger = logging.getLogger(__name__)

BURST_S = 0.05
"""Keys that follow each other faster were typed without looking at the effect of the first one."""
POLL_S = 0.1


class BlindKey(events.Key):
    """A key pressed so soon after Esc that the user can't have seen which dialog or view will receive it."""


class Keyboard:
    """Converts terminal input bytes to Textual's key, mouse and paste events.

    `KeyStream` finds where each escape sequence ends, and Textual's parser interprets the complete sequence.
    """

    def __init__(self, encoding: str = "utf-8") -> None:
        self._stream = KeyStream(encoding)
        self._parser = XTermParser()
        self._escaped = False
        self._last_input_at = float("-inf")

    @property
    def due(self) -> float | None:
        """The time at which to call `tick` because incomplete input times out; None if no input is pending."""
        return self._stream.due_s

    def feed(self, data: bytes, now: float) -> list[Message]:
        """Parses terminal input, and returns the events that are now complete. Buffers a partial escape sequence."""
        if now - self._last_input_at > BURST_S:
            self._escaped = False
        self._last_input_at = now
        return self._messages(self._stream.feed(data, now))

    def tick(self, now: float) -> list[Message]:
        """Returns the events for buffered input that has timed out, such as an Esc that no further bytes followed."""
        return self._messages(self._stream.tick(now))

    def _messages(self, pieces: list[Piece]) -> list[Message]:
        return [self._mark_blind(message) for piece in pieces for message in self._parse(piece)]

    def _parse(self, piece: Piece) -> list[Message]:
        if piece.kind == "pasted":
            return [events.Paste(piece.text.replace("\x00", ""))]
        if piece.text == ESC.decode():
            return [events.Key("escape", piece.text)]
        found = list(self._parser.feed(piece.text))
        if piece.kind == "sequence" and not found:
            self._reset_parser()
        return found

    def _reset_parser(self) -> None:
        """Replaces Textual's input parser, which is stuck waiting for the rest of an unknown escape sequence.

        The new parser inherits the mouse position and terminal size.
        """
        old = self._parser
        self._parser = XTermParser()
        for name in ("last_x", "last_y", "mouse_pixels", "terminal_size", "terminal_pixel_size"):
            setattr(self._parser, name, getattr(old, name))

    def _mark_blind(self, message: Message) -> Message:
        if not isinstance(message, events.Key):
            return message
        if message.key == "escape":
            self._escaped = True
        elif self._escaped:
            return BlindKey(message.key, message.character)
        return message


def shows_unicode() -> bool:
    """Returns True if the terminal's encoding has the characters that the console draws."""
    try:
        "●│▂".encode(getattr(sys.__stderr__, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return False
    # Python uses UTF-8 whatever the locale, and overwrites LC_CTYPE if that is C. The terminal follows the user's locale.
    ctype = None
    if "LC_CTYPE" in os.environ:
        # A process that has changed its user may not read this.
        with log_and_ignore(logger, "reading the original environment", psutil.Error, OSError):
            ctype = psutil.Process().environ().get("LC_CTYPE")
    if ctype == os.environ.get("LC_CTYPE") and locale.getencoding() == "UTF-8":
        return True
    name = os.environ.get("LC_ALL") or ctype or os.environ.get("LANG")
    if name:
        return "utf8" in name.lower().replace("-", "")
    # Without a locale, GNU screen is the only common terminal that isn't UTF-8.
    return "STY" not in os.environ


class TerminalOutput:
    """Discards output once the terminal has closed.

    A write error would end Textual's writer thread. Its bounded queue would then fill up and block the event loop forever.
    """

    def __init__(self, file: TextIO) -> None:
        self._file = file

    def fileno(self) -> int:
        return self._file.fileno()

    def write(self, text: str) -> None:
        try:
            self._file.write(text)
        except OSError as error:
            logger.debug("terminal output discarded: %s", error)

    def flush(self) -> None:
        try:
            self._file.flush()
        except OSError as error:
            logger.debug("terminal output discarded: %s", error)


class TerminalDriver(LinuxDriver):
    """Reads the terminal through a `Keyboard`, and writes `?` for characters that its encoding lacks."""

    began = False
    """True once the screen was drawn in this process."""
    _is_suspended = False
    """True while another program has the terminal. Output is dropped meanwhile."""

    def start_application_mode(self) -> None:
        TerminalDriver.began = True
        if isinstance(self._file, io.TextIOWrapper):
            self._file.reconfigure(errors="replace")
            self._file = cast(io.TextIOWrapper, TerminalOutput(self._file))
        super().start_application_mode()  # type: ignore[no-untyped-call]

    def suspend_application_mode(self) -> None:
        super().suspend_application_mode()
        self._is_suspended = True

    def resume_application_mode(self) -> None:
        self._is_suspended = False
        super().resume_application_mode()

    def write(self, data: str) -> None:
        if not self._is_suspended:
            super().write(data)

    def run_input_thread(self) -> None:
        """Reads terminal input and posts it as events until exit. Sends SIGHUP to this process if the terminal closes."""
        keyboard = Keyboard(getattr(sys.__stdin__, "encoding", None) or "utf-8")
        with selectors.SelectSelector() as selector:
            selector.register(self.fileno, selectors.EVENT_READ)
            while not self.exit_event.is_set():
                due = keyboard.due
                wait = POLL_S if due is None else max(0.0, min(POLL_S, due - time.monotonic()))
                if not selector.select(wait):
                    messages = keyboard.tick(time.monotonic())
                elif data := self._read():
                    messages = keyboard.feed(data, time.monotonic())
                else:
                    os.kill(os.getpid(), signal.SIGHUP)
                    return
                for message in messages:
                    self.process_message(message)

    def _read(self) -> bytes:
        try:
            return os.read(self.fileno, 4096)
        except OSError as error:
            logger.debug("reading the terminal failed: %s", type(error).__name__)
            return b""
