"""A process imports from the archive of its build, also after the files on disk were replaced."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import sys
from pathlib import Path
from agent.process import code_archive
folder = Path(sys.argv[1])
sources = [("pack", str(folder / "pack/__init__.py")), ("pack.late", str(folder / "pack/late.py"))]
"""
WRITE = """
code_archive.write_archive(("key", "0123456789ab"), sources, lambda: True, str(folder / "archive"))
"""
OPEN = """
code_archive.open_archive(str(folder / "archive"))
print(code_archive.label())
"""
REPLACE = """
(folder / "pack/late.py").write_text("from pack import gone\\n")
(folder / "archive").unlink(missing_ok=True)
"""
IMPORT = """
sys.path.insert(0, str(folder))
import pack.late
print(pack.late.VALUE, pack.late.__file__ == str(folder / "pack/late.py"), pack.__path__ == [str(folder / "pack")])
"""


def run(folder: Path, *steps: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM + "".join(steps), str(folder)],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def package(folder: Path) -> Path:
    (folder / "pack").mkdir()
    (folder / "pack" / "__init__.py").write_text("here = 1\n")
    (folder / "pack" / "late.py").write_text("from pack import here\nVALUE = f'old {here}'\n")
    return folder


def test_module_imported_after_an_upgrade_is_the_old_one(tmp_path: Path) -> None:
    folder = package(tmp_path)
    assert run(folder, WRITE, REPLACE, IMPORT) == ["old 1 True True"]


def test_next_process_opens_the_archive(tmp_path: Path) -> None:
    folder = package(tmp_path)
    run(folder, WRITE)
    assert run(folder, OPEN, REPLACE, IMPORT) == ["('key', '0123456789ab')", "old 1 True True"]


def test_archive_is_not_used_after_a_source_has_changed(tmp_path: Path) -> None:
    folder = package(tmp_path)
    run(folder, WRITE)
    (folder / "pack/late.py").write_text("VALUE = 'new'\n")
    assert run(folder, OPEN, IMPORT) == ["None", "new True True"]


def test_package_that_comes_earlier_on_the_path_wins_over_the_archive(tmp_path: Path) -> None:
    folder = package(tmp_path)
    run(folder, WRITE)
    (other := tmp_path / "other").mkdir()
    (package(other) / "pack/late.py").write_text("VALUE = 'other'\n")
    first = IMPORT.replace("str(folder))", "str(folder / 'other'))")
    assert run(folder, OPEN, first)[1:] == ["other False False"]


@pytest.mark.slow
def test_code_is_as_the_writer_compiled_it_also_that_of_its_libraries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = package(tmp_path)
    use = "import shlex; print(shlex.quote.__doc__ is None, shlex.quote('a b'))\n"
    with monkeypatch.context() as writer:
        writer.setenv("PYTHONOPTIMIZE", "2")
        writer.setenv("PYTHONPYCACHEPREFIX", str(tmp_path / "compiled"))
        run(folder, use, WRITE)
    assert run(folder, use) == ["False 'a b'"]
    assert run(folder, OPEN, use)[1:] == ["True 'a b'"]


@pytest.mark.slow
def test_damaged_archive_is_not_used(tmp_path: Path) -> None:
    folder = package(tmp_path)
    run(folder, WRITE)
    whole = (folder / "archive").read_bytes()
    for damaged in (
        b"",
        b"\x00",
        whole[:-1],
        whole[: len(whole) // 2],
        bytes(len(whole)),
        whole[:-4] + b"\xff" * 4,
    ):
        (folder / "archive").write_bytes(damaged)
        assert run(folder, OPEN, IMPORT) == ["None", "old 1 True True"]


def test_archive_without_a_writable_place_serves_its_own_process(tmp_path: Path) -> None:
    folder = package(tmp_path)
    write = WRITE.replace('folder / "archive"', 'folder / "missing" / "archive"')
    assert run(folder, write, REPLACE, IMPORT) == ["old 1 True True"]


def test_nothing_is_kept_of_sources_that_changed_meanwhile(tmp_path: Path) -> None:
    folder = package(tmp_path)
    write = WRITE.replace("lambda: True", "lambda: False")
    assert run(folder, write, "print(code_archive.label())", IMPORT) == ["None", "old 1 True True"]
    assert sorted(path.name for path in folder.iterdir()) == ["pack"]
