"""Tests that an unconfirmed copy leaves the host as it was, and keeps its hands off a file that others changed."""

import hashlib
import os
from pathlib import Path

import pytest

from agent.exec.change_store import Change, ChangeStore
from agent.system.clocks.deadline import Clocks, Deadline
from agent.system.files.file_access import access_of
from discovery.text import os_text

NEW = b"new"


def stored_change(store: ChangeStore, path: Path, op_id: str = "01A") -> Change:
    """Replaces the file as a copy does, and returns the stored change."""
    deadline = Deadline.after(60_000, Clocks.read())
    change = Change(op_id, "k3f9", "copy", os_text(path), "ops1", "SHA256:x", 1, deadline)
    change = store.back_up_files(change, {path: hashlib.sha256(NEW).hexdigest()})
    replace_file(path)
    return change


def replace_file(path: Path) -> None:
    new = path.with_name("new")
    new.write_bytes(NEW)
    new.chmod(0o604)
    new.replace(path)


@pytest.fixture
def store(tmp_path: Path) -> ChangeStore:
    return ChangeStore(tmp_path / "state" / "unconfirmed")


def test_file_link_and_nothing_are_put_back(tmp_path: Path, store: ChangeStore) -> None:
    file, link, missing = tmp_path / "file", tmp_path / "link", tmp_path / "missing"
    file.write_bytes(b"old" * 2**20)
    file.chmod(0o640)
    os.setxattr(file, "user.note", b"\xff")
    access = access_of(file)
    link.symlink_to("no/where")
    changes = [stored_change(store, path, f"01{at}") for at, path in enumerate((file, link, missing))]
    assert all(path.read_bytes() == NEW for path in (file, link, missing))
    stored = [path for path in (tmp_path / "state").rglob("*") if path.is_file()]
    assert {path.stat().st_mode & 0o777 for path in stored} == {0o600}

    assert store.load() == changes
    assert not any(store.restore_files(change) for change in store.load())
    assert file.read_bytes() == b"old" * 2**20 and access_of(file) == access
    assert str(link.readlink()) == "no/where" and not missing.exists()
    for change in changes:
        store.delete(change)
    assert store.load() == [] and {path.name for path in tmp_path.iterdir()} == {"file", "link", "state"}


def test_file_that_was_changed_since_is_left_as_it_is(tmp_path: Path, store: ChangeStore) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"old")
    change = stored_change(store, file)
    file.write_bytes(b"edited by hand")
    assert store.restore_files(change) and file.read_bytes() == b"edited by hand"
    file.unlink()
    assert store.restore_files(change) and not file.exists()


def test_directory_that_was_replaced_is_left_as_it_is(tmp_path: Path, store: ChangeStore) -> None:
    folder, other = tmp_path / "folder", tmp_path / "other"
    folder.mkdir()
    other.mkdir()
    (folder / "file").write_bytes(b"old")
    change = stored_change(store, folder / "file")
    folder.rename(tmp_path / "moved")
    folder.symlink_to(other)
    (other / "file").write_bytes(NEW)
    assert store.restore_files(change) and (other / "file").read_bytes() == NEW


def test_change_that_was_stored_but_never_made_counts_as_undone(tmp_path: Path, store: ChangeStore) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"old")
    change = stored_change(store, file)
    file.write_bytes(b"old")
    assert not store.restore_files(change) and file.read_bytes() == b"old"


def test_incomplete_change_is_deleted_at_the_start(tmp_path: Path, store: ChangeStore) -> None:
    change = stored_change(store, tmp_path / "file")
    (store.folder_of(change) / "change.json").write_bytes(b'{"op_id":')
    assert store.load() == [] and not store.folder_of(change).exists()


def test_names_that_are_not_utf8_are_put_back(tmp_path: Path, store: ChangeStore) -> None:
    file, link = tmp_path / "caf\udce9", tmp_path / "link"
    file.write_bytes(b"old")
    os.setxattr(file, b"user.caf\xe9", b"1")
    link.symlink_to("gr\udcfcn")
    for at, path in enumerate((file, link)):
        stored_change(store, path, f"01{at}")
    assert [store.restore_files(change) for change in store.load()] == [[], []]
    assert file.read_bytes() == b"old" and str(link.readlink()) == "gr\udcfcn"
