"""Distinguishes the operating system's own systemd units from the services that an administrator installed."""

from functools import lru_cache

from agent.protocol.noisy_units import NOISY_UNITS, matches_any
from agent.views.lists.daemons import DaemonRow

SYSTEM_UNITS = (
    *NOISY_UNITS,
    # systemd and the base system
    "systemd-*",
    "dbus*",
    "*getty*",
    "user-runtime-dir@*",
    "modprobe@*",
    "kmod*",
    "polkit*",
    "udisks2",
    "upower",
    # network
    "ifup*",
    "networking",
    "networkd-dispatcher",
    "NetworkManager*",
    "ModemManager",
    "wpa_supplicant",
    "resolvconf",
    # security, logs and timers
    "apparmor",
    "apport",
    "auditd",
    "selinux-*",
    "rsyslog",
    "cron",
    "crond",
    "atd",
    "anacron",
    "irqbalance",
    # boot and console
    "console-setup",
    "keyboard-setup",
    "setvtrgb",
    "plymouth*",
    "finalrd",
    "grub-*",
    "dracut-*",
    "kdump*",
    "ldconfig",
    # storage
    "lvm2-*",
    "blk-availability",
    "multipathd",
    "open-iscsi",
    "e2scrub*",
    "fstrim",
    "mdmonitor*",
    "zfs-*",
    "rpc-*",
    # cloud and packages
    "cloud-*",
    "snapd*",
    "unattended-upgrades",
    "packagekit",
    "ua-*",
    "ubuntu-advantage",
    "pollinate",
    "secureboot-db",
    # hardware and virtual machines
    "qemu-guest-agent",
    "open-vm-tools",
    "vgauth",
    "thermald",
    "fwupd",
    "lm-sensors",
    "binfmt-support",
    "rc-local",
    # containers, and the agent
    "containerd",
    "podman",
    "podman-restart",
    "podman-auto-update",
    "podman-clean-transient",
    "quarterdeck",
)
"""Name patterns of the units that ship with Debian, Ubuntu and RHEL."""
HEALTHY_STATES = ("starting", "running", "stopping", "stopped")


def is_plumbing(service: DaemonRow) -> bool:
    """Returns True for a healthy unit that is either part of the operating system, or stopped and disabled."""
    state = service.state or service.last_state  # an offline host's units have only a last state
    if service.kind != "unit" or state not in HEALTHY_STATES or service.is_unhealthy:
        return False
    return _is_system_unit(service.name) or (state == "stopped" and not service.fields.enabled)


@lru_cache(4096)
def _is_system_unit(name: str) -> bool:
    return matches_any(name, SYSTEM_UNITS)
