"""Changes of real files, found by a watch and by the next process."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.host.changes import host_watch, single_files
from agent.host.changes.change import Change
from agent.host.changes.folder_tree import DEPTH_MAX
from agent.host.changes.host_watch import FULL_SCAN, HostWatch

NEVER_MS = 2**50


class Host:
    """A folder that is watched in the place of /etc."""

    def __init__(self, folder: Path) -> None:
        self.etc, self._state = folder / "etc", folder / "host.state"
        self.etc.mkdir()
        self.watch = self.start()

    def start(self, agent: str = "1", started_ms: int = NEVER_MS) -> HostWatch:
        return HostWatch(self._state, agent=agent, started_ms=started_ms, folders=(str(self.etc),))

    def look(self, news: object = None, images: dict[str, str] | None = None) -> list[tuple[str, str]]:
        """Returns kind and subject of each change since the last look."""
        found = self.changes(news, images)
        return sorted((change.kind, change.subject.removeprefix(f"{self.etc}/")) for change in found)

    def changes(self, news: object = None, images: dict[str, str] | None = None) -> list[Change]:
        found = self.watch.changes(FULL_SCAN if news is FULL_SCAN else self.watch.poll(), images or {})
        self.watch.save()
        return [change for change in found if change.kind not in ("package", "boot", "address", "disk")]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    made = Host(tmp_path)
    yield made
    made.watch.close()


def test_changed_files_are_found_in_new_folders_too(host: Host) -> None:
    (host.etc / "old.conf").write_text("1")
    assert host.look(FULL_SCAN) == []
    assert host.watch.poll().folders == set()
    (host.etc / "a/b").mkdir(parents=True)
    (host.etc / "a/b/new.conf").write_text("1")
    assert host.look() == [("file", "a/b/new.conf")]
    (host.etc / "a/b/new.conf").write_text("12")
    (host.etc / "old.conf").chmod(0o600)
    assert host.look() == [("file", "a/b/new.conf"), ("file", "old.conf")]
    (host.etc / "a").rename(host.etc.parent / "elsewhere")
    assert host.look() == [("file", "a/b/new.conf")]
    assert host.look(FULL_SCAN) == []


def test_kernel_tells_if_a_look_is_worth_it_also_for_a_root_that_appears(host: Host) -> None:
    def is_quiet() -> bool:
        for _ in range(2):
            host.look()
        return not host.watch.may_have_changed()

    host.look(FULL_SCAN)
    assert is_quiet()
    (host.etc / "new.conf").write_text("1")
    assert host.watch.may_have_changed()
    assert host.look() == [("file", "new.conf")]
    host.watch.close()
    shutil.rmtree(host.etc)
    host.watch = host.start()
    host.look(FULL_SCAN)
    assert is_quiet()
    host.etc.mkdir()
    assert host.watch.may_have_changed()


def test_moved_folder_is_watched_at_its_new_place(host: Host) -> None:
    (host.etc / "a").mkdir()
    (host.etc / "a/x.conf").write_text("1")
    host.look(FULL_SCAN)
    (host.etc / "a").rename(host.etc / "b")
    assert host.look() == [("file", "a/x.conf"), ("file", "b/x.conf")]
    (host.etc / "b/x.conf").write_text("12")
    assert host.look() == [("file", "b/x.conf")]


def test_next_process_finds_what_changed_meanwhile(host: Host) -> None:
    (host.etc / "gone.conf").write_text("1")
    host.look(FULL_SCAN)
    host.watch.close()
    (host.etc / "gone.conf").unlink()
    (host.etc / "new.conf").write_text("1")
    host.watch = host.start(agent="2")
    before_ms = time.time() * 1000
    found = host.changes(FULL_SCAN)
    assert {(c.kind, c.subject.removeprefix(f"{host.etc}/")) for c in found} == {
        ("file", "gone.conf"),
        ("file", "new.conf"),
        ("agent", "quarterdeck"),
    }
    assert all(change.at_ms <= before_ms for change in found if change.kind == "file")


def test_first_look_lists_what_changed_since_the_start(host: Host) -> None:
    (host.etc / "x.conf").write_text("1")
    host.watch.close()
    host.watch = host.start(started_ms=0)
    assert host.look(FULL_SCAN) == [("file", "x.conf")]


def test_replaced_image_is_a_change_and_a_new_container_is_none(host: Host) -> None:
    assert host.look(FULL_SCAN, {"web": "nginx:1 (aa)"}) == []
    assert host.look(None, {"web": "nginx:1 (bb)", "db": "pg (cc)"}) == [("image", "web")]
    assert host.look(None, {}) == []
    assert host.look(None, {"db": "pg (dd)"}) == [("image", "db")]


def test_state_that_cant_be_read_is_as_none(host: Host) -> None:
    host.look(FULL_SCAN)
    (host.etc.parent / "host.state").write_bytes(b"\xff")
    assert host.look(FULL_SCAN) == []


def test_edit_that_keeps_size_and_time_is_found(host: Host) -> None:
    (file := host.etc / "kept.conf").write_text("a")
    host.look(FULL_SCAN)
    before = file.stat()
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_text("b")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert host.look() == [("file", "kept.conf")]


def test_edits_behind_links_are_found_under_the_links_name_and_once(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "agent.host.changes.folder_tree.UNFOLLOWED_FOLDERS", ()
    )  # the test's folder may be in one
    (srv := host.etc.parent / "srv" / "d").mkdir(parents=True)
    files = (srv / "x", srv.parent / "t", host.etc / "own.conf")
    for file in files:
        file.write_text("a")
    targets = {"dir": srv, "file": files[1], "inner": "own.conf", "up": "..", "loop": "loop"}
    for name, target in targets.items():
        (host.etc / name).symlink_to(target)
    assert host.look(FULL_SCAN) == []
    for text in ("bb", "ccc"):
        for file in files:
            file.with_suffix(".tmp").write_text(text)
            file.with_suffix(".tmp").rename(file)
        assert host.look() == [("file", "dir/x"), ("file", "file"), ("file", "own.conf")]


def test_folder_nested_a_thousand_deep_is_cut_and_named_while_other_changes_are_noted(host: Host) -> None:
    host.look(FULL_SCAN)
    last = host.etc.joinpath(*"d" * DEPTH_MAX)
    subprocess.run(["mkdir", "-p", host.etc.joinpath(*"d" * 1000)], check=True)
    try:
        for folder in (host.etc, last, last / "d"):
            (folder / "x.conf").write_text("1")
        assert host.look() == [("file", "d/" * DEPTH_MAX + "x.conf"), ("file", "x.conf")]
        assert host.watch.limit_warnings() == [
            f"{last}: changes in its subfolders aren't tracked, because they are over 20 levels deep"
        ]
    finally:
        subprocess.run(["rm", "-r", host.etc / "d"], check=True)  # too deep for `shutil.rmtree`
    host.look()
    assert host.watch.limit_warnings() == []


def test_too_many_files_or_folders_are_left_out_and_named(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.host.changes.folder_tree.ENTRIES_MAX", 3)
    monkeypatch.setattr("agent.host.changes.folder_tree.FOLDERS_MAX", 3)
    (host.etc / "many/inner").mkdir(parents=True)
    host.look(FULL_SCAN)
    for name in ("a", "b", "c", "inner/x.conf"):
        (host.etc / "many" / name).write_text("1")
    (host.etc / "surplus").mkdir()
    assert host.look() == [("file", "many/inner/x.conf")]
    assert sorted(host.watch.limit_warnings()) == [
        f"{host.etc}/many: it has over 3 entries, so changes to its files aren't tracked",
        f"{host.etc}: changes in some subfolders aren't tracked, because 3 others are watched",
    ]


def test_crontabs_ssh_keys_and_compose_files_are_tracked(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cron, compose = tmp_path / "cron", tmp_path / "shop/compose.yaml"
    keys = tmp_path / "home/.ssh/authorized_keys"
    for folder in (cron, compose.parent, tmp_path / "home"):
        folder.mkdir()
    compose.write_text("services: {}")
    passwd = tmp_path / "passwd"
    passwd.write_text(
        f"root:x:0:0::{tmp_path}/home:/bin/sh\nwww:x:33:33::{tmp_path}/home:/sbin/nologin\nbroken\n"
    )
    monkeypatch.setattr(single_files, "PASSWD", passwd)
    monkeypatch.setattr(single_files, "CRON_FOLDERS", (str(cron),))
    monkeypatch.setattr(host_watch, "wall_ms", lambda: 1)  # files have a coarser clock

    def changed() -> set[str]:
        assert host.watch.may_have_changed()
        return {change.subject for change in host.changes()}

    assert not [each for each in host.watch.changes(FULL_SCAN, {}, [str(compose)]) if each.kind == "file"]
    host.watch.save()
    (compose.parent / "data.db").write_text("unrelated")
    assert not host.watch.poll().files
    keys.parent.mkdir()
    for path in (keys, cron / "www", compose):
        path.write_text("edited")
        assert changed() == {str(path)}
    keys.unlink()
    host.watch.close()
    host.watch = host.start()
    (removal,) = host.changes(FULL_SCAN)
    assert (removal.subject, removal.after) == (str(keys), None)
