"""Lean code does what the whole code does."""

from __future__ import annotations

import sys
import traceback
from typing import Any

from agent.process.lean_code import lean

SOURCE = '''
"""Module."""
from __future__ import annotations
PAIRS = ("return", "int")
class Row:
    """Class."""
    size: int = 1
    def method(self, word: str = "x") -> bytes:
        """Method."""
        assert word
        return word
class Same:
    """same"""
    name = "same"
def same() -> int:
    """same"""
    return "same"
def words() -> list:
    return ["first" for _ in "a"] + list("second" for _ in "a") + [(lambda: "third")()]
'''

DROPS_ANNOTATIONS = sys.version_info < (3, 14)
"""Later versions compile annotations into functions of their own, which stay."""


def load(source: str, *, annotations: bool) -> dict[str, Any]:
    names: dict[str, Any] = {}
    exec(lean(compile(source, "module", "exec"), annotations=annotations), names)
    return names


def test_docstrings_and_annotations_of_functions_are_dropped() -> None:
    names = load(SOURCE, annotations=False)
    row = names["Row"]
    assert (names["__doc__"], row.__doc__, row.method.__doc__) == (None, None, None)
    assert (row.method.__annotations__ == {}) is DROPS_ANNOTATIONS and row.__annotations__ == {"size": "int"}
    assert row().method() == "x"


def test_annotations_stay_if_asked_for() -> None:
    assert load(SOURCE, annotations=True)["Row"].method.__annotations__ == {"word": "str", "return": "bytes"}


def test_constant_that_is_also_used_otherwise_stays() -> None:
    names = load(SOURCE, annotations=False)
    assert (names["Same"].name, names["same"](), names["PAIRS"]) == ("same", "same", ("return", "int"))
    assert names["words"]() == ["first", "second", "third"]


def test_module_with_more_than_256_constants_keeps_them() -> None:
    many = "".join(f"n{k} = 'text {k}'\n" for k in range(600))
    names = load(SOURCE + many + "def last(k: int) -> str: return n599", annotations=False)
    assert [names[f"n{k}"] for k in range(600)] == [f"text {k}" for k in range(600)]
    assert (names["last"].__annotations__ == {}) is DROPS_ANNOTATIONS


def test_error_has_its_line_but_no_columns() -> None:
    source = "def fail(k):\n    while k:\n" + "\n" * 5000 + "        k = [k, k, k][0] - 1\n    return 1 / k\n"
    try:
        load(source, annotations=False)["fail"](2)
    except ZeroDivisionError as why:
        frame = traceback.extract_tb(why.__traceback__)[-1]
    assert (frame.lineno, frame.colno) == (5004, None)
