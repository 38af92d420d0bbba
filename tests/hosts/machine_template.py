"""Builds the system of the test machine from Debian's packages, once for each release: a host's template with a kernel,
a boot loader and the programs for disks."""

import re
import shutil
from pathlib import Path

from tests.hosts.downloads import debian_template, folder_for, made_once, run

SUITES = {"debian-12": "bookworm", "debian-13": "trixie"}
WITH_ZFS = "trixie"
"""Debian has OpenZFS only as source, and compiling it takes longer than all the rest. One kernel has to do."""
PACKAGES = (
    "udev kmod initramfs-tools zstd grub-pc-bin e2fsprogs xfsprogs btrfs-progs mdadm lvm2 smartmontools"
)
NEW_KERNEL = "srv/new-kernel.deb"
"""The newest kernel of the release. The machine runs the one before."""
FILES = {
    "etc/fstab": "/dev/vda / ext4 errors=remount-ro 0 1\n",
    "etc/initramfs-tools/conf.d/small": "MODULES=list\nRESUME=none\n",
    "etc/initramfs-tools/modules": "virtio_pci\nvirtio_blk\next4\n",
    "usr/sbin/policy-rc.d": "#!/bin/sh\nexit 101\n",
    "srv/grub.cfg": (
        "search.file /vmlinuz root\n"
        "linux /vmlinuz root=/dev/vda ro console=ttyS0 loglevel=4 panic=5 net.ifnames=0 no_timer_check mitigations=off\n"
        "initrd /initrd.img\nboot\n"
    ),
}
BOOT_LOADER = "boot/grub.img"
"""QEMU starts this. It boots `/vmlinuz`, which Debian links to the newest kernel."""
INSTALL = "apt-get -qy install --no-install-recommends"
FINISH = f"""\
grub-mkimage -O i386-pc -p / -c /srv/grub.cfg -o /{BOOT_LOADER} biosdisk ext2 search_fs_file linux boot
systemctl disable smartmontools.service
# The system is deployed as a container, where these units would fail and raise alerts.
for unit in systemd-remount-fs zfs-load-module; do
  printf '[Unit]\\nConditionVirtualization=!container\\n' |
    install -D -m 644 /dev/stdin /etc/systemd/system/$unit.service.d/tests.conf
done
apt-get clean; rm /usr/sbin/policy-rc.d
"""
BUILD_ZFS = f"""\
{INSTALL} linux-headers-$(ls /lib/modules) zfs-dkms
cd /lib/modules; tar -cf /modules.tar */updates
"""


def _in_system(root: Path, script: str) -> str:
    """Runs a script in a system, with this machine's way to Debian's packages."""
    shutil.copy("/etc/resolv.conf", root / "etc/resolv.conf")
    shutil.copy("/etc/hosts", root / "etc/hosts")
    inside = 'mount -t proc proc "$0/proc"; mount --rbind /dev "$0/dev"; chroot "$0" sh -ec "$1"'
    return run("unshare", "-m", "env", "DEBIAN_FRONTEND=noninteractive", "sh", "-ec", inside, root, script)


def _kernels(root: Path) -> list[str]:
    """Returns the packages of the usual kernels, oldest first."""
    names = _in_system(root, "apt-cache pkgnames linux-image- | sort -V").split()
    return [name for name in names if re.fullmatch(r"linux-image-[\d.]+[-+]\w+-amd64", name)]


def _base(suite: str) -> Path:
    def make(folder: Path) -> None:
        run("cp", "-a", debian_template(suite), folder)
        for name, text in FILES.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        (folder / "usr/sbin/policy-rc.d").chmod(0o755)
        _in_system(
            folder,
            f"sed -i 's/ main$/ main contrib/' /etc/apt/sources.list; apt-get update; {INSTALL} {PACKAGES}",
        )
        *_, old, new = _kernels(folder)
        # Unpacked here, where it takes seconds: the emulated processor would need minutes.
        repack = (
            f"dpkg-deb -R {new}_*.deb tree; dpkg-deb -Znone -b tree /{NEW_KERNEL}; rm -r tree {new}_*.deb"
        )
        _in_system(folder, f"{INSTALL} {old}; cd /tmp; apt-get download {new}; {repack}")

    return made_once(
        folder_for(f"machine-base-{suite}", f"{debian_template(suite).name} {PACKAGES} {FILES}"), make
    )


def _zfs_modules(base: Path) -> Path:
    """Returns an archive with OpenZFS for the kernel of a system, which stays without a compiler."""

    def make(folder: Path) -> None:
        folder.mkdir()
        run("cp", "-a", base, folder / "system")
        _in_system(folder / "system", BUILD_ZFS)
        shutil.move(folder / "system/modules.tar", folder)
        shutil.rmtree(folder / "system")

    return made_once(folder_for("zfs", base.name), make) / "modules.tar"


def machine_template(suite: str) -> Path:
    """Returns the folder with the system."""
    base = _base(suite)

    def make(folder: Path) -> None:
        run("cp", "-a", base, folder)
        if suite == WITH_ZFS:
            run("tar", "-xf", _zfs_modules(base), "-C", folder / "usr/lib/modules")
            _in_system(folder, f"depmod $(ls /lib/modules); {INSTALL} zfsutils-linux")
        _in_system(folder, FINISH)

    return made_once(folder_for(f"machine-{suite}", f"{base.name} {FINISH}"), make)
