"""Warns about the services and guests that a job's reboot of a host stops. Pure."""

from collections import Counter
from collections.abc import Collection, Sequence

from agent.protocol.lists.services import ListedService, failed_reload_text
from agent.protocol.noisy_units import matches_any

GUEST_MANAGERS = {
    "Proxmox": ("pve-guests", "pvedaemon"),
    "libvirt": ("libvirtd", "virtqemud", "libvirt-guests"),
    "LXC": ("lxc",),
    "LXD": ("lxd", "snap.lxd.daemon"),
    "Incus": ("incus",),
    "Xen": ("xendomains",),
}
"""Units which show that a host runs guests, by product."""
GUEST_ENGINES = frozenset({"proxmox", "libvirt", "lxc"})
"""Products whose guests an agent lists."""
GUEST_UNITS = ("pve-container@*",)
"""Units of single guests. Their manager decides whether they start at boot, so they never appear as enabled."""


def reboot_warnings(services: Sequence[ListedService], listed_engines: Collection[str] = ()) -> list[str]:
    """Returns warnings about what a reboot would stop: the host's guests (such as VMs), and services not enabled at boot.

    `listed_engines` names the guest managers (of GUEST_ENGINES) whose guests, if any, are included in `services`.
    """
    warnings = _guest_warnings([service for service in services if service.kind == "guest"])
    # A service that was started by hand stays down, unless the spec (`wanted_as`) or a guest manager starts it.
    by_hand = [service for service in services if service.by_hand and not service.wanted_as]
    restored = [service.name for service in by_hand if service.restorable]
    if restored:
        warnings.append(f"running but not enabled, so started again after a reboot: {', '.join(restored)}")
    lost = [service.name for service in by_hand if not service.restorable and not _is_guest(service)]
    if lost:
        warnings.append(f"running but not enabled, so gone after a reboot: {', '.join(lost)}")
    units = [service.name for service in services if service.kind == "unit" and service.state == "running"]
    for product, patterns in GUEST_MANAGERS.items():
        if product.lower() not in listed_engines and any(matches_any(unit, patterns) for unit in units):
            warnings.append(
                f"the job doesn't wait for {product} guests after a reboot; add a check for each that matters"
            )
            break  # Proxmox also runs LXC's unit
    return warnings


def failed_reload_warnings(
    services: Sequence[ListedService], reboot: str = "never", host: str = "", *, force: bool = False
) -> list[str]:
    """Returns a warning that names the services whose last reload failed. `reboot` is the job's reboot policy for `host`."""
    units = [service.name for service in services if service.reload_failed]
    if not units:
        return []
    if force or reboot == "never":
        return [failed_reload_text(units)]
    return [f"the job will fail instead of rebooting: {failed_reload_text(units, host)}"]


def _is_guest(service: ListedService) -> bool:
    return service.kind == "guest" or matches_any(service.name, GUEST_UNITS)


def _guest_warnings(guests: Sequence[ListedService]) -> list[str]:
    name_counts = Counter(guest.name for guest in guests)
    going_down = []
    staying_down = []
    for guest in guests:
        if guest.state in ("stopped", "failed"):
            continue
        label = guest.name if name_counts[guest.name] == 1 else f"{guest.name} ({guest.guest_id})"
        going_down.append(label)
        if not guest.enabled and not guest.restorable:
            staying_down.append(label)

    warnings = []
    if going_down:
        warnings.append(f"guests that go down with a reboot: {', '.join(going_down)}")
    if staying_down:
        warnings.append(f"guests without autostart, which won't start again: {', '.join(staying_down)}")
    return warnings
