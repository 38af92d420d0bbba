"""Compiled code without the constants that a running agent never reads: docstrings, and annotations of functions.

`python -OO` drops docstrings too, but also `assert`, and needs every module compiled a second time. Here only constants are
replaced, and only those that no instruction uses for anything else; the instructions stay as they are.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from types import CodeType

_STORE_NAME = dis.opmap["STORE_NAME"]
_LOADS_OF_FIRST = tuple(bytes((operation, 0)) for operation in dis.hasconst)


def lean(code: CodeType, *, annotations: bool) -> CodeType:
    """Returns the code of a module without docstrings. With `annotations` False, its functions lose theirs too; those of
    classes always stay, because structs are made from them."""
    constants = [
        lean(each, annotations=annotations) if isinstance(each, CodeType) else each for each in code.co_consts
    ]
    if code.co_flags & inspect.CO_OPTIMIZED:
        if _has_docstring(code):
            constants[0] = None
    else:
        for index, uses in _uses(code).items():
            if uses == {"docstring"}:
                constants[index] = None
            elif uses == {"annotations"} and not annotations:
                constants[index] = ()
    return code.replace(co_consts=tuple(constants))


def _has_docstring(function: CodeType) -> bool:
    """Returns True if the first constant of a function is a text that it never loads."""
    if not function.co_consts or not isinstance(function.co_consts[0], str):
        return False
    instructions = function.co_code
    return not any(load in instructions for load in _LOADS_OF_FIRST)


def _uses(body: CodeType) -> dict[int, set[str]]:
    """Returns the uses of each constant in the body of a module or class, by the instruction that follows its load."""
    uses: dict[int, set[str]] = {}
    instructions = list(_instructions(body))
    for (operation, index), (following, argument) in zip(
        instructions, [*instructions[1:], (0, 0)], strict=True
    ):
        if operation not in dis.hasconst:
            continue
        constant, use = body.co_consts[index], "other"
        if following == _STORE_NAME and body.co_names[argument] == "__doc__" and isinstance(constant, str):
            use = "docstring"
        elif following in dis.hasconst and isinstance(body.co_consts[argument], CodeType):
            # Names and annotations take turns. No parameter can have the name `return`.
            use = "annotations" if isinstance(constant, tuple) and constant[-2:-1] == ("return",) else use
        uses.setdefault(index, set()).add(use)
    return uses


def _instructions(code: CodeType) -> Iterator[tuple[int, int]]:
    """Yields operation and argument of each instruction. `dis.get_instructions` takes twenty times as long."""
    raw, high = code.co_code, 0
    for operation, low in zip(raw[::2], raw[1::2], strict=True):
        if operation == dis.EXTENDED_ARG:
            high = (high | low) << 8
        else:
            yield operation, high | low
            high = 0
