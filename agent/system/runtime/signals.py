"""Handles the signals that stop an agent, and the signals that it inherited as ignored, as under nohup.

Children would inherit an ignored signal too, so a daemon might never receive its stop signal. The agent installs a
no-op handler instead, because exec resets a handled signal to its default action.
"""

import asyncio
import signal
from collections.abc import Callable

EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
NEVER_IGNORED = frozenset({signal.SIGTERM, signal.SIGINT})
"""Signals that end the agent even if inherited as ignored: scripts ignore SIGINT in background jobs, but may send it."""
RESTORED_BY_POPEN = frozenset({signal.SIGPIPE, signal.SIGXFSZ})
"""Signals that Python itself ignores, and resets for children."""


def install_handlers(on_exit_signal: Callable[[signal.Signals], object]) -> frozenset[int]:
    """Installs `on_exit_signal` for the signals that stop the agent. Returns the signals that remain ignored."""
    loop = asyncio.get_running_loop()
    inherited = {number for number in signal.valid_signals() if signal.getsignal(number) is signal.SIG_IGN}
    ignored = frozenset(inherited - NEVER_IGNORED - RESTORED_BY_POPEN)
    for number in ignored:
        loop.add_signal_handler(number, lambda: None)
    for number in EXIT_SIGNALS:
        if number not in ignored:
            loop.add_signal_handler(number, on_exit_signal, number)
    return ignored


def restore_handlers(numbers: frozenset[int]) -> None:
    """Sets these signals back to ignored before an exec, so that the new process inherits that state."""
    for number in numbers:
        signal.signal(number, signal.SIG_IGN)
