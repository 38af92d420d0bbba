"""Exits the console after a signal or a crash."""

import asyncio
import logging
import os
import signal
import threading
import traceback
from pathlib import Path

from textual.app import App

from discovery.text import clean

logger = logging.getLogger(__name__)

EXIT_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
EXIT_TIMEOUT_S = 5.0


def handle_exit_signals(app: App[int]) -> None:
    """Makes SIGTERM and SIGHUP restore the terminal. Textual would leave it in raw mode."""
    loop = asyncio.get_running_loop()
    for number in EXIT_SIGNALS:
        try:
            loop.add_signal_handler(number, exit_on_signal, app, number)
            # A terminal that stops reading blocks the event loop, so the watchdog needs a plain handler. The loop still
            # receives the signal through its wakeup descriptor.
            signal.signal(number, lambda received, _frame: _start_watchdog(received))
        except (RuntimeError, ValueError) as error:
            logger.debug("no handler for %s: %s", number.name, error)


def exit_on_signal(app: App[int], number: int) -> None:
    """Starts an orderly exit, and ends the process if that takes too long."""
    logger.debug("exiting on signal %d", number)
    _start_watchdog(number)
    app.exit(return_code=128 + number)


def _start_watchdog(number: int) -> None:
    watchdog = threading.Timer(EXIT_TIMEOUT_S, os._exit, (128 + number,))
    watchdog.daemon = True
    watchdog.start()


def crash_message(error: Exception) -> str:
    """Returns the one line that is printed instead of a traceback."""
    frames = traceback.extract_tb(error.__traceback__)
    location = ""
    if frames:
        location = f" in {Path(frames[-1].filename).name}:{frames[-1].lineno}"
    text = clean(str(error))[:200]
    return f"qd: console: {type(error).__name__}{location}: {text}; this is a bug, please report it"
