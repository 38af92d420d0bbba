"""The --since and --until options, which accept an absolute time or an age such as `40m`."""

import time
from collections.abc import Callable
from typing import Any

import click

from tui.exit_codes import USAGE, Fail
from tui.model.user_input.time_input import TIME_FORMS, parse_time_ms

TIME_HELP = 'TIME is a time such as 12:03 or "2026-01-31 08:30", or an age such as 40m.'


def time_option[F: Callable[..., Any]](name: str, about: str, default: str | None = None) -> Callable[[F], F]:
    """Returns a click option that parses a time to Unix milliseconds by the local clock. Its value is None if omitted.

    `default` is only text for the help, and is not applied.
    """
    return click.option(
        f"--{name}",
        callback=_parse_time,
        metavar="TIME",
        help=f"{about}. {TIME_HELP}" + (f" Default: {default}." if default else ""),
    )


def _parse_time(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    at_ms = parse_time_ms(value, time.time() * 1000)
    if at_ms is None:
        raise Fail(USAGE, f"--{param.name} {value}: not a time; use {TIME_FORMS}")
    return round(at_ms)
