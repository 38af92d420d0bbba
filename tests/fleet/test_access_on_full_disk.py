"""Tests revocations and lock-outs while the disk of a host is full or read-only."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.machines import Machine, Site, address, lock_out, role_at, wait_for_role
from tests.fleet.test_state_disk import fill, remount
from tests.fleet.theft import assert_locked_out, mesh_keys
from tests.needs import small_disk

pytestmark = pytest.mark.fleet


@pytest.fixture
def disk(site: Site) -> Iterator[Path]:
    """The disk that holds the configuration and state of `web-2`. As on a real host, its run files are elsewhere."""
    with small_disk(site.folder / "web-2", "24m") as disk:
        (site.folder / "run").mkdir(mode=0o700)
        (disk / "run").symlink_to(site.folder / "run")
        yield disk


def fill_completely(host: Machine, disk: Path) -> None:
    for piece in host.files.state.glob("*/*/reserve*"):
        piece.unlink()
    fill(disk)


@pytest.mark.parametrize("fault", ["full", "full without a reserve", "read-only"])
def test_revoked_key_is_refused_and_stays_revoked(site: Site, disk: Path, fault: str) -> None:
    desk = site.desk
    web_1, web_2 = site.deploy("web-1", "web-2")
    via_web_1 = ("--via", address(web_1.own))
    key = site.new_key("former")
    desk.grant(key, "admin")
    wait_for_role([web_2.own], key, "admin")
    if fault == "full":
        fill(disk)
    elif fault == "full without a reserve":
        fill_completely(web_2, disk)
    else:
        web_2.own.stop()
        remount(disk, "ro")
        web_2.own.start()
        wait_for_role([web_2.own], key, "admin")

    done = desk.qd("operators", "revoke", "former", *via_web_1)

    is_stored = fault == "full"  # the reserve has room for the record
    assert (done.returncode, "web-2 hasn't stored" in done.stderr) == ((0, False) if is_stored else (1, True))

    wait_for_role([web_2.own], key, None)
    assert role_at(web_2.own, desk.key) == "admin"
    web_2.own.stop()
    web_2.own.start()
    wait_for_role([web_2.own], key, None)


def test_lock_out_completes_on_a_full_disk(site: Site, disk: Path) -> None:
    desk = site.desk
    web_1, web_2 = site.deploy("web-1", "web-2")
    copy = site.copy(desk)
    fill(disk)

    report = lock_out(desk, "operators", "revoke", "desk", "--via", address(web_1.own))

    assert report["hosts"] == ["web-1", "web-2"]
    assert_locked_out([copy], [web_1.own, web_2.own])
    assert mesh_keys(web_2) == mesh_keys(desk)
