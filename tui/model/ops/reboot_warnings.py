"""Warns about services and guests whose recovery a job doesn't verify after it reboots a host. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from agent.core.lists.services import ListedService
from agent.core.noisy_units import matches_any

GUEST_MANAGERS = {
    "Proxmox": ("pve-guests", "pvedaemon"),
    "libvirt": ("libvirtd", "virtqemud", "libvirt-guests"),
    "LXC": ("lxc", "lxd", "snap.lxd.daemon"),
    "Incus": ("incus",),
    "Xen": ("xendomains",),
}
"""Units which show that a host runs guests, by product."""
GUEST_UNITS = ("pve-container@*",)
"""Units of single guests. Their manager decides whether they start at boot, so they never appear as enabled."""
CEPH_UNITS = ("ceph-osd@*", "ceph-*@osd.*")


def reboot_warnings(services: Sequence[ListedService]) -> list[str]:
    """Returns warnings about a host's services that may still be down when a job has finished rebooting it.

    These are services that don't start at boot, guests of a manager such as Proxmox, and Ceph.
    """
    warnings = []
    # A service that was started by hand stays down, unless the spec (`wanted_as`) or a guest manager starts it.
    lost = [
        service.name
        for service in services
        if service.by_hand and not service.wanted_as and not matches_any(service.name, GUEST_UNITS)
    ]
    if lost:
        warnings.append(f"running but not enabled, so gone after a reboot: {', '.join(lost)}")
    units = [service.name for service in services if service.kind == "unit" and service.state == "running"]
    for product, patterns in GUEST_MANAGERS.items():
        if any(matches_any(unit, patterns) for unit in units):
            warnings.append(
                f"the job doesn't wait for {product} guests after a reboot; add a check for each that matters"
            )
            break  # Proxmox also runs LXC's unit
    if any(matches_any(unit, CEPH_UNITS) for unit in units):
        warnings.append("the job doesn't wait for Ceph to recover; allow time for it with --settle")
    return warnings
