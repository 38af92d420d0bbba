"""Tests that a confined process can't get out, whatever its code tries."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.fork_server import ForkServer

pytestmark = pytest.mark.real_time

CODE = """
import os, socket, subprocess, sys
from pathlib import Path
from tests.fleet.fork_server import serve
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
def fork_server() -> Iterator[ForkServer]:
    """Returns a process that forks for each test, because a confinement can't be undone."""
    started = ForkServer([sys.executable, "-c", CODE], os.environ)
    yield started
    started.close()


@pytest.fixture
def folders(socket_folder: Path) -> tuple[Path, Path]:
    for name in ("private", "other"):
        (socket_folder / name).mkdir()
        (socket_folder / name / "file").write_text("content")
    return socket_folder / "private", socket_folder / "other"


def run_confined(fork_server: ForkServer, folders: tuple[Path, Path], code: str) -> str:
    private, other = folders
    words = [str(private), str(other), str(other / "agent"), code]
    read_end, write_end = os.pipe()  # a confined process can't write to a file
    with os.fdopen(read_end) as output, Path(os.devnull).open() as nothing:
        fork = fork_server.start(
            words, os.environ, stdin=nothing.fileno(), stdout=write_end, stderr=write_end
        )
        os.close(write_end)
        printed = output.read()
    assert fork.wait(60) == 0, printed
    return printed.strip()


@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("subprocess.run(['true'])", "can't start programs"),
        ("os.system('true')", "can't start programs"),
        ("os.execv('/bin/true', ['true'])", "can't start programs"),
        ("os.posix_spawn('/bin/true', ['true'], {})", "can't start programs"),
        ("os.fork()", "can't start programs"),
        ("Path(private, 'file').read_text()", "can't read this path"),
        ("os.chdir(private); open('file')", "can't read this path"),
        ("open(other + '/../private/file')", "can't read this path"),
        ("Path(other, 'file').write_text('x')", "can't write files"),
        ("os.open(other + '/new', os.O_CREAT | os.O_WRONLY)", "can't write files"),
        ("os.remove(other + '/file')", "can't change files"),
        ("os.rename(other + '/file', other + '/new')", "can't change files"),
        ("socket.socket().connect(('127.0.0.1', 9))", "can only connect to its agent"),
        ("socket.socket(socket.AF_UNIX).connect(other + '/another')", "can only connect to its agent"),
        ("socket.socket().bind(('127.0.0.1', 0))", "can only connect to its agent"),
    ],
)
def test_confined_process_is_refused(
    fork_server: ForkServer, folders: tuple[Path, Path], code: str, why: str
) -> None:
    assert run_confined(fork_server, folders, code) == f"refused: a console over ssh {why}"


def test_confined_process_reads_its_code_and_reaches_the_ssh_agent(
    fork_server: ForkServer, folders: tuple[Path, Path]
) -> None:
    assert (
        run_confined(
            fork_server, folders, "import textual.app; open(other + '/file').read(); open(os.devnull, 'w')"
        )
        == "done"
    )
    nobody_there = "try: socket.socket(socket.AF_UNIX).connect(agent)\nexcept FileNotFoundError: pass"
    assert run_confined(fork_server, folders, nobody_there) == "done"
