"""Tests the bytecode that hosts get, by having Python load it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tui.deploy.bundle.python_archive import RARELY_USED
from tui.deploy.compile_code import AGENT_MODULES, compile_modules
from tui.deploy.installer.host_facts import STAMP

SOURCE = b"""
import dataclasses, functools

@dataclasses.dataclass
class Point:
    x: int

    @property
    def double(self) -> int:
        return 2 * self.x

@functools.singledispatch
def kind(value): ...

@kind.register
def _(value: int) -> str:
    return "number"

def answer[T](first: T, /, *more: T, last: int = 1, **named: T) -> int:
    "A docstring."
    return Point(21).double
"""
INSPECT = """
import module
assert (module.answer(0), module.kind(1)) == (42, "number")
print(bool(module.answer.__doc__), bool(module.answer.__annotations__), bool(module.Point.double.fget.__annotations__))
"""


@pytest.mark.parametrize(("package", "kept"), [("agent", "False False False"), ("tui", "True True True")])
def test_only_the_agents_packages_lose_docstrings_and_annotations(
    tmp_path: Path, package: str, kept: str
) -> None:
    sources = [(f"{package}/module.py", SOURCE), (f"{package}/broken.py", b"def")]
    (tmp_path / package / "__pycache__").mkdir(parents=True)
    compiled = compile_modules(sources, STAMP)
    assert len(compiled) == 1
    for name, content in (*sources, *compiled):
        (tmp_path / name).write_bytes(content)
        os.utime(tmp_path / name, (STAMP, STAMP))
    assert (
        subprocess.check_output([sys.executable, "-c", INSPECT], cwd=tmp_path / package, text=True)
        == f"{kept}\n"
    )


@pytest.mark.slow
def test_agent_needs_no_module_of_the_standard_library_that_lacks_bytecode() -> None:
    code = f"import sys, {', '.join(AGENT_MODULES)}\n"
    code += "for module in list(sys.modules.values()): print(getattr(module, '__file__', ''))"
    stdlib = f"{Path(os.__file__).parent}/"
    files = subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()
    names = [file.removeprefix(stdlib) for file in files if file.startswith(stdlib)]
    assert "asyncio/tasks.py" in names
    assert [name for name in names if RARELY_USED.fullmatch(name)] == []
