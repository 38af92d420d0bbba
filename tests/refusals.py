"""Turns a refusal into its code, so that one table can hold accepted and refused cases."""

import asyncio
import inspect

from discovery.errors import Refused


def refusal_code(function, *args):
    """Calls a function or runs a coroutine function. Returns the code of its refusal, or None if it succeeds."""
    try:
        result = function(*args)
        if inspect.iscoroutine(result):
            asyncio.run(result)
    except Refused as error:
        return error.code
    return None
