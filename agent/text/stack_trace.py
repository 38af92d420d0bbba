"""Formats exceptions for the log, with masked messages and without source lines or variables."""

import traceback

from agent.text.masking import mask_message
from discovery.text import clean

FRAMES_MAX = 40
CHAIN_MAX = 5
"""Number of chained exceptions that one stack trace shows."""


def stack_trace(error: BaseException) -> list[str]:
    """Returns the lines of a stack trace: first the exception itself, then the exceptions that caused it."""
    lines = []
    heading = "Traceback (most recent call last):"
    for _ in range(CHAIN_MAX):
        lines += [heading, *frame_lines(error), f"{type(error).__name__}: {mask_message(str(error))}"]
        lines += [mask_message(note) for note in getattr(error, "__notes__", ())]
        cause = _cause_of(error)
        if cause is None:
            break
        error = cause
        heading = "Caused by:"
    return [clean(line) for line in lines]


def frame_lines(error: BaseException) -> list[str]:
    """Returns the file, line and function of the innermost frames, but no source text, which an upgrade may have changed."""
    frames = list(traceback.walk_tb(error.__traceback__))[-FRAMES_MAX:]
    return [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in frames
    ]


def location_of(error: BaseException) -> str | None:
    """Returns `module:line` of the innermost frame in the agent's own code, or None without such a frame."""
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(("agent.", "discovery.")):
            return f"{module}:{line}"
    return None


def _cause_of(error: BaseException) -> BaseException | None:
    if isinstance(error, BaseExceptionGroup):
        first: BaseException = error.exceptions[0]
        return first
    if error.__suppress_context__:
        return error.__cause__
    return error.__context__
