"""Table of the supported hypervisors, and detection of the installed ones."""

import os
from pathlib import Path

import msgspec


class HypervisorKind(msgspec.Struct, frozen=True):
    """Declaration of a hypervisor. Its backend is imported only on a host that has `folder`."""

    engine: str
    folder: str
    """Folder that shows that the hypervisor is installed, relative to the root."""
    backend: str
    """`MODULE:CLASS` of the `Hypervisor`, in this package."""
    boot_unit: str
    """systemd unit that starts the guests at boot."""
    group: str = ""
    """Group whose members can read the guests. Without one, only root can."""


HYPERVISORS = (
    HypervisorKind("proxmox", "etc/pve", "proxmox:Proxmox", "pve-guests.service", "www-data"),
    HypervisorKind("libvirt", "etc/libvirt/qemu", "libvirt:Libvirt", "libvirt-guests.service"),
    HypervisorKind("lxc", "var/lib/lxc", "lxc:Lxc", "lxc.service"),
)


def installed_hypervisors(root: Path) -> list[HypervisorKind]:
    """Returns the hypervisors whose folder exists. Does blocking I/O."""
    return [kind for kind in HYPERVISORS if _exists(root / kind.folder)]


def _exists(folder: Path) -> bool:
    """Returns True if a folder exists. Lists its parent, because Proxmox's folder is a FUSE mount that can hang or fail."""
    try:
        return folder.name in os.listdir(folder.parent)  # noqa: PTH208
    except FileNotFoundError, NotADirectoryError:
        return False
    except PermissionError:  # Fedora's /etc/libvirt is private
        return True
