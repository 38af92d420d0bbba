"""Decides which units a patch may restart. A unit that is left runs old code until the next reboot; one that is restarted
wrongly cuts off a host, its guests or its storage."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from agent.core.noisy_units import matches_any
from agent.host.services.systemd_dbus import SystemdConnection, find_bus, open_systemd
from agent.host.services.unit_details import starts_with_host
from agent.patches.manager import ManagerFailed, run
from discovery.errors import Unreachable

NEVER = {
    "the agent": "quarterdeck quarterdeck-* quarterdeck@*",
    "D-Bus, logins and display managers": (
        "dbus dbus-broker systemd-logind elogind seatd user@* *getty* emergency rescue rc-local display-manager "
        "gdm* sddm lightdm lxdm xdm kdm nodm slim greetd xrdp*"
    ),
    "the network": (
        "network networking NetworkManager* ModemManager systemd-networkd systemd-resolved ifup@* wicked* connman* iwd "
        "wpa_supplicant* hostapd* dhcpcd* dhclient* ppp* openvswitch* ovs* ovn-* bird* frr* quagga* keepalived"
    ),
    "VPNs": (
        "openvpn* wg-quick@* wireguard* tailscale* zerotier* netbird* nebula* tinc* *swan* ipsec xl2tpd ocserv "
        "cloudflared*"
    ),
    "firewalls": (
        "firewalld nftables iptables ip6tables netfilter-persistent ufw shorewall* ferm csf lfd pve-firewall pvefw-logger "
        "proxmox-firewall"
    ),
    "mounts and block devices": (
        "*fuse* rclone* sshfs* autofs nfs* rpcbind rpc-* gssproxy *iscsi* tgt* target multipathd nbd* drbd* linstor* "
        "lvm2-* dm-event mdmon* stratisd ceph* rbdmap gluster* virtiofsd*"
    ),
    "clusters": "corosync* pacemaker* sbd dlm sanlock wdmd *watchdog* pve-cluster pve-ha-*",
    "engines and their guests": (
        "docker* containerd* podman* crio cri-* k3s* k0s* rke2* kubelet snap.docker.* snap.lxd.* snap.microk8s.* lxc* "
        "lxd* incus* libvirt* virt*d xen* qmeventd pve-container@* pve-guests pve-lxc-* systemd-nspawn@* "
        "systemd-machined vbox*"
    ),
}
"""Patterns of the units that are never restarted, by what they serve."""
SERVING_PROGRAMS = (
    *(
        "conmon",
        "containerd*",
        "dockerd",
        "docker",
        "docker-compose",
        "podman",
        "lxc-start",
        "systemd-nspawn",
    ),
    *("qemu-system*", "qemu-kvm", "qemu-nbd", "firecracker", "VBoxHeadless", "openvpn", "qd-agent"),
)
SERVING_DEVICES = ("/dev/fuse", "/dev/kvm", "/dev/net/tun", "/dev/ppp", "/dev/watchdog", "/dev/nbd")
"""A unit with such a program or open device is of these kinds, too, whatever its name is."""
NEEDRESTART_SETTINGS = Path("/etc/needrestart/needrestart.conf")
NEEDRESTART_EXCEPTIONS = r"""
my ($file, %programs) = @ARGV; our %nrconf = (verbosity => 0); do $file; die $@ if $@;
my @spared = (@{$nrconf{blacklist_rc} || []}, grep { !$nrconf{override_rc}{$_} } keys %{$nrconf{override_rc}});
for my $unit (keys %programs) {
    print "$unit\n" if grep({ $unit =~ /$_/ } @spared) or grep { $programs{$unit} =~ /$_/ } @{$nrconf{blacklist} || []};
}
"""
"""The settings of needrestart are a Perl program, which also loads those in conf.d."""
ANSWER_S = 30.0


def is_never_restarted(unit: str, never: Iterable[str] = ()) -> bool:
    """Returns True if a unit's name is on the built-in list, or matches one of the further patterns."""
    return matches_any(unit, [*never, *" ".join(NEVER.values()).split()])


def serves_others(program: str, open_files: Iterable[str]) -> bool:
    """Returns True for a process that runs guests, or serves a mount, a tunnel or a watchdog."""
    return matches_any(program, SERVING_PROGRAMS) or any(
        file.startswith(SERVING_DEVICES) for file in open_files
    )


def needrestart_exceptions(programs: Mapping[str, str]) -> set[str]:
    """Returns the units that needrestart wouldn't restart; all if its settings can't be read. `programs` is by unit."""
    if not NEEDRESTART_SETTINGS.exists():
        return set()
    try:
        words = itertools.chain([str(NEEDRESTART_SETTINGS)], *programs.items())
        status, output = run(["perl", "-e", NEEDRESTART_EXCEPTIONS, *words])
    except ManagerFailed:
        return set()  # without Perl, only its settings are left of it
    return set(programs if status else output.split())


async def restartable(
    stale: Mapping[str, Collection[int]], spared: Collection[str], never: Sequence[str]
) -> list[str]:
    """Returns the units that may be restarted, of those with these processes. Raises Refused or Unreachable if systemd
    doesn't say."""
    try:
        if (bus := await find_bus(own=False)) is None:
            return []
        async with asyncio.timeout(ANSWER_S), open_systemd(bus) as manager:
            return [
                unit
                for unit, pids in stale.items()
                if unit.endswith(".service")
                and await _may_stop(manager, unit, spared, never, set())
                and await _is_worth_it(manager, await manager.load_unit(unit), pids)
            ]
    except OSError as why:
        raise Unreachable("systemd: no answer in time") from why


async def _is_worth_it(manager: SystemdConnection, path: str, pids: Collection[int]) -> bool:
    """Returns True for a running unit that starts with the host, and whose restart ends one of these processes. That of sshd
    or cron leaves their children alone."""
    state, mode, main = await manager.get_all(path, "Unit.ActiveState", "Service.KillMode", "Service.MainPID")
    ends_one = mode not in ("process", "none") or main in pids or not main
    return state == "active" and ends_one and bool(await starts_with_host(manager, path))


async def _may_stop(
    manager: SystemdConnection, unit: str, spared: Collection[str], never: Sequence[str], seen: set[str]
) -> bool:
    """Returns True if neither a unit is harmed by a restart, nor those that systemd restarts with it."""
    seen.add(unit)
    path, kind = await manager.load_unit(unit), unit.rpartition(".")[2]
    state, names, no_stop, no_start, triggers, *followers = await manager.get_all(
        path,
        *("Unit.ActiveState", "Unit.Names", "Unit.RefuseManualStop", "Unit.RefuseManualStart"),
        *("Unit.TriggeredBy", "Unit.RequiredBy", "Unit.BoundBy", "Unit.ConsistsOf"),
    )
    if state in ("inactive", "failed"):
        return True
    if kind == "service":
        is_job = any(name.endswith(".timer") for name in triggers)
        is_job = is_job or await manager.get_all(path, "Service.Type") == ["oneshot"]
        if (
            is_job
            or no_stop
            or no_start
            or unit in spared
            or any(is_never_restarted(n, never) for n in names)
        ):
            return False
    elif kind not in ("target", "socket", "timer", "path"):
        return False
    for other in itertools.chain(*followers):
        if other not in seen and not await _may_stop(manager, other, spared, never, seen):
            return False
    return True
