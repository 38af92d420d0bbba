"""The fingerprint: equal for equal code, different for any change, and cheap to keep asking for."""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agent.system.files.inotify import FileWatcher
from agent.system.install import build_id
from agent.system.install.build_id import DiskWatch, fingerprint


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A tree of sources of our own in place of the installed packages."""
    for package in build_id.PACKAGES:
        (tmp_path / package / "inner").mkdir(parents=True)
        (tmp_path / package / "__init__.py").write_text("x = 1\n")
        (tmp_path / package / "inner" / "a.py").write_text(f"name = {package!r}\n")
    folders = tuple((package, str(tmp_path / package)) for package in build_id.PACKAGES)
    monkeypatch.setattr(build_id, "_folders", lambda: folders)
    return tmp_path


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.mark.slow
def test_fingerprint_is_12_hex_digits_and_stable() -> None:
    assert re.fullmatch(r"[0-9a-f]{12}", fingerprint())
    assert fingerprint() == fingerprint()
    assert build_id.running_build() == build_id.running_build()


def test_fingerprint_covers_the_sources_of_this_very_checkout() -> None:
    files = {name for name, _ in build_id.sources()}
    assert {
        "agent/system/install/build_id.py",
        "discovery/identity.py",
        "tui/__init__.py",
        "agent/programs/reconciler/state.py",
    } <= files
    assert all(name.endswith(".py") for name in files)


def test_fingerprint_changes_with_content_name_new_and_lost_files(tree: Path) -> None:
    seen = {fingerprint()}
    source = tree / "agent" / "inner" / "a.py"
    source.write_text("name = 'other'\n")
    seen.add(fingerprint())
    source.rename(tree / "agent" / "inner" / "b.py")
    seen.add(fingerprint())
    (tree / "tui" / "new.py").write_text("")
    seen.add(fingerprint())
    (tree / "discovery" / "__init__.py").unlink()
    seen.add(fingerprint())
    assert len(seen) == 5


def test_fingerprint_content_moved_between_files_changes_it(tree: Path) -> None:
    one, two = tree / "agent" / "inner" / "a.py", tree / "agent" / "inner" / "b.py"
    one.write_text("ab")
    two.write_text("c")
    before = fingerprint()
    one.write_text("a")
    two.write_text("bc")
    assert fingerprint() != before


def test_fingerprint_ignores_times_paths_and_other_files(tree: Path, tmp_path: Path) -> None:
    before = fingerprint()
    os.utime(tree / "agent" / "__init__.py", (1, 1))
    (tree / "agent" / "__pycache__").mkdir()
    (tree / "agent" / "__pycache__" / "a.cpython-311.pyc").write_bytes(b"x")
    (tree / "agent" / "__pycache__" / "odd.py").write_bytes(b"x")
    (tree / "agent" / "style.tcss").write_text("x")
    assert fingerprint() == before


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of installed packages of our own, first on the path."""
    folder = tmp_path / "site"
    install(folder, "msgspec", "0.20.0")
    install(folder, "Foo_Bar", "2.1")
    monkeypatch.syspath_prepend(str(folder))
    return folder


def install(folder: Path, name: str, version: str) -> None:
    (folder / f"{name}-{version}.dist-info").mkdir(parents=True)


def installed() -> dict[str, str]:
    return dict(build_id._versions(build_id._package_folders()))


def test_versions_equal_those_of_importlib_metadata() -> None:
    assert installed() == {name: importlib.metadata.version(name) for name in build_id.DEPENDENCIES}


def test_versions_are_the_first_on_the_path_and_mark_a_missing_dependency(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build_id, "DEPENDENCIES", ("foo-bar", "missing", "msgspec"))
    assert installed() == {"foo-bar": "2.1", "missing": "-", "msgspec": "0.20.0"}


@pytest.mark.slow
def test_watch_sees_a_dependency_that_was_upgraded(site: Path) -> None:
    clock = Clock()
    watch = DiskWatch(clock)
    build = watch.current()
    shutil.rmtree(site / "msgspec-0.20.0.dist-info")
    install(site, "msgspec", "0.20.1")
    os.utime(site, (7, 7))
    clock.now += 3
    assert watch.current() == fingerprint() != build


def test_fingerprint_file_that_vanishes_meanwhile_is_no_error(
    tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build_id, "sources", lambda: [("agent/gone.py", str(tree / "gone.py"))])
    assert re.fullmatch(r"[0-9a-f]{12}", fingerprint())


def test_watch_sees_a_change_at_its_next_check_and_not_before(tree: Path) -> None:
    clock = Clock()
    watch = DiskWatch(clock)
    build = watch.current()
    assert build == fingerprint()
    (tree / "agent" / "__init__.py").write_text("x = 22\n")
    clock.now += 1.9
    assert watch.current() == build
    clock.now += 0.2
    assert watch.current() == fingerprint() != build
    assert watch.is_current(build) is False
    assert watch.is_current(fingerprint()) is True
    assert watch.is_current("") is None


def test_watch_change_of_equal_size_is_seen_by_its_time(tree: Path) -> None:
    clock = Clock()
    watch = DiskWatch(clock)
    source = tree / "agent" / "__init__.py"
    build = watch.current()
    before = source.stat().st_mtime_ns
    source.write_text("x = 2\n")
    os.utime(source, ns=(before + 1_000_000, before + 1_000_000))
    clock.now += 3
    assert watch.current() != build


def test_watch_unchanged_files_are_not_read_again(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    watch = DiskWatch(clock)
    watch.current()
    reads: list[int] = []
    monkeypatch.setattr(build_id, "fingerprint", lambda: reads.append(1) or "f" * 12)
    for _ in range(5):
        clock.now += 10
        watch.current()
    assert reads == []


def test_watch_ignores_a_file_beside_the_packages(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    monkeypatch.syspath_prepend(str(tree))
    watch = DiskWatch(clock)
    build = watch.current()
    reads: list[int] = []
    monkeypatch.setattr(build_id, "fingerprint", lambda: reads.append(1) or "f" * 12)
    (tree / "notes.txt").write_text("x")
    clock.now += 3
    assert watch.current() == build and reads == []
    (tree / "asyncssh-99.0.dist-info").mkdir()
    clock.now += 3
    assert watch.current() != build and reads == [1]


def test_watch_checks_no_file_while_the_kernel_reports_no_change(
    tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, looks = Clock(), []
    watch = DiskWatch(clock, changes=FileWatcher())
    was = build_id._SourceFiles.stamp
    monkeypatch.setattr(build_id._SourceFiles, "stamp", lambda files: looks.append(1) or was(files))

    def looked(turns: int = 1) -> int:
        before = len(looks)
        for _ in range(turns):
            clock.now += 5
            assert watch.current() == fingerprint()
        return len(looks) - before

    assert looked(2) == 2 and looked(5) == 0
    assert looked(720) == 1  # every hour all the same
    source = tree / "agent" / "inner" / "a.py"
    with source.open("r+") as file:
        file.write("N")
    assert looked() == 1 and looked(3) == 0
    (tree / "tui" / "new").mkdir()
    (tree / "tui" / "new" / "b.py").write_text("b = 1\n")
    assert looked() == 1
    looked(2)
    (tree / "tui" / "new" / "b.py").write_text("b = 2\n")
    assert looked() == 1
    looked(2)
    (tree / "tui").rename(tree / "old")
    shutil.copytree(tree / "old", tree / "tui")
    assert looked() == 1
    looked(2)
    (tree / "tui" / "new" / "b.py").write_text("b = 3\n")
    assert looked() == 1


def test_watch_checks_every_time_without_support_of_the_kernel(
    tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock()
    watch = DiskWatch(clock, changes=FileWatcher())
    monkeypatch.setattr(FileWatcher, "watch", lambda changes, folders: False)
    for n in range(4):
        (tree / "agent" / "inner" / "a.py").write_text(f"n = {10 + n}\n")
        clock.now += 5
        assert watch.current() == fingerprint()


def test_watch_touched_but_equal_file_stays_fresh(tree: Path) -> None:
    clock = Clock()
    watch = DiskWatch(clock)
    build = watch.current()
    os.utime(tree / "agent" / "__init__.py", (5, 5))
    clock.now += 3
    assert watch.current() == build


def test_fingerprint_is_the_same_in_another_process_started_elsewhere(tmp_path: Path) -> None:
    code = "from agent.system.install.build_id import running_build; print(running_build())"
    done = subprocess.run(
        [sys.executable, "-P", "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == fingerprint()
