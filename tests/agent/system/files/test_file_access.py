"""Access to files: what a replaced file keeps, and that no moment opens it to more people."""

import os
import struct
from pathlib import Path

import pytest

from agent.system.files.file_access import ACL, FileAccess, access_of, open_folder
from agent.system.home import write_editable_file, write_private
from tests.needs import need

OWNER, USER, GROUP, MASK, OTHERS = 1, 2, 4, 16, 32
"""Kinds of entries, see acl(5)."""


def acl(mask: int) -> bytes:
    """Returns the list `u::rw,u:1:rw,g::-,m::MASK,o::-`, as the system keeps it."""
    entries = [(OWNER, 6, -1), (USER, 6, 1), (GROUP, 0, -1), (MASK, mask, -1), (OTHERS, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def copied(access: FileAccess, path: Path) -> Path:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        access.apply(fd)
    finally:
        os.close(fd)
    return path


@pytest.fixture
def listed(tmp_path: Path) -> Path:
    """Returns a file that one more user may read and write."""
    path = tmp_path / "listed"
    path.touch()
    try:
        os.setxattr(path, ACL, acl(6))
    except OSError as error:
        pytest.skip(f"access control lists: {error}")
    return path


def test_access_control_list_is_kept(listed: Path, tmp_path: Path) -> None:
    access = access_of(listed)
    assert access is not None
    assert os.getxattr(copied(access, tmp_path / "same"), ACL) == acl(6)
    assert os.getxattr(copied(access.with_mode(0o640), tmp_path / "chmod"), ACL) == acl(4)


def test_list_of_the_directory_is_not_added(listed: Path, tmp_path: Path) -> None:
    plain, folder = tmp_path / "plain", tmp_path / "folder"
    plain.touch(mode=0o600)
    folder.mkdir()
    os.setxattr(folder, "system.posix_acl_default", acl(6))
    access = access_of(plain)
    assert access is not None and ACL not in os.listxattr(copied(access, folder / "new"))


def test_file_is_at_no_moment_open_to_more_people(listed: Path, tmp_path: Path) -> None:
    """The mode shows the most that anybody but the owner may do."""
    access = access_of(listed)
    assert access is not None
    path, modes = tmp_path / "new", []
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("fchown", "fchmod", "setxattr", "removexattr"):
            real = getattr(os, name)

            def seen(*args: object, real: object = real) -> None:
                assert callable(real)
                real(*args)
                modes.append(os.fstat(fd).st_mode & 0o777)

            patch.setattr(os, name, seen)
        access.with_mode(0o600).apply(fd)
    assert set(modes) == {0o600} and ACL in os.listxattr(fd)
    os.close(fd)


def test_what_is_no_file_has_no_access_to_keep(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/etc/passwd")
    assert [access_of(path) for path in (tmp_path, tmp_path / "link", tmp_path / "none")] == [None] * 3


def test_file_that_people_edit_stays_a_link_and_keeps_its_mode(tmp_path: Path) -> None:
    folder, other = tmp_path / "config", tmp_path / "elsewhere"
    other.write_text("before")
    other.chmod(0o640)
    write_editable_file(folder / "new", b"new")
    assert (folder / "new").stat().st_mode & 0o777 == 0o600
    (folder / "operators").symlink_to(other)
    write_editable_file(folder / "operators", b"after")
    assert (folder / "operators").is_symlink() and other.read_text() == "after"
    assert other.stat().st_mode & 0o777 == 0o640 and len(list(folder.iterdir())) == 2


def test_file_of_a_user_stays_theirs_when_root_writes_it(tmp_path: Path) -> None:
    need(root=True)
    path = tmp_path / "known"
    path.touch()
    os.chown(path, 65534, 65534)
    write_private(path, b"x")
    assert (path.stat().st_uid, path.stat().st_mode & 0o777) == (65534, 0o600)


def test_folder_that_has_become_a_symlink_is_not_opened(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "folder").symlink_to("elsewhere")
    with pytest.raises(FileNotFoundError), open_folder(tmp_path / "folder"):
        pass
