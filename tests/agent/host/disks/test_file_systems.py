"""Which of a host's mounts are file systems that can fill up."""

import pytest

from agent.host.disks.file_systems import FileSystem, file_systems, is_mounted_read_only
from agent.system.files.mounts import Mount

CONTAINER = "ab" * 32


def host(*mounts: str, ignored: tuple[str, ...] = ()) -> list[FileSystem]:
    """Each mount is `PATH KIND SOURCE NUMBER [ROOT]`, and lies on the first."""
    table = [
        Mount(*each.split())._replace(id=str(at), parent="1" if at > 1 else "0")
        for at, each in enumerate(mounts, 1)
    ]
    return file_systems(table, ignored)


def paths(*mounts: str, ignored: tuple[str, ...] = ()) -> set[str]:
    return {each.path for each in host("/ ext4 /dev/sda1 8:1", *mounts, ignored=ignored)}


@pytest.mark.parametrize(
    "mount",
    [
        "/run tmpfs tmpfs 0:2",
        "/run/media/ops/stick vfat /dev/sdb1 8:17",
        "/dev/shm tmpfs tmpfs 0:2",
        "/snap/core/1 squashfs /dev/loop0 7:0",
        "/net autofs systemd-1 0:2",
        "/var/lib/lxcfs fuse.lxcfs lxcfs 0:2",
        f"/srv/docker/overlay2/{CONTAINER}/merged overlay overlay 0:2",
        f"/srv/docker/containers/{CONTAINER}/mounts/shm tmpfs shm 0:2",
        "/var/lib/kubelet/pods/1/volumes/token tmpfs tmpfs 0:2",
        "/var/lib/incus/devlxd tmpfs tmpfs 0:2",
        "/a ext4 /dev/sda1 8:1 /srv/a",
        "/var/lib/kubelet/pods/1/volumes/a ext4 /dev/sda1 8:1 /srv/a",
        f"/var/lib/docker/devicemapper/mnt/{CONTAINER} xfs /dev/mapper/docker-1 253:7",
        "/tank/.zfs/snapshot/monday zfs tank@monday 0:2",
    ],
)
def test_mount_that_cannot_fill_up_by_itself_is_left_out(mount: str) -> None:
    assert paths(mount) == {"/"}


@pytest.mark.parametrize(
    "mount",
    [
        "/tmp tmpfs tmpfs 0:2",
        "/running xfs /dev/sdb1 8:17",
        "/var/lib/docker xfs /dev/sdb1 8:17",
        "/var/lib/containers/storage xfs /dev/sdb1 8:17",
        "/var/lib/incus/storage-pools/default btrfs /dev/loop1 0:2",
        "/var/lib/docker/volumes/db/_data ext4 /dev/sdb1 8:17",
        "/mnt/nas nfs4 nas:/export 0:2",
    ],
)
def test_mount_that_can_fill_up_is_listed(mount: str) -> None:
    assert paths(mount) == {"/", mount.split()[0]}


def test_root_counts_whatever_its_type_unless_it_is_an_image() -> None:
    assert [each.path for each in host("/ overlay overlay 0:1")] == ["/"]
    assert host("/ erofs /dev/sda1 8:1") == []


def test_file_system_goes_by_the_mount_of_its_top_folder() -> None:
    assert paths("/a xfs /dev/sdb1 8:17 /photos", "/mnt/data xfs /dev/sdb1 8:17") == {"/", "/mnt/data"}
    assert paths("/var/log btrfs /dev/sdb 0:9 /@log", "/home btrfs /dev/sdb 0:9 /@home") == {"/", "/home"}
    assert paths("/run tmpfs tmpfs 0:2", "/home tmpfs tmpfs 0:2 /systemd/inaccessible/dir") == {"/"}
    assert paths("/a cifs //nas/all 0:8", "/b cifs //nas/all 0:9") == {"/", "/a"}


def test_pool_of_zfs_is_one_file_system() -> None:
    _, tank = host(
        "/ ext4 /dev/sda1 8:1", "/a zfs tank/a 0:3", "/mnt/tank zfs tank 0:2", "/b zfs tank/a 0:3 /b"
    )
    assert (tank.path, tank.device, sorted(tank.probe_paths)) == ("/mnt/tank", "tank", ["/a", "/mnt/tank"])


def test_ignored_file_system_is_left_out_with_all_its_mounts() -> None:
    mounts = "/mnt/archive xfs /dev/sdb1 8:17", "/a xfs /dev/sdb1 8:17 /a", "/media/x vfat /dev/sdc1 8:33"
    assert paths(*mounts, ignored=("/mnt/archive/", "/media/*")) == {"/"}
    assert paths(*mounts, ignored=("/dev/sdc1", "/mnt")) == {"/", "/mnt/archive"}


def test_shares_and_what_is_below_them_may_hang() -> None:
    found = host(
        "/ ext4 /dev/sda1 8:1",
        "/a fuse.sshfs ops@nas:/x 0:2",
        "/b fuse.mergerfs a:b 0:3",
        "/c fuseblk /dev/sdb 8:16",
    )
    assert [(each.may_hang, each.is_share, each.is_local) for each in found] == [
        (False, False, True), (True, True, False), (True, False, False), (True, False, True),
    ]  # fmt: skip
    table = [Mount("/", "ext4", "a", "1", id="1"), Mount("/n", "nfs", "n:/", "2", id="2", parent="1")]
    assert file_systems([*table, Mount("/n/disk", "xfs", "b", "3", id="3", parent="2")])[2].may_hang


def test_read_only_mount_of_a_sandbox_does_not_count() -> None:
    writable = Mount("/", "ext4", "/dev/sda1")
    sandboxed = FileSystem((writable._replace(is_read_only=True),), may_hang=False)
    assert not is_mounted_read_only(sandboxed, [writable]) and is_mounted_read_only(
        sandboxed, sandboxed.mounts
    )
