"""Compiled code without what a running agent never reads: docstrings, annotations of functions, and the columns of the
source, which a traceback would underline.

`python -OO` drops docstrings too, but also `assert`, and needs every module compiled a second time. Here the instructions
stay as they are, and a constant is replaced only if none of them uses it for anything else.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType

_STORE_NAME = dis.opmap["STORE_NAME"]
_NO_COLUMNS, _NO_LOCATION = 0x80 | 13 << 3, 0x80 | 15 << 3
_UNITS_MAX = 8
"""First bytes of two kinds of entries in a table of locations, and the words of code that one entry covers."""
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
    table = _line_table(code) if _is_format_known() else code.co_linetable
    return code.replace(co_consts=tuple(constants), co_linetable=table)


@functools.cache
def _is_format_known() -> bool:
    """Returns True if this Python reads our table of locations correctly, as 3.11 to 3.13 do."""
    sample = _uses.__code__
    return _lines(sample.replace(co_linetable=_line_table(sample))) == _lines(sample)


def _lines(code: CodeType) -> list[tuple[int, int | None]]:
    """Returns the offset at which each run of instructions of one line ends, and that line."""
    runs: list[tuple[int, int | None]] = []
    last_end, last_line = 0, None
    for _, end, line in code.co_lines():
        if line != last_line and last_end:
            runs.append((last_end, last_line))
        last_end, last_line = end, line
    return [*runs, (last_end, last_line)]


def _line_table(code: CodeType) -> bytes:
    """Returns a table of locations that has lines only, in the format of CPython's InternalDocs/code_objects.md."""
    table, begin, before = bytearray(), 0, code.co_firstlineno
    for end, line in _lines(code):
        for at in range(begin // 2, end // 2, _UNITS_MAX):
            table.append((_NO_LOCATION if line is None else _NO_COLUMNS) | min(end // 2 - at, _UNITS_MAX) - 1)
            if line is not None:
                step, before = abs(line - before) << 1 | (line < before), line
                while step >= 64:
                    table.append(64 | step & 63)
                    step >>= 6
                table.append(step)
        begin = end
    return bytes(table)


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
