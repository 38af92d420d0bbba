"""Links and pipes in a folder of the daemon's user never make the agent write to other files."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.programs.supervisor.daemon_log import DaemonLog
from agent.programs.supervisor.log_rotation import rotate
from agent.programs.supervisor.safe_files import open_file
from agent.system.files.small_files import write_file

SECRET = b"root's own\n"

CreateObstacle = Callable[[Path, Path], None]
OBSTACLES: list[tuple[str, CreateObstacle]] = [
    ("link", lambda path, other: path.symlink_to(other)),
    ("dangling link", lambda path, other: path.symlink_to(other.with_name("nowhere"))),
    ("second name", lambda path, other: path.hardlink_to(other)),
    ("pipe", lambda path, other: os.mkfifo(path)),
]


@pytest.fixture(params=[create for _, create in OBSTACLES], ids=[name for name, _ in OBSTACLES])
def obstacle(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[CreateObstacle, Path, Path]:
    """Returns a function that creates a link or pipe, the daemon's folder, and a file outside of it."""
    other = tmp_path / "secret"
    other.write_bytes(SECRET)
    folder = tmp_path / "daemon"
    folder.mkdir()
    return request.param, folder, other


def is_unchanged(other: Path) -> bool:
    return other.read_bytes() == SECRET and not other.with_name("nowhere").exists()


def test_log_path_that_is_no_file_is_replaced(obstacle: tuple[CreateObstacle, Path, Path]) -> None:
    create, folder, other = obstacle
    create(folder / "log", other)
    log = DaemonLog(folder / "log")
    assert log.tail(9) == []
    fd = asyncio.run(log.open())
    os.write(fd, b"hello\n")
    os.close(fd)
    assert is_unchanged(other) and [line.line for line in log.tail(9)] == ["hello"]
    assert "a new file replaced it" in log.failure


def test_rotation_with_links_writes_to_no_other_file(obstacle: tuple[CreateObstacle, Path, Path]) -> None:
    create, folder, other = obstacle
    (folder / "log").write_bytes(b"old\n")
    for name in (".log.copy", "log.1"):
        create(folder / name, other)
    rotate(folder / "log", 1)
    assert is_unchanged(other) and (folder / "log.1").read_bytes() == b"old\n"


def test_file_written_whole_replaces_links(obstacle: tuple[CreateObstacle, Path, Path]) -> None:
    create, folder, other = obstacle
    for name in (".run.json.tmp", "run.json"):
        create(folder / name, other)
    write_file(folder / "run.json", b"{}", durable=False)
    assert is_unchanged(other) and (folder / "run.json").read_bytes() == b"{}"
    assert (folder / "run.json").stat().st_mode & 0o777 == 0o600


def test_file_replaced_while_it_is_opened_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "snapshot"
    path.write_bytes(b"old")
    (tmp_path / "next").write_bytes(b"new")
    real_fstat = os.fstat

    def replace_and_fstat(fd: int) -> os.stat_result:
        (tmp_path / "next").replace(path)
        return real_fstat(fd)

    with monkeypatch.context() as patches:
        patches.setattr(os, "fstat", replace_and_fstat)
        fd = open_file(path, os.O_RDONLY)
    with os.fdopen(fd, "rb") as file:
        assert file.read() == b"old"
