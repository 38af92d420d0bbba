"""Interactive prompts. They are written to stderr, and Ctrl+C cancels them immediately."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import click


@contextmanager
def interruptible() -> Iterator[None]:
    """Lets Ctrl+C end a blocking read. asyncio's handler only cancels a task, which would take effect after Enter."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread handles signals
        return
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    except (KeyboardInterrupt, click.Abort):
        click.echo(err=True)  # ends the line of the question
        raise click.Abort from None
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def ask_yes(question: str, *, default: bool = False) -> bool:
    with interruptible():
        return click.confirm(question, default=default, err=True)


def ask_text(
    question: str, *, default: str | None = None, choices: Sequence[str] = (), hide_input: bool = False
) -> str:
    with interruptible():
        answer = click.prompt(
            question,
            default=default,
            show_default=bool(default),
            type=click.Choice(choices) if choices else None,
            hide_input=hide_input,
            err=True,
        )
    return str(answer)
