"""Runs an asynchronous test on the virtual clock, from a fixed date."""

import asyncio
import functools

from tests.virtual_clock import virtual_clock

MIDNIGHT_S = 1_750_032_000
"""The wall clock at the start of a test: Monday, 2025-06-16 00:00 UTC."""


def virtual_time(test):
    """Decorates an asynchronous test. An error in a background task fails the test."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        errors = []
        with virtual_clock(MIDNIGHT_S), asyncio.Runner() as runner:
            runner.get_loop().set_exception_handler(lambda loop, context: errors.append(context))
            try:
                runner.run(test(*args, **kwargs))
            finally:
                assert errors == []

    return run
