"""Real file systems in loop files and a real FUSE mount, watched as an agent does, and compared with `df` and `du`."""

import asyncio
import ctypes
import os
import re
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import psutil
import pytest

from agent.host.disks import disk_watch, mount_view, space_probes
from agent.host.disks.disk_watch import DiskWatch
from agent.host.disks.file_systems import FileSystem, file_systems
from agent.host.disks.folder_sizes import read_sizes
from agent.host.disks.space import Space
from agent.host.disks.walk_request import SizesRequest
from agent.protocol.lists.disks import ListedDisk
from agent.protocol.lists.listing import Query
from agent.system.files.mounts import Mount
from tests.needs import loop_disk, need

pytestmark = pytest.mark.real_time

Look = Callable[[], Awaitable[list[ListedDisk]]]


class Facts(dict[str, object]):
    """Stands for the journal."""

    def get(self, key: str, default: Any = None, kind: object = None) -> Any:
        return super().get(key, default)

    set = dict.__setitem__


@pytest.fixture
def watch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Callable[[Look], Awaitable[None]]], None]:
    """Runs a test that looks at the file systems in its own folder."""

    def ours(*given: Any) -> list[FileSystem]:
        return [each for each in file_systems(*given) if each.path.startswith(f"{tmp_path}/")]

    monkeypatch.setattr(mount_view, "file_systems", ours)
    for name, value in {
        "FRESH_S": -1,
        "RESPONSE_WAIT_S": 60,
        "FIRST_WAIT_S": 60,
    }.items():
        monkeypatch.setattr(disk_watch, name, value)
    monkeypatch.setattr(
        "agent.host.disks.file_systems._SYSTEM", re.compile("/proc")
    )  # the folder may be in /dev/shm

    async def run(test: Callable[[Look], Awaitable[None]]) -> None:
        disks = DiskWatch(cast(Any, Facts()), (), str, lambda text: None)

        async def look() -> list[ListedDisk]:
            return list((await disks.report(Query())).rows)

        try:
            await test(look)
        finally:
            await disks.close()

    return lambda test: asyncio.run(run(test))


def output(*words: str | Path) -> str:
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout


def allocate(file: Path, size: int) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("wb") as opened:
        os.posix_fallocate(opened.fileno(), 0, size)


@pytest.mark.parametrize(("kind", "megabytes"), [("ext4", 32), ("xfs", 300), ("btrfs", 256)])
def test_real_file_system_is_listed_once_as_df_counts_it_until_it_turns_read_only(
    tmp_path: Path, watch: Any, kind: str, megabytes: int
) -> None:
    async def test(look: Look) -> None:
        (empty,) = await look()
        assert (empty.mount, empty.fstype, empty.state) == (str(disk), kind, "ok") and empty.free_bytes
        allocate(disk / "logs/web/access.log", empty.free_bytes * 93 // 100)
        output("sync", "-f", disk)
        (full,) = await look()
        size, free, used, inodes = output("df", "-B1", "--output=size,avail,pcent,ipcent", disk).split()[-4:]
        assert (full.state, full.size_bytes, full.free_bytes) == ("full", int(size), int(free))
        assert full.used == pytest.approx(int(used[:-1]) / 100 - 0.005, abs=0.0051), "df rounds up"
        assert full.inodes_used == (
            None if inodes == "-" else pytest.approx(int(inodes[:-1]) / 100, abs=0.01)
        )

        largest = read_sizes(SizesRequest(str(disk), 5, 60)).entries[0]
        assert (largest.path, largest.mostly) == (f"{disk}/logs", f"{disk}/logs/web")
        assert largest.size_bytes == int(output("du", "-sxB1", disk / "logs").split()[0])

        output("mount", "-o", "remount,ro", disk)
        assert [row.state for row in await look()] == ["read_only"]

    with loop_disk(tmp_path / "data", kind, megabytes) as disk:
        for folder in (disk / "inner", tmp_path / "again"):
            folder.mkdir()
        output("mount", "--bind", disk / "inner", tmp_path / "again")
        try:
            watch(test)
        finally:
            output("umount", "-l", tmp_path / "again")


def test_mount_whose_server_is_silent_or_gone_hangs_and_keeps_one_process(
    tmp_path: Path, watch: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    need(root=True)
    monkeypatch.setattr(space_probes, "PATH_TIMEOUT_S", 0.2)
    (share := tmp_path / "share").mkdir()
    if not Path("/dev/fuse").exists():
        pytest.skip("this kernel has no FUSE")

    async def test(look: Look) -> None:
        for _ in range(3):
            assert [(row.state, row.share, row.used) for row in await look()] == [("hanging", True, None)]
        assert len([each for each in psutil.Process().children() if each.name() == "stat"]) <= 1
        assert read_sizes(SizesRequest(str(tmp_path), 5, 60)).entries == [], "a walk doesn't touch it"
        server.close()
        async with asyncio.timeout(60):
            while "transport endpoint is not connected" not in str((await look())[0].reason):  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    with Path("/dev/fuse").open("r+b", buffering=0) as server:
        options = f"fd={server.fileno()},rootmode=40000,user_id=0,group_id=0".encode()
        if ctypes.CDLL(None).mount(b"ops@nas:/all", bytes(share), b"fuse.sshfs", ctypes.c_ulong(0), options):
            pytest.skip("may not mount a file system here")
        try:
            watch(test)
        finally:
            server.close()
            output("umount", "-l", share)


def test_shares_are_asked_together_and_pools_by_zfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The mounts are folders, and `zfs` is a script: this kernel has neither NFS nor ZFS."""
    (zfs := tmp_path / "zfs").write_text(
        "#!/bin/sh\nprintf '%s\\t%s\\t%s\\t1\\t0\\t0\\n' tank 950 50 vms 7 3\n"
    )
    zfs.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    for limit in ("BATCH_TIMEOUT_S", "PATH_TIMEOUT_S"):
        monkeypatch.setattr(space_probes, limit, 60)
    shares = [
        FileSystem((Mount(path, "nfs4", f"nas:{path}"),), True) for path in ("/", str(tmp_path), "/gone")
    ]
    pools = file_systems([Mount("/usr", "zfs", "tank/usr")], (), ("tank", "vms"))
    assert [each.path for each in pools] == ["/usr", "vms"]

    async def ask() -> list[list[space_probes.ProbeResult]]:
        probes = space_probes.SpaceProbes()
        return [[answer for _, answer in await probes.probe([*shares, *pools])] for _ in range(2)]

    for root, own, gone, tank, vms in asyncio.run(ask()):
        for answer, path in ((root, "/"), (own, tmp_path)):
            assert isinstance(answer, Space) and answer.size_bytes == psutil.disk_usage(str(path)).total
        assert (gone, tank._replace(id=0), vms) == (
            space_probes.Unknown(""),
            Space(1000, 950, 50),
            Space(10, 7, 3),
        )


def test_rows_stay_while_the_mounts_or_their_space_can_not_be_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (table := tmp_path / "proc/self/mountinfo").write_text(f"30 1 0:99 / {tmp_path} rw - nfs4 nas:/data rw\n")
    monkeypatch.setattr("agent.host.disks.file_systems._SYSTEM", re.compile("/proc"))
    for name, value in {"FRESH_S": -1, "RESPONSE_WAIT_S": 60, "FIRST_WAIT_S": 60}.items():
        monkeypatch.setattr(disk_watch, name, value)

    async def main() -> None:
        disks = DiskWatch(cast(Any, Facts()), (), str, lambda text: None, root=tmp_path)
        assert not (await disks.report(Query())).unread
        table.unlink()
        monkeypatch.setattr(space_probes, "STAT", (str(tmp_path / "no-stat"),))
        report = await disks.report(Query())
        assert [row.mount for row in report.rows] == [str(tmp_path)]
        assert [each.source for each in report.unread] == ["mounts", str(tmp_path)]
        await disks.close()

    asyncio.run(main())
