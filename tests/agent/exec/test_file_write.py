"""Copied files: complete and as signed, or not there at all."""

import asyncio
import contextlib
import errno
import hashlib
import os
import random
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.exec.change_store import Change, ChangeStore
from agent.exec.copy_plan import CopyPlan, compare, plan_copy
from agent.exec.file_write import FileWrite, delete_leftovers
from agent.exec.manifest import decode_manifest, fingerprint_of
from agent.protocol.api.commands import CopiedFile
from agent.protocol.ops.exec_args import CopyArgs
from agent.system.clocks.deadline import Clocks, Deadline
from discovery.errors import Refused, RemoteError
from tests.needs import need, small_disk
from tui.ops.copy_source import CopySource

DATA = os.urandom(3 * 2**20 + 17)


def plan_of(source: CopySource, path: Path, **more: Any) -> CopyPlan:
    args = CopyArgs(path=str(path), hash=source.hash, size=source.size, **more)
    return plan_copy(args, decode_manifest(source.manifest, source.hash))


def copy_tree(
    local: Path,
    path: Path,
    transfer: Callable[[bytes], bytes] = bytes,
    backups: Path | None = None,
    **more: Any,
) -> list[CopiedFile]:
    """Copies a file or folder. `transfer` returns what arrives of the content."""
    source = CopySource({"": local})
    files = FileWrite(plan_of(source, path, **more), more.get("mode"), path.with_name("note"))
    with contextlib.closing(files):
        content = transfer(
            b"".join(file.path.read_bytes() for file in source.files.values() if file.entry.size)
        )
        piece_bytes = len(content) // 7 + 1
        for start in range(0, len(content) + 1, piece_bytes):
            files.write(content[start : start + piece_bytes])
        files.prepare()
        files.install(backups or path.parent)
    return files.installed


def copy_file(path: Path, data: bytes, source_mode: int = 0o640, **more: Any) -> CopiedFile:
    with tempfile.NamedTemporaryFile() as local:
        Path(local.name).write_bytes(data)
        Path(local.name).chmod(source_mode)
        return copy_tree(Path(local.name), path, **more)[0]


def test_copied_file_replaces_existing_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("before")
    copy_file(path, DATA, mode=0o640)
    assert path.read_bytes() == DATA and path.stat().st_mode & 0o7777 == 0o640
    copy_file(path, b"")
    assert path.read_bytes() == b"" and list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize(("writable", "stays"), [(None, True), ("links", False)], ids=["guarded", "link"])
def test_link_stays_only_where_nobody_else_could_have_made_it(
    tmp_path: Path, writable: str | None, stays: bool
) -> None:
    links, files = tmp_path / "links", tmp_path / "files"
    links.mkdir(mode=0o755)
    files.mkdir(mode=0o755)
    if writable:
        (tmp_path / writable).chmod(0o777)
    link, between, file = links / "app.conf", links / "between", files / "app.conf"
    file.write_text("before")
    link.symlink_to("between")
    between.symlink_to("../files/app.conf")
    place = copy_file(link, b"after")
    assert link.read_bytes() == b"after" and link.is_symlink() is stays
    assert file.read_text() == ("after" if stays else "before")
    assert (place["link_to"], place["link_kept"]) == ("between", stays)


def test_link_to_a_private_file_is_never_replaced_by_a_public_one(tmp_path: Path) -> None:
    shared, guarded = tmp_path / "shared", tmp_path / "guarded"
    guarded.mkdir(mode=0o755)
    shared.mkdir()
    shared.chmod(0o777)
    target = shared / "redis.conf"
    target.touch(mode=0o640)
    for folder in (shared, guarded):
        (folder / "link").symlink_to(target)
    with pytest.raises(Refused, match=f"copy to {target}"):
        copy_file(guarded / "link", b"password", source_mode=0o644)
    copy_file(shared / "link", b"password", source_mode=0o644)
    assert (guarded / "link").is_symlink() and target.read_bytes() == b""
    assert (shared / "link").lstat().st_mode & 0o777 == 0o640


def test_private_key_replaces_a_public_file_only_with_a_mode() -> None:
    key = b"-----BEGIN PRIVATE KEY-----"
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        path = Path(file.name)
        path.chmod(0o644)
        with pytest.raises(Refused, match="--mode"):
            copy_file(path, key, source_mode=0o600)
        assert path.read_bytes() == b""
        assert copy_file(path, b"from mktemp", source_mode=0o600)["open_to_all"]
        assert not copy_file(path, key, source_mode=0o600, mode=0o600)["open_to_all"]


def test_replaced_file_keeps_its_access_but_for_what_is_named(tmp_path: Path) -> None:
    need(root=True)
    path = tmp_path / "secret"

    def access(**more: Any) -> tuple[int, int, int]:
        copy_file(path, b"x", **more)
        found = path.stat()
        return found.st_uid, found.st_gid, found.st_mode & 0o7777

    path.touch()
    os.chown(path, 65534, 12)
    path.chmod(0o4600)
    assert access() == (65534, 12, 0o4600)
    assert access(mode=0o440) == (65534, 12, 0o440)
    assert access(owner="root") == (0, 12, 0o440)
    path.unlink()
    assert access() == (0, 0, 0o640)


def test_name_is_that_of_the_file_where_the_path_is_a_directory(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    assert copy_file(tmp_path / "folder", b"x", name="app.conf")["path"] == f"{tmp_path}/folder/app.conf"
    assert copy_file(tmp_path / "new.conf", b"x", name="app.conf")["path"] == f"{tmp_path}/new.conf"
    assert (tmp_path / "folder/app.conf").read_bytes() == (tmp_path / "new.conf").read_bytes() == b"x"


@pytest.mark.parametrize(
    ("source", "copy"), [(0o600, 0o600), (0o750, 0o750), (0o664, 0o644), (0o4777, 0o755)]
)
def test_new_file_gets_the_mode_of_its_source_as_with_scp(tmp_path: Path, source: int, copy: int) -> None:
    copy_file(tmp_path / "file", b"x", source)
    assert (tmp_path / "file").stat().st_mode & 0o7777 == copy


def test_content_that_was_not_signed_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="has changed"):
        copy_file(tmp_path / "file", b"signed", transfer=bytes.upper)
    assert not list(tmp_path.iterdir())


def fill(folder: Path, rng: random.Random, depth: int = 2) -> None:
    """Creates a random tree. Two trees share many names, and a name has the same kind in both."""
    folder.mkdir(rng.choice([0o700, 0o755]))
    for number in rng.sample(range(12), rng.randrange(10)):
        path = folder / f"n {number}"
        if number < 3 and depth:
            fill(path, rng, depth - 1)
        elif number == 3:
            path.symlink_to(rng.choice(["here", "../there"]))
        else:
            path.write_bytes(rng.randbytes(rng.choice([0, 1, 500])))
            path.chmod(rng.choice([0o600, 0o644, 0o755]))


def state_of(folder: Path) -> dict[Path, tuple[str | None, int]]:
    return {
        path.relative_to(folder): (fingerprint_of(path), path.lstat().st_mode) for path in folder.rglob("*")
    }


@pytest.mark.parametrize("seed", range(8))
def test_folder_is_merged_as_previewed_and_then_restored(tmp_path: Path, seed: int) -> None:
    local, remote, rng = tmp_path / "local", tmp_path / "remote", random.Random(seed)
    fill(local, rng)
    fill(remote, rng)
    before, source = state_of(remote), CopySource({"": local})
    plan = plan_of(source, remote)
    differing = {Path(file["name"]) for file in compare(plan) if not file.get("is_same")}
    store = ChangeStore(tmp_path / "store")
    change = Change("01A", "", "copy", "", "ops1", "", 1, Deadline.after(0, Clocks.read()))
    store.back_up_files(
        change, {each.path: each.entry.fingerprint for each in plan.places if each.needs_write}
    )

    copy_tree(local, remote)
    copied = {
        name: (content, before.get(name, (0, mode))[1]) for name, (content, mode) in state_of(local).items()
    }
    assert state_of(remote) == before | copied
    assert differing == {name for name in copied if copied[name] != before.get(name)}
    for _ in range(2):  # an agent that is killed during a rollback repeats it
        assert store.restore_files(*store.load()) == [] and state_of(remote) == before


def back_up(path: Path, new: bytes) -> tuple[ChangeStore, Path]:
    """Stores the change that gives a file this content. Returns the store, and the change's folder."""
    store = ChangeStore(path.with_name("store"))
    change = Change("01A", "", "copy", "", "ops1", "", 1, Deadline.after(0, Clocks.read()))
    return store, store.folder_of(store.back_up_files(change, {path: hashlib.sha256(new).hexdigest()}))


@contextlib.contextmanager
def second_name(path: Path, kind: str) -> Iterator[Path]:
    """Yields another name of a file: a hard link, or a bind mount in a process with a mount namespace of its own."""
    other = path.with_name("other")
    if kind == "link":
        other.hardlink_to(path)
        yield other
        return
    need("unshare", root=True)
    other.touch()
    words = ["unshare", "--mount", "sh", "-c", 'mount --bind -o ro "$0" "$1" && echo && cat', path, other]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        if not container.stdout.readline():
            pytest.skip("may not mount a file system here")
        yield Path(f"/proc/{container.pid}/root{other}")


SHARING = ["link", pytest.param("mount", marks=pytest.mark.real_time)]


@pytest.mark.parametrize("kind", SHARING)
@pytest.mark.parametrize("new", [b"", DATA], ids=["shorter", "longer"])
def test_second_name_of_a_file_sees_the_copy_and_its_rollback(tmp_path: Path, kind: str, new: bytes) -> None:
    path = tmp_path / "site conf"
    path.write_text("old")
    path.chmod(0o644)
    with second_name(path, kind) as other:
        store, backups = back_up(path, new)
        copy_file(path, new, mode=0o600, backups=backups)
        assert other.read_bytes() == new and other.stat().st_mode & 0o777 == 0o600
        assert store.restore_files(*store.load()) == []
        assert other.read_text() == "old" and other.stat().st_mode & 0o777 == 0o644 and other.samefile(path)


@pytest.mark.parametrize("kind", SHARING)
def test_name_that_was_added_after_the_copy_sees_the_rollback(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "file"
    path.write_text("old")
    store, backups = back_up(path, b"new")
    inode = path.stat().st_ino
    copy_file(path, b"new", backups=backups)
    assert path.stat().st_ino != inode
    with second_name(path, kind) as other:
        assert store.restore_files(*store.load()) == [] and other.read_text() == "old"


def test_half_overwritten_file_is_restored_but_an_edited_one_is_not(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "4m") as disk:
        disk.chmod(0o755)
        path = disk / "file"
        path.write_text("old")
        (disk / "other").hardlink_to(path)
        store, backups = back_up(path, DATA)
        with pytest.raises(Refused, match="its disk is full"):
            copy_file(path, DATA, backups=backups)
        assert path.read_bytes() not in (b"old", DATA)
        assert store.restore_files(*store.load()) == [] and (disk / "other").read_text() == "old"

        copy_file(path, b"new", backups=backups)
        path.write_text("edited")
        assert store.restore_files(*store.load()) == [str(path)] and path.read_text() == "edited"


def test_hard_link_is_refused_if_it_is_untrusted_or_gets_two_contents(tmp_path: Path) -> None:
    local, remote = tmp_path / "local", tmp_path / "remote"
    for folder in (local, remote):
        folder.mkdir(mode=0o755)
        (folder / "a").write_text(folder.name)
    (local / "b").write_text("different")
    (remote / "b").hardlink_to(remote / "a")
    with pytest.raises(Refused, match="copy only one of them"):
        copy_tree(local, remote)
    remote.chmod(0o777)
    with pytest.raises(Refused, match="other users could have made this hard link"):
        copy_file(remote / "a", b"new")
    assert (remote / "a").read_text() == "remote"


def test_interrupted_copy_of_many_files_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "local").mkdir()
    for number in range(100):
        (tmp_path / "local" / str(number)).write_text("text")
    with pytest.raises(Refused, match="incomplete"):
        copy_tree(tmp_path / "local", tmp_path / "remote", lambda data: data[:-1])
    assert [path.name for path in tmp_path.iterdir()] == ["local"]

    killed = FileWrite(
        plan_of(CopySource({"": tmp_path / "local"}), tmp_path / "remote"), None, tmp_path / "note"
    )
    killed.write(b"text" * 99)
    assert list(tmp_path.glob(".*"))
    asyncio.run(delete_leftovers(tmp_path / "note"))
    assert [path.name for path in tmp_path.iterdir()] == ["local"]
    killed.close()


def test_folder_is_not_copied_through_a_link_that_others_could_have_made(tmp_path: Path) -> None:
    for folder in ("local/sub", "remote", "elsewhere"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "local/sub/file").touch()
    (tmp_path / "remote/sub").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "remote").chmod(0o777)
    with pytest.raises(Refused, match="other users could have made this link"):
        copy_tree(tmp_path / "local", tmp_path / "remote")
    (tmp_path / "remote").chmod(0o755)
    copy_tree(tmp_path / "local", tmp_path / "remote")
    assert (tmp_path / "elsewhere/file").exists()


@pytest.mark.parametrize("nameless", [True, False], ids=["file without a name", "file system without such"])
@pytest.mark.slow_variants
def test_interrupted_copy_leaves_only_existing_file(
    tmp_path: Path, nameless: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not nameless:
        real = os.open

        def refusing(path: Any, flags: int, *more: Any, **how: Any) -> int:
            if flags & os.O_TMPFILE == os.O_TMPFILE:
                raise OSError(errno.EOPNOTSUPP, "not supported")
            return real(path, flags, *more, **how)

        monkeypatch.setattr(os, "open", refusing)
    path = tmp_path / "file"
    path.write_text("before")
    with pytest.raises(Refused):
        copy_file(path, DATA, transfer=lambda data: data[: 2**21])
    assert path.read_text() == "before" and list(tmp_path.iterdir()) == [path]
    copy_file(path, DATA)
    assert path.read_bytes() == DATA and list(tmp_path.iterdir()) == [path]


def test_invalid_target_path_is_refused_with_reason(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "file").touch()

    def refusal(path: Path, **more: Any) -> str:
        with pytest.raises(Refused) as refused:
            copy_file(path, b"x", **more)
        assert str(path) in refused.value.sentence
        return refused.value.code

    assert refusal(tmp_path / "no" / "file") == "no_directory"
    assert refusal(tmp_path / "file" / "file") == "no_directory"
    assert refusal(tmp_path / "folder") == "is_directory"
    os.mkfifo(tmp_path / "pipe")
    assert refusal(tmp_path / "pipe") == "not_a_file"
    assert refusal(tmp_path / "new", owner="nobody-of-that-name") == "no_user"


def test_full_disk_during_copy_leaves_existing_file(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    with small_disk(disk, "4m"):
        (disk / "file").write_text("before")

        def fill_disk(data: bytes) -> bytes:
            (disk / "other").write_bytes(bytes(2**21))
            return data

        with pytest.raises(Refused) as refused:
            copy_file(disk / "file", DATA, transfer=fill_disk)
        assert (refused.value.code, refused.value.sentence) == ("disk_full", f"{disk}/file: its disk is full")
        assert (disk / "file").read_text() == "before"
        assert sorted(path.name for path in disk.iterdir()) == ["file", "other"]
        with pytest.raises(Refused, match="bytes are free there"):
            copy_file(disk / "file", DATA)


def test_file_is_open_to_all_only_if_its_folders_are(tmp_path: Path) -> None:
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    assert not copy_file(closed / "file", b"x", mode=0o644)["open_to_all"]
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        assert copy_file(Path(file.name), b"x", mode=0o644)["open_to_all"]


def test_immutable_file_is_named_with_its_cure(tmp_path: Path) -> None:
    need("chattr", root=True)
    path = tmp_path / "resolv.conf"
    path.touch()
    if subprocess.run(["chattr", "+i", path], capture_output=True).returncode:
        pytest.skip("this file system has no immutable files")
    try:
        with pytest.raises(Refused, match="chattr -i"):
            copy_file(path, b"new")
    finally:
        subprocess.run(["chattr", "-i", path], check=True)


def test_link_into_a_missing_directory_names_that_directory(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "missing" / "file")
    with pytest.raises(Refused, match="missing; create it"):
        copy_file(tmp_path / "link", b"new")


def test_manifest_other_than_the_signed_one_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "signed").write_text("signed")
    (tmp_path / "other").write_text("other")
    signed, other = (CopySource({"": tmp_path / name}) for name in ("signed", "other"))
    with pytest.raises(RemoteError, match="differs from the signed one"):
        decode_manifest(other.manifest, signed.hash)
