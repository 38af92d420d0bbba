"""Sample data for the demo's simulated hosts: their names, disks, folders and package upgrades."""

import time
from pathlib import Path
from typing import NamedTuple

OPERATOR = "you@laptop"
GIB = 1 << 30
CPU_ALLOWANCE = 0.08
"""Share of one core that counts as 100 % CPU on a demo host."""


class SampleDisk(NamedTuple):
    mount: str
    device: str
    size_gib: int
    used_fraction: float

    @property
    def size_bytes(self) -> int:
        return self.size_gib * GIB

    @property
    def used_bytes(self) -> int:
        return round(self.size_bytes * self.used_fraction)


class SampleUpgrade(NamedTuple):
    name: str
    before: str
    to: str
    security: bool


UPGRADES = (
    SampleUpgrade("tzdata", "2025a-2", "2025b-4", False),
    SampleUpgrade("curl", "8.14.1-1", "8.14.1-2", False),
    SampleUpgrade("rsync", "3.4.1-4", "3.4.1-5", False),
    SampleUpgrade("openssl", "3.5.1-1", "3.5.4-1", True),
    SampleUpgrade("libssl3", "3.5.1-1", "3.5.4-1", True),
    SampleUpgrade("git", "2.47.2-1", "2.47.3-1", False),
    SampleUpgrade("vim", "9.1.1230-1", "9.1.1230-2", False),
)
FOLDERS = {
    "/": {"var": 0.56, "usr": 0.31, "home": 0.12, "etc": 0.01},
    "/var": {"lib": 0.62, "log": 0.27, "cache": 0.11},
    "/srv": {"data": 0.68, "snapshots": 0.24, "uploads": 0.08},
}
"""Maps a sample folder to its subfolders, each with its fraction of the folder's size. Other folders contain `FILES`."""
FILES = {"sample-1.dat": 0.6, "sample-2.dat": 0.3, "sample-3.dat": 0.1}


def _system_disk(used_fraction: float) -> SampleDisk:
    return SampleDisk("/", "/dev/sample-a", 48, used_fraction)


def _data_disk(size_gib: int, used_fraction: float) -> SampleDisk:
    return SampleDisk("/srv", "/dev/sample-b", size_gib, used_fraction)


class SampleHost(NamedTuple):
    name: str
    mesh: str = ""
    kind: str = "compute"
    memory_mib: int = 256
    """Simulated RAM size: the resident memory at which the host shows 100 % memory use."""
    disks: tuple[SampleDisk, ...] = (_system_disk(0.12),)
    upgrades: int = 0
    """Number of `UPGRADES` that are pending at first."""

    @property
    def crontab(self) -> str:
        jobs = ["17 0 * * * root logrotate /etc/logrotate.conf"]
        if self.kind == "gateway":
            jobs.append("40 */12 * * * root certbot renew --quiet")
        if len(self.disks) > 1:
            jobs += [
                "RESTIC_PASSWORD=sample",
                "30 2 * * * root restic backup /srv",
                "@weekly root fstrim /srv",
            ]
        return "\n".join(jobs)


HOSTS = (
    SampleHost("gateway", "prod", "gateway", 384, (_system_disk(0.12),), 3),
    SampleHost("web-1", "prod", "compute", 256, (_system_disk(0.38),), 7),
    SampleHost("web-2", "prod", "compute", 256, (_system_disk(0.36),), 7),
    SampleHost("web-3", "prod", "compute", 320, (_system_disk(0.29),)),
    SampleHost("db-1", "prod", "compute", 192, (_system_disk(0.22), _data_disk(500, 0.54)), 5),
    SampleHost("nas", "prod", "compute", 512, (_system_disk(0.18), _data_disk(4000, 0.84)), 3),
    SampleHost("edge-1", "edge", "gateway", 192, (_system_disk(0.27),)),
    SampleHost("edge-2", "edge", "gateway", 256, (_system_disk(0.31),), 5),
    SampleHost("backup", "edge", "compute", 640, (_system_disk(0.15), _data_disk(2000, 0.71)), 2),
    SampleHost("laptop", "ops", "console"),
)


class HostState:
    """The boot time and installed packages of a simulated host.

    They are stored as files in the node's folder, so that the agent and the sample shell share them.
    """

    def __init__(self, node_folder: Path) -> None:
        name = node_folder.name
        self.host = next((host for host in HOSTS if host.name == name), SampleHost(name))
        self.node_folder = node_folder
        self.folder = node_folder / "sample"
        self._boot_marker = self.folder / "booted"

    def boot(self) -> None:
        """Records the boot time, unless the host is already up: restarting the agent must not reset the uptime."""
        self.folder.mkdir(parents=True, exist_ok=True)
        if not self._boot_marker.exists():
            self._boot_marker.touch()

    def shut_down(self) -> None:
        self._boot_marker.unlink(missing_ok=True)

    def uptime_s(self) -> float:
        try:
            return max(0.0, time.time() - self._boot_marker.stat().st_mtime)
        except FileNotFoundError:
            return 0.0

    def pending(self) -> list[SampleUpgrade]:
        """Returns the upgrades that aren't installed yet, security fixes first."""
        offered = UPGRADES[: self.host.upgrades]
        pending = [upgrade for upgrade in offered if not (self.folder / f"{upgrade.name}.installed").exists()]
        return sorted(pending, key=lambda upgrade: not upgrade.security)

    def install(self, upgrade: SampleUpgrade) -> None:
        (self.folder / f"{upgrade.name}.installed").touch()

    def folder_bytes(self, path: Path) -> int:
        """Returns the size of a sample folder; 0 if there is no such folder."""
        for disk in self.host.disks:
            if str(path) == disk.mount:
                return disk.used_bytes
        share = FOLDERS.get(str(path.parent), {}).get(path.name)
        return 0 if share is None else round(share * self.folder_bytes(path.parent))
