"""What is missing, and what was taken away on purpose."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.host.disks.absences import HostState, KnownMount, evaluate_absence
from agent.host.disks.fstab import read_fstab

DATA = KnownMount("/srv/my-data", "/dev/sdb1", "ext4", "before")
POOL = KnownMount("/tank", "tank", "zfs", "before", is_pool=True, was_imported=True, is_cached=True)
HOST = HostState("now", 600, {DATA.mount}, {"tank"}, 9000)
UNIT = r"srv-my\x2ddata.mount"


def verdict(seen: KnownMount, **changed: object) -> str:
    found = evaluate_absence(seen, HOST._replace(**changed), 5)
    return "forgotten" if found is None else "missing" if found.missing_ms else "awaited"


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, "missing"),
        ({"up_s": 299}, "awaited"),
        ({"wanted": ()}, "forgotten"),
        ({"wanted": None}, "awaited"),
        ({"jobs": {"shutdown.target": "waiting"}}, "awaited"),
        ({"jobs": {UNIT: "running"}}, "awaited"),
        ({"jobs": {UNIT: "waiting", "systemd-fsck@dev-sdb1.service": "running"}}, "awaited"),
        ({"jobs": {UNIT: "waiting", "dev-sdb1.device": "running"}}, "missing"),
        ({"jobs": {"srv.mount": "running", "systemd-fsck@dev-sdc1.service": "running"}}, "missing"),
    ],
)
def test_file_system_is_missing_once_nothing_is_about_to_mount_it(changed: dict, expected: str) -> None:
    assert verdict(DATA, **changed) == expected


def test_what_was_missing_stays_so_over_a_boot() -> None:
    assert evaluate_absence(replace(DATA, missing_ms=3), HOST._replace(up_s=9), 5).missing_ms == 3


@pytest.mark.parametrize(
    ("seen", "changed", "expected"),
    [
        (POOL, {}, "missing"),
        (POOL, {"jobs": {"zfs-import-cache.service": "running"}}, "awaited"),
        (POOL, {"boot": "before"}, "forgotten"),
        (POOL, {"boot": "before", "jobs": {"shutdown.target": "waiting"}}, "awaited"),
        (POOL, {"cached": ()}, "forgotten"),
        (POOL, {"cached": (), "cache_age_s": 500}, "missing"),
        (replace(POOL, is_cached=False), {"cached": ()}, "missing"),
        (replace(POOL, was_imported=False), {"boot": "before"}, "missing"),
        (replace(POOL, was_imported=False), {"boot": "before", "cached": ()}, "forgotten"),
    ],
)
def test_pool_is_missing_unless_it_was_exported(seen: KnownMount, changed: dict, expected: str) -> None:
    assert verdict(seen, **changed) == expected


def test_fstab_as_people_write_it(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "link").symlink_to("/var/srv")
    lines = [
        b"# /dev/a /old ext4 rw",
        b"UUID=1\t/\text4\terrors=remount-ro 0 1\r",
        b"  /dev/b //boot/./ ext4 noatime,ro",
        b"/dev/c /my\\040caf\xe9/ xfs",
        b"/dev/d /usb auto noauto,user",
        b"nas:/a /nas nfs x-systemd.automount",
        b"/srv/a /again none bind",
        b"/swapfile none swap sw",
        b"/dev/e /swap swap defaults",
        b"/dev/f %s/link xfs nofail" % bytes(tmp_path),
        b"x",
    ]
    assert not read_fstab(tmp_path).named
    (tmp_path / "etc/fstab").write_bytes(b"\n".join(lines))
    wanted = read_fstab(tmp_path)
    assert wanted.always == {"/", "/boot", "/my caf\udce9", "/var/srv"}
    assert wanted.named - wanted.writable == {"/boot"}
