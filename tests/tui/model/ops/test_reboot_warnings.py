"""Tests the warnings that precede a job with a reboot."""

from __future__ import annotations

from agent.core.lists.services import ListedService
from tui.model.ops.reboot_warnings import GUEST_ENGINES, reboot_warnings


def unit(name, state="running", **fields):
    return ListedService(kind="unit", name=f"{name}.service", state=state, **fields)


def test_ordinary_host_has_no_warning():
    services = [unit("nginx"), unit("libvirtd", "stopped"), unit("app", by_hand=True, wanted_as="app")]
    assert reboot_warnings(services) == []


def test_every_service_that_will_not_start_again_is_named():
    services = [unit(f"app-{number}", by_hand=True) for number in range(20)]
    (warning,) = reboot_warnings(services)
    assert all(service.name in warning for service in services)


def test_guests_and_ceph_are_named_as_not_awaited():
    services = [unit("pve-guests"), unit("lxc"), unit("pve-container@100", by_hand=True), unit("ceph-osd@0")]
    guests, ceph = reboot_warnings(services)
    assert guests.startswith("the job doesn't wait for Proxmox guests")
    assert ceph.startswith("the job doesn't wait for Ceph to recover")


def test_listed_guests_are_named_instead_of_their_manager():
    def guest(guest_id, name, state="running", enabled=True):
        return ListedService(
            kind="guest", guest_id=guest_id, name=name, state=state, enabled=enabled, by_hand=not enabled
        )

    services = [
        guest("1", "db"),
        guest("2", "web"),
        guest("3", "web", enabled=False),
        guest("4", "old", "stopped"),
    ]
    assert reboot_warnings([*services, unit("pve-guests"), unit("lxc")], GUEST_ENGINES) == [
        "guests that go down with a reboot: db, web (2), web (3)",
        "guests without autostart, which won't start again: web (3)",
    ]
    assert "LXD guests" in reboot_warnings([unit("lxc"), unit("lxd")], GUEST_ENGINES)[0]
