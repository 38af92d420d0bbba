"""Changes of files, from two states of their folder."""

import pytest
from msgspec.structs import replace

from agent.host.changes.change import Change
from agent.host.changes.files import SINGLE_MAX, FileState, compare_folder, is_tracked

OLD = FileState(1, 812, 0o100644, 0, 0)


def compare(folder: str, before: dict[str, FileState], after: dict[str, FileState]) -> list[Change]:
    return list(
        compare_folder(folder, before, after, dict.fromkeys(after, 5), 9, lambda uid, gid: f"{uid}:{gid}")
    )


def test_new_changed_and_removed_files_are_listed_with_their_times() -> None:
    longer, other_owner = replace(OLD, size=900), replace(OLD, uid=33)
    before = {"same": OLD, "longer": OLD, "owner": OLD, "gone": OLD}
    assert compare("/etc", before, {"same": OLD, "longer": longer, "owner": other_owner, "new": OLD}) == [
        Change(9, "file", "/etc/gone", "812 bytes, 0:0, mode 644", None),
        Change(5, "file", "/etc/longer", "812 bytes", "900 bytes"),
        Change(5, "file", "/etc/new", None, "812 bytes, 0:0, mode 644"),
        Change(5, "file", "/etc/owner", "812 bytes, 0:0, mode 644", "812 bytes, 33:0, mode 644"),
    ]


@pytest.mark.parametrize(
    ("folder", "name", "after"),
    [
        ("/etc/systemd/system", "web.service", "812 bytes, 0:0, mode 644"),
        ("/etc/systemd/system/web.service.d", "limits.conf", "limits.conf: 812 bytes, 0:0, mode 644"),
        (
            "/etc/systemd/system/multi-user.target.wants",
            "web.service",
            "enabled for multi-user.target",
        ),
    ],
)
def test_each_file_of_a_unit_is_a_change_of_that_unit(folder: str, name: str, after: str) -> None:
    assert compare(folder, {}, {name: OLD}) == [Change(5, "unit", "web.service", None, after)]


def test_many_changes_in_one_folder_are_one() -> None:
    after = {str(number): OLD for number in range(SINGLE_MAX + 1)}
    (change,) = compare("/etc/ssl/certs", {}, after)
    assert (change.kind, change.subject, change.after) == ("file", "/etc/ssl/certs", "21 files, 21 changed")


def test_files_that_programs_write_for_a_moment_are_left_out() -> None:
    passing = (
        ".web.conf.swp",
        "web.conf~",
        "4913",
        "ld.so.cache",
        "passwd-",
        "x.dpkg-new",
        ".#x",
        "sedAbC123",
    )
    assert not any(map(is_tracked, passing))
    assert all(
        map(is_tracked, ("web.conf", "passwd", "hosts", "resolv.conf", "sed.conf", "x.conf.dpkg-dist"))
    )
