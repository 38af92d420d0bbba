"""The options --since and --until: a span of time, as people type it."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeVar

import click

from tui.exit_codes import USAGE, Fail
from tui.model.time_input import TIME_FORMS, parse_time_ms

F = TypeVar("F", bound=Callable[..., Any])


def time_option(
    name: str, about: str, default: str | None = None, *, reads_variable: bool = True
) -> Callable[[F], F]:
    """Returns an option whose value is in Unix milliseconds by this host's clock; None if it is not given.

    An option that is added to a released command must not read its variable: a script may have set QD_SINCE for
    another command."""
    return click.option(
        f"--{name}",
        callback=_parsed,
        envvar=f"QD_{name.upper()}" if reads_variable else None,
        metavar="TIME",
        help=f'{about}: a time such as 12:03 or "2026-01-31 08:30", or how long ago, such as 40m.'
        + (f" Default: {default}." if default else ""),
    )


def _parsed(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    at_ms = parse_time_ms(value, time.time() * 1000)
    if at_ms is None:
        raise Fail(USAGE, f"--{param.name} {value}: not a time; use {TIME_FORMS}")
    return round(at_ms)
