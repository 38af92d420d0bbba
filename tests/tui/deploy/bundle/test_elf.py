"""Tests the trimming of binaries with the compiler and the kernel as oracles."""

import subprocess
from pathlib import Path

import pytest

from tests.needs import needs
from tui.deploy.bundle.elf import library_names, without_debug_symbols

pytestmark = needs("cc")


@pytest.mark.parametrize("flag", ["-g", "-s"])
def test_program_and_library_run_without_their_debug_symbols(tmp_path: Path, flag: str) -> None:
    (tmp_path / "answer.c").write_text("int value = 40; int answer(void) { return value + 2; }")
    (tmp_path / "main.c").write_text("int answer(void); int main(void) { return answer(); }")
    for words in ("-shared -fPIC answer.c -o libanswer.so", "main.c -L. -lanswer -Wl,-rpath,$ORIGIN -o main"):
        subprocess.run(["cc", flag, *words.split()], cwd=tmp_path, check=True)

    for path in (tmp_path / "libanswer.so", tmp_path / "main"):
        whole = path.read_bytes()
        path.write_bytes(without_debug_symbols(whole))
        assert (path.read_bytes() == whole) is (flag == "-s")
        assert b".debug_info" not in path.read_bytes()
    assert subprocess.run([tmp_path / "main"]).returncode == 42
    assert "libanswer.so" in library_names((tmp_path / "main").read_bytes())
