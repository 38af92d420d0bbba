"""The drills that need a kernel of their own. web-3 is the test machine, and a text is a shell command for root there."""

from collections.abc import Callable

from tests.drills import steps as s
from tests.drills.bounds import ARRAY_S, BOOT_WAIT_S, DEATH_S, DISK_S, LOG_S, POOL_S
from tests.drills.drill import Action, Drill, Rings
from tests.drills.lab import Lab
from tests.drills.steps import pause, qd, shown
from tests.hosts.machine_template import NEW_KERNEL
from tests.hosts.qemu_host import QemuHost

OLD, NEW = "debian-12", "debian-13"
WITH_ZFS = (NEW,)


def machine(step: Callable[..., object], *given: object) -> Action:
    """Calls a method of the test machine."""
    return lambda lab: step(lab.host, *given)


def pull(letter: str) -> Action:
    return machine(QemuHost.pull, letter)


def push(letter: str) -> Action:
    return machine(QemuHost.push, letter), f"until test -e /dev/drive-{letter}; do sleep 1; done"


def boot_without(*letters: str) -> Action:
    def boot(lab: Lab) -> None:
        assert isinstance(lab.host, QemuHost)
        lab.host.shut_down()
        lab.host.plugged -= set(letters)
        lab.boot(lab.host)

    return boot


AWAIT_SILENCE = """\
import select, socket, sys, time
datagrams = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP)
heard_s = time.monotonic()
while time.monotonic() < heard_s + 20:
    if select.select([datagrams], [], [], 1)[0] and datagrams.recvfrom(1)[1][0] == sys.argv[1]:
        heard_s = time.monotonic()
"""
"""Exits after 20 s without a datagram from an address. A connected socket would fail at that host's first ICMP error."""


def await_silence(lab: Lab) -> None:
    """Waits until web-1 receives no more gossip from web-3. An agent can respond for minutes while its host swaps."""
    lab.hosts[0].output(f"timeout 900 python3 -c '{AWAIT_SILENCE}' {lab.host.addr}")


def mounted(kind: str, device: str, options: str = "nofail") -> Action:
    """Mounts a file system at /mnt as fstab says, and waits until the agent has seen it."""
    line = f"echo '{device} /mnt {kind} {options} 0 0' >>/etc/fstab; systemctl daemon-reload; mount /mnt"
    return line, shown("disks web-3", "/mnt")


def by_id(letters: str) -> str:
    return " ".join(f"$(ls /dev/disk/by-id/*DRILL-{each.upper()} | head -n 1)" for each in letters)


def pool(words: str, letters: str) -> str:
    """Makes a pool of ZFS. On a busy machine zpool doesn't always wait long enough for the partitions that it makes."""
    create = f"zpool create -f {words} {by_id(letters)}"
    return f"modprobe zfs; {create} || {{ udevadm settle; {create}; }}"


def mapped(target: str) -> str:
    """Has the device `data` lead to a target of the device mapper."""
    table = f"dmsetup load data --table '0 1000000 {target}'"
    return f"dmsetup info data || dmsetup create data --notable; {table}; dmsetup resume --nolockfs data; udevadm settle"


SOUND, BROKEN = mapped("linear /dev/drive-c 0"), mapped("error")
WRITE = "for turn in 1 2 3; do date >/mnt/$turn && sync /mnt/$turn || true; sleep 1; done"
EXT4_ON_C = "mkfs.ext4 -q -L data /dev/drive-c; udevadm settle"
MIRROR = "mdadm -C -R /dev/md0 --level 1 --assume-clean -n 3 /dev/drive-[bcd]; mkfs.ext4 -q -L data /dev/md0; udevadm settle"
RENAME_MIRROR = (
    "umount /mnt; mdadm -S /dev/md0; mdadm -A -R /dev/md127 /dev/drive-[bd]; udevadm settle; mount /mnt"
)
BTRFS = "mkfs.btrfs -q -L data -d raid1 -m raid1 /dev/drive-[cd]; udevadm settle"
MEND_BTRFS = "umount /mnt; btrfs device scan; mount /mnt; btrfs scrub start -B /mnt || true; btrfs device stats -z /mnt"
THIN_POOL = "vgcreate my-vg /dev/drive-c; lvcreate -y -L 100M -T my-vg/pool -V 1G -n guest"
FILL_GUEST = "dd if=/dev/zero of=/dev/my-vg/guest bs=1M oflag=direct count={}"
IDLE_EXT4_ON_A = (
    "mkfs.ext4 -q -E lazy_itable_init=0 /dev/drive-a",
    mounted("ext4", "/dev/drive-a", "nofail,no_prefetch_block_bitmaps"),
    "sync",
)
"""Turns off the background work of a new ext4, which would hit a broken drive and make the file system read-only too."""
READ_A = (
    "systemd-run sh -c 'while :; do dd if=/dev/drive-a of=/dev/null count=1 iflag=direct; sleep 15; done'"
)
SCRAMBLE_POOL = (
    "dd if=/dev/urandom of=/tank/a bs=1M count=20; zpool sync; "
    "dd if=/dev/zero of=/dev/drive-c bs=1M seek=16 count=300 oflag=direct; zpool scrub -w tank"
)
HOG = 'python3 -c \'kept = [b"x" * 10**7 for _ in range({})]; __import__("time").sleep(9999)\''
KERNEL_UPGRADE = f"""\
old=$(dpkg-query -W -f '${{Package}}' 'linux-image-[0-9]*-amd64'); new=$(dpkg-deb -f /{NEW_KERNEL} Package)
mkdir -p /srv/apt /srv/meta/DEBIAN; cd /srv/apt; mv /{NEW_KERNEL} .
for version in "1 $old" "2 $new"; do
  printf 'Package: kernel\\nVersion: %s\\nDepends: %s\\nArchitecture: all\\nMaintainer: tests\\nDescription: test\\n' \\
    $version >/srv/meta/DEBIAN/control; dpkg-deb -b /srv/meta kernel-${{version%% *}}.deb
done
systemctl mask zfs-load-module  # OpenZFS is built for the old kernel only
dpkg -i kernel-1.deb; uname -r >/srv/old-kernel
for deb in *.deb; do
  dpkg-deb -f $deb; printf 'Filename: ./%s\\nSize: %s\\nSHA256: %.64s\\n\\n' $deb $(stat -c%s $deb) "$(sha256sum $deb)"
done >Packages
echo 'deb [trusted=yes] file:/srv/apt ./' >/etc/apt/sources.list; rm -r /var/lib/apt/lists; apt-get update
"""
"""As Debian does it: the upgrade of a small package brings the real one of a new kernel."""


def disk(title: str, cause: str, notice_s: float = DISK_S, *, is_worse: bool = False) -> Rings:
    return Rings("disk full", f"{'worse:, ' * is_worse}{title}, web-3", cause, notice_s, is_worse=is_worse)


def hardware(name: str, cause: str, notice_s: float = ARRAY_S, *, is_worse: bool = False) -> Rings:
    return Rings(
        "hardware failing", f"{'worse:, ' * is_worse}{name}, web-3", cause, notice_s, is_worse=is_worse
    )


def stopped(kind: str) -> Drill:
    prepare = SOUND, f"mkfs.{kind} -q /dev/mapper/data", mounted(kind, "/dev/mapper/data"), WRITE
    fix = "umount /mnt", SOUND, "fsck -y /dev/mapper/data || true; mount /mnt"
    rings = disk("/mnt, read-only", "stopped")
    return Drill(
        f"{kind}-stopped", prepare=prepare, do=(BROKEN, WRITE), fix=fix, rings=rings, is_recorded=True
    )


HOST_DOWN = Rings("host down", "host down, web-3", "no answer", DEATH_S)
RESET = machine(QemuHost.unplug), s.boot("web-3")

# fmt: off
HOST = [
    Drill("panic", usually_on=OLD,
          do="sysctl kernel.panic=0; systemd-run --on-active=1 --timer-property=AccuracySec=1 "
                      "sh -c 'echo c >/proc/sysrq-trigger'",
          fix=RESET, rings=HOST_DOWN),
    Drill("memory-hangs", usually_on=NEW,
          prepare="mkswap /dev/drive-c; swapon /dev/drive-c",
          do=(f"systemd-run --on-active=3 --timer-property=AccuracySec=1 {HOG.format(100)}", machine(QemuHost.throttle),
              await_silence),
          fix=RESET, rings=Rings("host down", "host down, web-3", "no answer", 120)),
    Drill("killed-for-memory", usually_on=OLD,
          do=f"{HOG.format(200)} || true",
          rings=Rings("out of memory", "out of memory, web-3", "python3", DISK_S)),
]

STORAGE = [
    Drill("mount-gone-after-reboot", usually_on=NEW,
          prepare=(EXT4_ON_C, mounted("ext4", "LABEL=data")), do=boot_without("c"),
          fix=(push("c"), "mount /mnt || findmnt /mnt"), rings=disk("/mnt, missing", "fstab, noauto", BOOT_WAIT_S + DISK_S),
          is_recorded=True),
    Drill("disk-pulled", usually_on=OLD,
          prepare=(EXT4_ON_C, mounted("ext4", "LABEL=data"),
                                  "systemd-run --working-directory=/mnt sleep 9999"),
          do=pull("c"), fix=("umount -l /mnt || true", push("c"), "mount /mnt || findmnt /mnt"),
          rings=disk("/mnt, missing", "fstab", BOOT_WAIT_S + DISK_S), is_recorded=True),
    stopped("ext4"),
    stopped("xfs"),
    Drill("root-stopped", usually_on=OLD,
          do="echo drill >/sys/fs/ext4/vda/trigger_fs_error", rings=disk("/ on, read-only", "stopped"),
          verify=shown("status", "web-3 read-only")),
    Drill("md-loses-members", prepare=(MIRROR, mounted("ext4", "LABEL=data"), shown("hardware web-3 --refresh", "md0")),
          do=(pull("c"), WRITE), rings=hardware("md0", "2 of 3"),
          then=((RENAME_MIRROR, pause(40), pull("d"), WRITE), hardware("md127", "1 of 3", is_worse=True)),
          fix=(push("c"), push("d"), "mdadm /dev/md127 -r detached -a /dev/drive-[cd]; mdadm -W /dev/md127 || true"),
          is_recorded=True),
    Drill("btrfs-loses-disk", prepare=(BTRFS, mounted("btrfs", "/dev/drive-c"), shown("hardware web-3 --refresh", "data")),
          do=(pull("d"), WRITE), fix=(push("d"), MEND_BTRFS), rings=hardware("pool data", "degraded"), is_recorded=True),
    Drill("drive-gives-errors", prepare=(IDLE_EXT4_ON_A, shown("hardware web-3 --refresh", "Drill Disk")),
          do=(machine(QemuHost.break_drive, "a"), READ_A), rings=hardware("drive /dev/sd", "kernel, DRILL-A", LOG_S),
          is_recorded=True),
    Drill("thin-pool-full", usually_on=NEW,
          prepare=(THIN_POOL, shown("disks web-3", "my-vg/pool")),
          do=FILL_GUEST.format(92), rings=disk("my-vg/pool", "92% used"),
          then=((s.acknowledge, FILL_GUEST.format(100)), disk("my-vg/pool", "100% used", is_worse=True)),
          fix="lvextend -L 300M my-vg/pool", is_recorded=True),
    Drill("group-loses-disk", usually_on=OLD,
          prepare=("vgcreate my-vg /dev/drive-[cd]; lvcreate -y -l 100%FREE -n guest my-vg",
                                       shown("hardware web-3 --refresh", "my-vg")),
          do=pull("d"), fix=(push("d"), "vgchange --refresh my-vg"), rings=hardware("pool my-vg", "lacks"),
          is_recorded=True),
    Drill("zfs-loses-members", prepare=(pool("-m /mnt tank raidz2", "abcd"),
                                        shown("hardware web-3 --refresh", "tank")),
          do=(pull("c"), WRITE), rings=hardware("pool tank", "degraded"),
          then=((pull("d"), WRITE), hardware("pool tank", "degraded", is_worse=True)),
          fix=(push("c"), push("d"), "udevadm settle",
                f"zpool online tank {by_id('cd')}; zpool wait tank; zpool clear tank"), systems=WITH_ZFS, is_recorded=True),
    Drill("zfs-loses-data", prepare=(pool("tank", "c"), shown("hardware web-3 --refresh", "tank")),
          do=(SCRAMBLE_POOL, qd("hardware web-3 --refresh")), rings=hardware("pool tank", "checksum", POOL_S),
          systems=WITH_ZFS, is_recorded=True),
    Drill("zfs-dataset-full", prepare=(pool("tank", "c"), "zfs create -o quota=20M -o compression=off tank/backup",
                                       shown("disks web-3", "/tank/backup")),
          do="dd if=/dev/zero of=/tank/backup/a bs=1M count=19; zpool sync", fix="rm /tank/backup/a",
          rings=disk("/tank/backup", "full, ignore_disks"), systems=WITH_ZFS, is_recorded=True),
    Drill("zfs-gone-after-reboot", prepare=(pool("tank", "c"), pool("other", "a"),
                                            shown("disks web-3", "/other")),
          do=boot_without("c"), fix=(push("c"), "udevadm settle; zpool import tank"),
          rings=disk("/tank, missing", "zpool import", BOOT_WAIT_S + DISK_S), systems=WITH_ZFS, is_recorded=True),
]

QUIET_S = disk("", "").bound_s
ORDINARY = [
    Drill("scrub", usually_on=OLD,
          prepare=("mdadm -C -R /dev/md0 --level 1 --assume-clean -n 2 /dev/drive-[ab]", BTRFS,
                            "vgcreate vg /dev/md0; lvcreate -y -L 50M -n root vg", mounted("btrfs", "LABEL=data")),
          do="lvcreate -s -L 20M vg/root; btrfs subvolume snapshot /mnt /mnt/monday; btrfs scrub start -B /mnt; "
             "echo 2000 >/sys/block/md0/md/sync_speed_max; echo check >/sys/block/md0/md/sync_action",
          quiet_s=hardware("", "").bound_s, verify=shown("hardware web-3 --refresh", "checking"), is_recorded=True),
    Drill("zfs-scrub-and-export", prepare=(pool("tank mirror", "ab"), pool("backup", "c"),
                                           shown("disks web-3", "/backup")),
          do=("zfs snapshot tank@monday; zpool scrub tank; zpool export backup", pull("c")), quiet_s=BOOT_WAIT_S,
          systems=WITH_ZFS, is_recorded=True),
    Drill("backup-unplugged", usually_on=NEW,
          prepare=(EXT4_ON_C, mounted("ext4", "LABEL=data", "noauto")), do=(WRITE, pull("c"), WRITE),
          quiet_s=BOOT_WAIT_S, is_recorded=True),
    Drill("new-kernel", usually_on=NEW,
          prepare=(EXT4_ON_C, mounted("ext4", "LABEL=data"), KERNEL_UPGRADE),
          do=(lambda lab: lab.operator.begin("patch", "web-3"), shown("jobs", "patch"), s.job_is_done), quiet_s=QUIET_S,
          verify=("test $(uname -r) != $(cat /srv/old-kernel)", shown("status", "all healthy"))),
]
# fmt: on

GROUPS = {"machine-host": HOST, "machine-storage": STORAGE, "machine-ordinary": ORDINARY}
