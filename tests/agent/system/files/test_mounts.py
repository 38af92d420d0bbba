from pathlib import Path

import pytest

from agent.system.files import mounts
from agent.system.files.mounts import Mount, on_local_disks, parse_mounts, visible_mounts


def test_paths_on_network_disks_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the list of mounts is replaced: a dead network mount can't be had in a test."""
    kinds = [("/", "ext4"), ("/srv/share", "nfs4"), ("/srv/share/disk", "xfs"), ("/home", "autofs")]
    monkeypatch.setattr(mounts, "read_mounts", lambda: [Mount(place, kind, "") for place, kind in kinds])
    paths = [
        Path(path) for path in ("/srv/share/a/b", "/srv/share/disk/a", "/srv/shared", "/home/ops/x", "/")
    ]
    assert on_local_disks(paths) == [Path("/srv/share/disk/a"), Path("/srv/shared"), Path("/")]


def test_mount_under_another_one_is_not_visible() -> None:
    table = b"""\
20 1 8:1 / / rw - ext4 root rw
21 20 8:2 / /srv/a rw - ext4 under-a-folder-above rw
22 20 8:3 / /srv rw - ext4 srv rw
23 20 0:4 / /home rw - autofs under-its-mount rw
24 23 0:5 / /home rw - nfs4 home rw
25 22 8:6 / /srv/b rw - ext4 b rw
"""
    assert [each.source for each in visible_mounts(parse_mounts(table))] == ["root", "srv", "home", "b"]


@pytest.mark.parametrize(
    ("own", "of_all", "read_only"),
    [("rw", "rw,errors=remount-ro", (False, False)), ("ro,noatime", "rw", (True, False)),
     ("rw", "ro", (True, True)), ("rw", "rw,errors=remount-ro,emergency_ro", (True, True))],
)  # fmt: skip
def test_mount_is_read_only_by_itself_or_by_its_file_system(own: str, of_all: str, read_only: object) -> None:
    (mount,) = parse_mounts(f"20 1 8:1 / / {own} shared:1 - ext4 /dev/sda1 {of_all}".encode())
    assert (mount.is_read_only, mount.is_all_read_only) == read_only
