"""Tests that a confined process can't get out, whatever its code tries."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.process.nursery import Nursery

CODE = """
import os, socket, subprocess, sys
from pathlib import Path
from agent.process.nursery import serve
from tui.cli.sandbox import confine

def run(words):
    private, other, agent, code = words
    confine([private], [agent])
    try:
        exec(code)
    except PermissionError as why:
        print("refused:", why.strerror)
    else:
        print("done")

serve(socket.socket(fileno=int(sys.argv[1])), run)
"""


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    """Returns a process that forks for each test, because a confinement can't be undone."""
    started = Nursery([sys.executable, "-c", CODE], os.environ)
    yield started
    started.close()


@pytest.fixture
def folders(socket_folder: Path) -> tuple[Path, Path]:
    for name in ("private", "other"):
        (socket_folder / name).mkdir()
        (socket_folder / name / "file").write_text("content")
    return socket_folder / "private", socket_folder / "other"


def run_confined(nursery: Nursery, folders: tuple[Path, Path], code: str) -> str:
    private, other = folders
    words = [str(private), str(other), str(other / "agent"), code]
    read_end, write_end = os.pipe()  # a confined process can't write to a file
    with os.fdopen(read_end) as output, Path(os.devnull).open() as nothing:
        fork = nursery.start(words, os.environ, stdin=nothing.fileno(), stdout=write_end, stderr=write_end)
        os.close(write_end)
        printed = output.read()
    assert fork.wait(60) == 0, printed
    return printed.strip()


@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("subprocess.run(['true'])", "starts no program"),
        ("os.system('true')", "starts no program"),
        ("os.execv('/bin/true', ['true'])", "starts no program"),
        ("os.posix_spawn('/bin/true', ['true'], {})", "starts no program"),
        ("os.fork()", "starts no program"),
        ("Path(private, 'file').read_text()", "reads nothing there"),
        ("os.chdir(private); open('file')", "reads nothing there"),
        ("open(other + '/../private/file')", "reads nothing there"),
        ("Path(other, 'file').write_text('x')", "writes no file"),
        ("os.open(other + '/new', os.O_CREAT | os.O_WRONLY)", "writes no file"),
        ("os.remove(other + '/file')", "changes no file"),
        ("os.rename(other + '/file', other + '/new')", "changes no file"),
        ("socket.socket().connect(('127.0.0.1', 9))", "asks its agent alone"),
        ("socket.socket(socket.AF_UNIX).connect(other + '/another')", "asks its agent alone"),
        ("socket.socket().bind(('127.0.0.1', 0))", "asks its agent alone"),
    ],
)
def test_confined_process_is_refused(
    nursery: Nursery, folders: tuple[Path, Path], code: str, why: str
) -> None:
    assert run_confined(nursery, folders, code) == f"refused: a visitor's console {why}"


def test_confined_process_reads_its_code_and_reaches_the_ssh_agent(
    nursery: Nursery, folders: tuple[Path, Path]
) -> None:
    assert (
        run_confined(
            nursery, folders, "import textual.app; open(other + '/file').read(); open(os.devnull, 'w')"
        )
        == "done"
    )
    nobody_there = "try: socket.socket(socket.AF_UNIX).connect(agent)\nexcept FileNotFoundError: pass"
    assert run_confined(nursery, folders, nobody_there) == "done"
