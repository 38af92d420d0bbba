"""Compiling a version's bytecode, and reusing that of the previous version."""

import errno
import importlib.util
import os
import py_compile
import shutil
import sys
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tui.deploy.bundle.packages import STAMP
from tui.deploy.compile_code import FINGERPRINTS, compile_package, reuse_bytecode

SOURCE = 'def answer():\n    """A docstring."""\n    return {}\n'


def unpack(folder: Path, **answers: int) -> Path:
    """Writes a package as `qd deploy` does. All of its modules have the same size and time."""
    (folder / "inner").mkdir(parents=True)
    for name, answer in answers.items():
        source = folder / f"inner/{name}.py"
        source.write_text(SOURCE.format(answer))
        os.utime(source, (STAMP, STAMP))
    return folder


def bytecode(folder: Path, name: str) -> Path:
    return Path(importlib.util.cache_from_source(str(folder / f"inner/{name}.py")))


def load(folder: Path, name: str) -> Any:
    """Returns a module's function. Fails if Python has to compile the module."""
    loader = SourceFileLoader(name, str(folder / f"inner/{name}.py"))
    loader.source_to_code = Mock(side_effect=AssertionError("compiled on import"))  # type: ignore[method-assign]
    module = type(sys)(name)
    loader.exec_module(module)
    return module.answer


def upgrade(old: Path, new: Path) -> set[str]:
    """Compiles `new`, and returns the modules whose bytecode was reused."""
    reuse_bytecode(new, 2, old)
    reused = {path.name.partition(".")[0] for path in new.rglob("*.pyc")}
    compile_package(new, 2)
    return reused


@pytest.fixture
def old(tmp_path: Path) -> Path:
    folder = unpack(tmp_path / "old", same=1, changed=1, removed=1)
    compile_package(folder, 2)
    return folder


def test_upgrade_compiles_only_changed_modules_and_leaves_the_old_version_intact(
    old: Path, tmp_path: Path
) -> None:
    new = unpack(tmp_path / "new", same=1, changed=2, added=3)
    assert upgrade(old, new) == {"same"}
    assert [load(new, name)() for name in ("same", "changed", "added")] == [1, 2, 3]
    assert [load(old, name)() for name in ("same", "changed", "removed")] == [1, 1, 1]


def test_reused_bytecode_outlives_its_version_and_names_the_new_file(old: Path, tmp_path: Path) -> None:
    second, third = unpack(tmp_path / "second", same=1), unpack(tmp_path / "third", same=1)
    upgrade(old, second)
    shutil.rmtree(old)
    assert upgrade(second, third) == {"same"}
    assert load(third, "same").__code__.co_filename == str(third / "inner/same.py")


def test_source_edited_after_compiling_does_not_vouch_for_its_bytecode(old: Path, tmp_path: Path) -> None:
    new = unpack(tmp_path / "new", changed=2)
    shutil.copy2(new / "inner/changed.py", old / "inner/changed.py")
    assert upgrade(old, new) == set()
    assert load(new, "changed")() == 2


def written_by_an_import(old: Path, patch: pytest.MonkeyPatch) -> None:
    py_compile.compile(str(old / "inner/same.py"), optimize=0)
    compile_package(old, 2)


def other_optimization(old: Path, patch: pytest.MonkeyPatch) -> None:
    bytecode(old, "same").unlink()
    compile_package(old, 0)


def damaged(old: Path, patch: pytest.MonkeyPatch) -> None:
    bytecode(old, "same").write_bytes(bytecode(old, "same").read_bytes()[:-1])


def without_fingerprints(old: Path, patch: pytest.MonkeyPatch) -> None:
    (old / FINGERPRINTS).unlink()


def other_python(old: Path, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sys, "version", f"{sys.version} rebuilt")


def other_flags(old: Path, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sys, "_xoptions", {"no_debug_ranges": True})


def without_links(old: Path, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "no links")))


@pytest.mark.parametrize(
    "obstacle",
    [
        written_by_an_import,
        other_optimization,
        damaged,
        without_fingerprints,
        other_python,
        other_flags,
        without_links,
    ],
)
def test_unusable_bytecode_is_compiled_again(
    old: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    obstacle: Callable[[Path, pytest.MonkeyPatch], None],
) -> None:
    obstacle(old, monkeypatch)
    new = unpack(tmp_path / "new", same=1)
    assert upgrade(old, new) == set()
    assert load(new, "same").__doc__ is None
