"""The files of daemons that left the spec stay for a week, within a limit of size."""

import os
import time
from pathlib import Path

from agent.programs.supervisor.former_daemons import MARK, RETENTION_S, delete_former, has_log


def daemon(folder: Path, name: str) -> Path:
    (folder / name).mkdir()
    for file in ("log", "log.1", "snapshot"):
        (folder / name / file).write_bytes(os.urandom(100_000))
    return folder / name


def age(folder: Path, seconds: float) -> None:
    for path in folder.iterdir():
        os.utime(path, (time.time() - seconds,) * 2)


def test_week_counts_from_the_first_look_and_spares_present_daemons(tmp_path: Path) -> None:
    gone, quiet = daemon(tmp_path, "gone"), daemon(tmp_path, "quiet")
    age(gone, 10 * RETENTION_S)
    age(quiet, 10 * RETENTION_S)
    delete_former(tmp_path, {"quiet"})
    assert has_log(tmp_path, "gone")
    age(gone, RETENTION_S - 60)
    delete_former(tmp_path, {"quiet"})
    assert has_log(tmp_path, "gone")
    age(gone, RETENTION_S + 60)
    delete_former(tmp_path, {"quiet"})
    assert list(tmp_path.iterdir()) == [quiet] and has_log(tmp_path, "quiet")


def test_daemon_that_came_back_gets_a_new_week(tmp_path: Path) -> None:
    back = daemon(tmp_path, "back")
    delete_former(tmp_path, ())
    age(back, 2 * RETENTION_S)
    delete_former(tmp_path, {"back"})
    assert not (back / MARK).exists()
    delete_former(tmp_path, ())
    assert has_log(tmp_path, "back")


def test_logs_beyond_the_limit_go_oldest_first_and_snapshots_stay(tmp_path: Path) -> None:
    first, second = daemon(tmp_path, "first"), daemon(tmp_path, "second")
    delete_former(tmp_path, ())
    age(first, 3600)
    delete_former(tmp_path, (), sum(path.stat().st_blocks * 512 for path in second.glob("log*")))
    assert {path.name for path in first.iterdir()} == {"snapshot", MARK}
    assert has_log(tmp_path, "second")


def test_name_that_is_a_path_has_no_log(tmp_path: Path) -> None:
    inner = daemon(daemon(tmp_path, "outer"), "inner")
    assert not any(has_log(inner.parent, name) for name in ("", ".", "../outer", str(inner)))
