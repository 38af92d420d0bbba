"""One-shot timers that always fire.

Textual's `set_timer` drops its callback if the process stalls for longer than the delay while the timer starts.
"""

import asyncio
from collections.abc import Callable

from textual.message_pump import MessagePump


def start_timer(owner: MessagePump, delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
    """Runs `callback` in the owner's message loop after the delay, unless the owner has closed by then."""

    def fire() -> None:
        if owner.is_running:
            owner.call_next(callback)

    return asyncio.get_running_loop().call_later(delay_s, fire)
