"""Interactive prompts. They appear on the terminal even if the output is piped, and Ctrl+C cancels them immediately."""

import fcntl
import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import (
    AbstractContextManager,
    ExitStack,
    contextmanager,
    nullcontext,
    redirect_stderr,
    redirect_stdout,
)
from dataclasses import dataclass

import click

terminal_access: Callable[[], AbstractContextManager[None]] = nullcontext
"""Waits until the user's job is in the foreground. Only a fork of the background process needs that."""


@dataclass(frozen=True)
class Confirmation:
    """The question that a command asks before it sends an operation."""

    command: str
    question: str
    lines: Sequence[str] = ()
    """The effects of the operation, which are printed before the question."""
    count: int | None = None
    """For a risky operation: the number of targets, which the user must type instead of answering the question."""


@contextmanager
def dialogue() -> Iterator[None]:
    """Sends all output to the terminal that the user types on, for a question and the lines that explain it."""
    with ExitStack() as stack:
        if os.isatty(0) and not os.isatty(2):
            # `su -c` has no /dev/tty, and `</dev/tty` opens the input only for reading.
            is_writable = fcntl.fcntl(0, fcntl.F_GETFL) & os.O_RDWR
            descriptor = os.dup(0) if is_writable else os.open("/dev/tty", os.O_WRONLY)
            terminal = stack.enter_context(os.fdopen(descriptor, "w", errors="replace"))
            stack.enter_context(redirect_stdout(terminal))
            stack.enter_context(redirect_stderr(terminal))
        stack.enter_context(_interruptible())
        stack.enter_context(terminal_access())
        yield


@contextmanager
def _interruptible() -> Iterator[None]:
    """Lets Ctrl+C end a blocking read. asyncio's handler only cancels a task, which would take effect after Enter."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread handles signals
        return
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    except KeyboardInterrupt, click.Abort:
        click.echo(err=True)  # ends the line of the question
        raise click.Abort from None
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def ask_yes(question: str, *, default: bool = False) -> bool:
    with dialogue():
        return click.confirm(question, default=default, err=True)


def ask_text(
    question: str, *, default: str | None = None, choices: Sequence[str] = (), hide_input: bool = False
) -> str:
    with dialogue():
        answer = click.prompt(
            question,
            default=default,
            show_default=bool(default),
            type=click.Choice(choices) if choices else None,
            hide_input=hide_input,
            err=True,
        )
    return str(answer)
