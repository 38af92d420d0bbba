"""Runs the host's readers as root, and then as a user whom the kernel really denies access."""

import asyncio
import contextlib
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.host import access_probes, access_watch
from agent.host.access_history import AccessHistory
from agent.host.changes.host_watch import FULL_SCAN
from agent.host.disks import disk_watch, missing_watch
from agent.host.disks.absences import KnownMount
from agent.host.services.containers import engine_sockets
from agent.host.services.systemd import journalctl, systemd_dbus, user_units
from agent.protocol.lists.listing import Query
from agent.system.platform.privileges import acl_grant, agent_user, group_grant
from agent.system.processes.process_id import boot_id
from tests.agent.host.changes.test_host_watch import Host
from tests.agent.host.disks.test_disk_watch import Facts
from tests.agent.host.hardware.fake_host import FakeHost
from tests.needs import need

pytestmark = pytest.mark.real_time

NOBODY = 65534
ROOT_MOUNT = "1 0 8:1 / / rw - ext4 /dev/root rw\n"


@contextlib.contextmanager
def unprivileged() -> Iterator[None]:
    os.setresuid(NOBODY, NOBODY, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


@pytest.fixture
def folder() -> Iterator[Path]:
    """Returns a folder that everyone may use, with a subfolder `private` that only root may enter."""
    need(root=True)
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o777)
        Path(name, "private").mkdir(mode=0o700)
        yield Path(name)


def poll_disks(root: Path, facts: Facts):
    """Returns (states by mount point, gaps by subject) of a newly started agent."""

    async def poll():
        watch = disk_watch.DiskWatch(facts, ["/"], str, lambda text: None, root=root)
        try:
            report = await watch.report(Query())
        finally:
            await watch.close()
        return {row.mount: row.state for row in report.rows}, {gap.source: gap for gap in report.unread}

    return asyncio.run(poll())


def test_disk_below_private_folder_is_a_gap_but_images_and_container_mounts_are_not(folder):
    disk = folder / "private/data"
    disk.mkdir()
    table = f"{ROOT_MOUNT}2 1 8:2 / {disk} rw - ext4 /dev/data rw\n"
    table += f"3 1 7:0 / {folder}/private/image ro - ext4 /dev/loop0 ro\n"
    table += f"4 1 0:9 / {folder}/private/{'a' * 64}/shm rw - tmpfs shm rw\n"
    FakeHost(folder).write({"proc/self/mountinfo": table})
    facts = Facts()
    assert list(poll_disks(folder, facts)[0]) == [str(disk)]
    with unprivileged():
        states, gaps = poll_disks(folder, facts)
        grant = f"`setfacl -m u:{agent_user()}:x {folder}/private`"
    (gap,) = gaps.values()
    assert (states, gap.source, gap.is_absent, gap.is_denied) == ({}, str(disk), True, True)
    assert gap.reason.endswith(grant)


@pytest.mark.parametrize(
    ("cover", "is_mounted"),
    [
        ("", True),
        ("3 1 0:5 /systemd/inaccessible/dir {home} ro - tmpfs tmpfs rw\n", True),
        ("3 1 0:6 / {home} ro - tmpfs tmpfs ro\n", True),
        ("3 1 8:1 {home} {home} ro - ext4 /dev/root rw\n", False),
    ],
    ids=["not propagated", "ProtectHome=yes", "ProtectHome=tmpfs", "ProtectHome=read-only"],
)
def test_disk_behind_sandbox_is_missing_only_if_process_1_lacks_it(folder, monkeypatch, cover, is_mounted):
    monkeypatch.setattr(missing_watch, "uptime_ms", lambda: 10**7)
    home = str(folder)
    without = f"{ROOT_MOUNT}5 1 0:5 / /run rw - tmpfs tmpfs rw\n"
    mounted = f"{without}2 1 8:2 / {home} rw - ext4 /dev/home rw\n"
    host = FakeHost(folder)
    host.write({"proc/self/mountinfo": mounted, "etc/fstab": f"/dev/home {home} ext4 defaults\n"})
    facts = Facts()
    poll_disks(folder, facts)
    host.write({"proc/self/mountinfo": without + cover.format(home=home)})
    host.write({"proc/1/mountinfo": mounted if is_mounted else without})
    states, gaps = poll_disks(folder, facts)
    assert (states, list(gaps)) == (({}, [home]) if is_mounted else ({home: "missing"}, []))


def test_disk_below_private_tmp_is_a_gap_without_process_1(folder):
    table = f"{ROOT_MOUNT}2 1 8:2 / /var/tmp/big rw - ext4 /dev/big rw\n"
    table += "3 1 8:1 /var/tmp/systemd-private-1/tmp /var/tmp rw - ext4 /dev/root rw\n"
    FakeHost(folder).write({"proc/self/mountinfo": table})
    states, gaps = poll_disks(folder, Facts())
    assert (states, list(gaps)) == ({}, ["/var/tmp/big"])


def test_losing_and_gaining_access_to_files_is_no_change(folder):
    host = Host(folder)
    keys = host.etc / "keys"
    (keys / "old").mkdir(parents=True)
    keys.chmod(0o700)
    for file in (keys / "old/key", folder / "private/target"):
        file.write_text("1")
    (host.etc / "link").symlink_to(folder / "private/target")

    def restart():
        host.watch.close()
        host.watch = host.start()
        return host.look(FULL_SCAN)

    assert restart() == []
    os.chown(folder / "host.state", NOBODY, -1)
    with unprivileged():
        assert (restart(), host.watch.private_folders()) == ([], [str(keys)])
    for mode, private in ((0o755, []), (0o744, [str(keys)])):
        keys.chmod(mode)
        with unprivileged():
            assert (host.look(), host.watch.private_folders()) == ([], private)
    assert restart() == []
    (keys / "old/key").write_text("12")
    assert host.look() == [("file", "keys/old/key")]
    host.watch.close()


def test_private_runtime_folder_keeps_system_bus_and_only_the_real_engine_is_a_gap(folder, monkeypatch):
    monkeypatch.delenv("DOCKER_HOST")
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={folder}/bus")
    monkeypatch.setattr(engine_sockets, "DOCKER", ())
    monkeypatch.setattr(engine_sockets, "PODMAN", folder / "private/podman.sock")
    for module in (systemd_dbus, engine_sockets):
        monkeypatch.setattr(module, "runtime_folder", lambda: folder / "private/65534")
    with socket.socket(socket.AF_UNIX) as bus:
        bus.bind(f"{folder}/bus")
        with unprivileged():
            buses = asyncio.run(systemd_dbus.find_buses())
            (gap,) = engine_sockets.find_engines().gaps
    assert [each.own for each in buses] == [False]
    assert (gap.source, gap.is_denied) == ("podman", True)


@pytest.mark.parametrize("has_systemd", [True, False])
def test_missing_system_bus_is_a_gap_only_with_systemd(folder, monkeypatch, has_systemd):
    monkeypatch.delenv("DBUS_SYSTEM_BUS_ADDRESS")
    monkeypatch.setattr(systemd_dbus, "_existing_buses", list)
    monkeypatch.setattr(access_watch, "SYSTEMD_MARK", str(folder / "none"))
    monkeypatch.setattr(access_watch, "name_of", lambda pid: "systemd" if has_systemd else "init")
    watch = access_watch.AccessWatch(is_read_only=False)
    asyncio.run(watch.refresh((), has_ping_checks=False, force=True))
    assert [gap.source for gap in watch.unread()] == (["systemd"] if has_systemd else [])


def test_probes_report_only_hidden_sources_that_the_host_has(folder, monkeypatch):
    monkeypatch.delenv("DOCKER_HOST")
    monkeypatch.setattr(access_probes, "PROC", folder / "proc")
    monkeypatch.setattr(journalctl, "JOURNAL_FOLDERS", (folder / "journal",))
    monkeypatch.setattr(user_units, "LINGER", folder / "linger")

    monkeypatch.setattr(access_watch, "MAX_AGE_S", 0)
    watch = access_watch.AccessWatch(is_read_only=True)

    def denied(*known, force=True):
        with unprivileged():
            asyncio.run(watch.refresh(known, has_ping_checks=False, force=force))
        return {gap.source for gap in watch.unread()} - {"systemd"}

    host = FakeHost(folder)
    host.write({"proc/1/stat": "1 (init)", "journal/id/system.journal": ""})
    host.write({"proc/7/comm": "dockerd", "proc/7/status": "Uid:\t0\nNSpid:\t7\t2\n"})  # in a guest
    assert denied() == set()

    host.write({"proc/8/comm": "conmon", "proc/8/status": "Uid:\t0\nNSpid:\t8\n", "linger/root": ""})
    host.write({"proc/9/comm": "dockerd", "proc/9/status": "Uid:\t1000\nNSpid:\t9\n"})
    for name in ("proc/1", "journal/id"):
        (folder / name).chmod(0o700)
    assert "podman" not in denied(force=False), "an idle poll reads all processes"
    assert denied() == {"podman", "containers", "systemd of root", "processes", "journal"}
    assert "podman" not in denied("podman", force=False)


def test_grants_for_the_container_never_name_its_shared_user(monkeypatch):
    monkeypatch.setenv("QD_CONTAINER", "1")
    assert acl_grant("x", "/my files") == f"`setfacl -m g:{os.getegid()}:x '/my files'`"
    assert group_grant("root").startswith("add 0 to `group_add`")


@pytest.mark.parametrize(("flags", "sees_init"), [("rw", True), ("ro", True), ("rw", False)])
def test_subvolume_mounted_on_its_own_folder_is_not_missing_after_an_upgrade(
    folder, monkeypatch, flags, sees_init
):
    monkeypatch.setattr(missing_watch, "uptime_ms", lambda: 10**7)
    table = f"{ROOT_MOUNT}2 1 8:1 /opt /opt {flags} - btrfs /dev/root rw\n"
    host = FakeHost(folder)
    host.write({"proc/self/mountinfo": table, "proc/1/mountinfo": table if sees_init else ""})
    host.write({"etc/fstab": f"/dev/root /opt btrfs subvol=opt,{flags}\n"})
    facts = Facts()
    facts.set(missing_watch.FACT, {"/opt": KnownMount("/opt", "/dev/root", "btrfs", boot_id())})
    assert poll_disks(folder, facts) == ({}, {})


def test_share_that_denies_root_is_no_gap(folder, monkeypatch):
    table = f"{ROOT_MOUNT}2 1 0:9 / /home/ann/share rw - nfs4 nas:/ann rw\n"
    stat = "#!/bin/sh\necho 'stat: /home/ann/share: Permission denied' >&2\n"
    FakeHost(folder).write({"proc/self/mountinfo": table, "stat": stat})
    (folder / "stat").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder))
    assert poll_disks(folder, Facts()) == ({}, {})


def test_private_podman_of_root_is_not_taken_for_the_rootless_podman(folder, monkeypatch):
    monkeypatch.delenv("DOCKER_HOST")
    monkeypatch.setattr(engine_sockets, "DOCKER", ())
    monkeypatch.setattr(engine_sockets, "PODMAN", folder / "private/podman.sock")
    monkeypatch.setattr(engine_sockets, "runtime_folder", lambda: folder)
    history = AccessHistory(Facts(), NOBODY, "")
    history.record(["podman"])
    with unprivileged():
        (gap,) = history.classify(engine_sockets.find_engines().gaps)
    assert (gap.source, gap.is_absent) == ("containers", True)
