"""Tests the warnings that precede a job with a reboot."""

from agent.protocol.lists.services import ListedService
from tui.model.ops.reboot_warnings import GUEST_ENGINES, failed_reload_warnings, reboot_warnings
from tui.model.ops.service_ref import service_effect


def unit(name, state="running", **fields):
    return ListedService(kind="unit", name=f"{name}.service", state=state, **fields)


def test_ordinary_host_has_no_warning():
    services = [unit("nginx"), unit("libvirtd", "stopped"), unit("app", by_hand=True, wanted_as="app")]
    assert reboot_warnings(services) == []


def test_every_service_that_will_not_start_again_is_named():
    services = [unit(f"app-{number}", by_hand=True) for number in range(20)]
    (warning,) = reboot_warnings(services)
    assert all(service.name in warning for service in services)


def test_services_that_the_job_starts_again_are_named_separately():
    guest = ListedService(kind="guest", name="vm", state="running", by_hand=True, restorable=True)
    services = [unit("nginx", by_hand=True, restorable=True), unit("transient", by_hand=True), guest]
    assert reboot_warnings(services) == [
        "guests that go down with a reboot: vm",
        "running but not enabled, so started again after a reboot: nginx.service, vm",
        "running but not enabled, so gone after a reboot: transient.service",
    ]


def test_unlisted_guests_are_named_as_not_awaited():
    services = [unit("pve-guests"), unit("lxc"), unit("pve-container@100", by_hand=True), unit("ceph-osd@0")]
    (guests,) = reboot_warnings(services)
    assert guests.startswith("the job doesn't wait for Proxmox guests")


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


def test_failed_reload_is_named_with_its_effect_on_the_job():
    services = [unit("nginx", reload_failed=True), unit("cron")]
    (refused,) = failed_reload_warnings(services, "needed", "web-1")
    (forced,) = failed_reload_warnings(services, "always", "web-1", force=True)
    assert refused.startswith("the job will fail") and "`qd reboot web-1 --force`" in refused
    assert forced == "the last reload of nginx.service failed, so it may not start again"
    assert "its last reload failed" in service_effect("restart", services[0])
