"""Decides which units a patch job may restart.

The rules are cautious: a skipped unit only runs old code until the next reboot, but a wrong restart can disconnect a
host, its VMs and containers, or its storage.
"""

import asyncio
import itertools
import logging
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from agent.host.services.systemd.reload_result import reload_failure
from agent.host.services.systemd.systemd_dbus import SystemdConnection, find_bus, open_systemd
from agent.host.services.systemd.unit_details import starts_with_host
from agent.patches.manager import ManagerFailed, run
from agent.patches.package_state import RELOAD_FAILED
from agent.protocol.noisy_units import matches_any
from discovery.errors import Unreachable

logger = logging.getLogger(__name__)

NEVER = {
    "the agent": "quarterdeck quarterdeck-* quarterdeck@*",
    "D-Bus, logins and display managers": (
        "dbus* systemd-logind elogind seatd user@* *getty* emergency rescue rc-local display-manager "
        "gdm* sddm lightdm lxdm xdm kdm wdm nodm slim greetd xrdp* cockpit*"
    ),
    "the network": (
        "network* bluetooth* NetworkManager* ModemManager systemd-networkd systemd-resolved ifup* wicked* connman* iwd "
        "wpa_supplicant* hostapd* dhcpcd* dhclient* ppp* openvswitch* ovs* ovn-* bird* frr* quagga* keepalived qrtr-ns rmtfs"
    ),
    "VPNs": (
        "openvpn* wg-quick@* wireguard* tailscale* zerotier* netbird* nebula* tinc* *swan* ipsec xl2tpd ocserv "
        "cloudflared*"
    ),
    "firewalls": (
        "firewalld nftables iptables ip6tables netfilter-persistent ufw shorewall* ferm csf lfd pve-firewall pvefw-logger "
        "proxmox-firewall usbguard"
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
    # Their tasks run inside the unit, and a restart kills them. Proxmox's own packages only reload these daemons.
    "backups and other long tasks": (
        "bacula* bareos* backuppc urbackup* veeam* proxmox-backup* pvedaemon pveproxy pvescheduler pvestatd spiceproxy "
        "pmgdaemon pmgproxy mythtv-backend cron-* actions.runner.* gitlab-runner"
    ),
    "package managers and provisioning": (
        "apt-daily* unattended-upgrades packagekit cloud-init* cloud-config cloud-final google-*-scripts "
        "google-guest-agent walinuxagent waagent"
    ),
}
"""Patterns of the units that are never restarted, by what they serve. They include needrestart's defaults, because
many hosts don't have needrestart."""
SERVING_PROGRAMS = (
    *("conmon", "containerd*", "dockerd", "docker", "docker-compose", "podman"),
    *("lxc-start", "systemd-nspawn"),
    *("qemu-system*", "qemu-kvm", "qemu-nbd", "firecracker", "VBoxHeadless", "openvpn", "qd-agent"),
    *("dhclient", "dhcpcd*", "udhcpc", "apt-get", "dpkg"),
)
SERVING_DEVICES = ("/dev/fuse", "/dev/kvm", "/dev/net/tun", "/dev/ppp", "/dev/watchdog", "/dev/nbd")
"""A unit that has such a device open provides VMs, mounts, networking or a watchdog, and is never restarted."""
NEEDRESTART_SETTINGS = Path("/etc/needrestart/needrestart.conf")
NEEDRESTART_EXCEPTIONS = r"""
my ($file, %programs) = @ARGV; our %nrconf = (verbosity => 0); do $file; die $@ if $@;
my @spared = (@{$nrconf{blacklist_rc} || []}, grep { !$nrconf{override_rc}{$_} } keys %{$nrconf{override_rc}});
for my $unit (keys %programs) {
    print "$unit\n" if grep({ $unit =~ /$_/ } @spared) or grep { $programs{$unit} =~ /$_/ } @{$nrconf{blacklist} || []};
}
"""
"""Perl script that prints the units which needrestart's configuration excludes. That configuration is itself Perl
code, and loads conf.d."""
RESPONSE_TIMEOUT_S = 30.0
DPKG_SCRIPTS = Path("/var/lib/dpkg/info")
_RESTART_COMMAND = re.compile(
    r"^[^#\n]*\b(?:invoke-rc\.d|deb-systemd-invoke|systemctl|systemd-update-helper|sbin/service)\b"
    r"(?=.*(?:restart|_dh_action))(.*)",
    re.MULTILINE,
)
"""Captures the arguments of a restart in a package's script. debhelper passes the verb in `$_dh_action`."""


def exclusion_reason(unit: str, never: Iterable[str] = ()) -> str | None:
    """Returns why a unit's name excludes it from restarts, or None. `never` adds patterns to the built-in ones."""
    for group, patterns in NEVER.items():
        if matches_any(unit, patterns.split()):
            return group
    if matches_any(unit, never):
        return "in never_restart, or managed by the agent"
    return None


def serves_others(program: str, open_files: Iterable[str]) -> bool:
    """Returns True if a process runs VMs or containers, installs packages, or provides a mount, network or watchdog."""
    if matches_any(program, SERVING_PROGRAMS):
        return True
    return any(file.startswith(SERVING_DEVICES) for file in open_files)


def needrestart_exceptions(programs: Mapping[str, str]) -> set[str]:
    """Returns the units that needrestart's configuration excludes from restarts, or all units if it is broken.

    `programs` maps each unit to its executable.
    """
    if not NEEDRESTART_SETTINGS.exists():
        return set()
    try:
        argv = itertools.chain([str(NEEDRESTART_SETTINGS)], *programs.items())
        status, output = run(["perl", "-e", NEEDRESTART_EXCEPTIONS, *argv])
    except ManagerFailed:
        return set()  # without Perl, needrestart is uninstalled and only its configuration remains
    return set(programs if status else output.split())


async def reasons_to_spare(
    stale: Mapping[str, Collection[int]], spared: Mapping[str, str], never: Sequence[str]
) -> dict[str, str | None]:
    """Maps each systemd unit in `stale` to the reason why it must not be restarted, or to None if it may be.

    `stale` has the pids that run outdated code, by unit. `spared` has the reasons that the caller has already found,
    and `never` has patterns of additional units to exclude. Raises Refused or Unreachable if systemd doesn't respond.
    """
    reasons = {}
    try:
        bus = await find_bus(own=False)
        if bus is None:
            return dict.fromkeys(stale, "no connection to systemd")
        async with asyncio.timeout(RESPONSE_TIMEOUT_S), open_systemd(bus) as manager:
            for unit, pids in stale.items():
                reason = await _why_harmful(manager, unit, spared, never, set())
                reasons[unit] = reason or await _why_pointless(manager, unit, pids)
                logger.debug("%s: %s", unit, reasons[unit] or "may be restarted")
    except OSError as error:
        raise Unreachable("systemd: no answer in time") from error
    return reasons


async def _why_pointless(manager: SystemdConnection, unit: str, pids: Collection[int]) -> str | None:
    """Returns why restarting a unit is pointless, or None if a restart is useful.

    A restart is pointless if the unit is inactive or isn't started at boot, or if the outdated `pids` would survive.
    """
    path = await manager.load_unit(unit)
    state, kill_mode, main_pid = await manager.get_all(
        path, "Unit.ActiveState", "Service.KillMode", "Service.MainPID"
    )
    if state != "active":
        return "not active"
    keeps_children = kill_mode in ("process", "none")  # as sshd and cron do
    if keeps_children and main_pid and main_pid not in pids:
        return "the affected processes survive a restart"
    if await starts_with_host(manager, path) or await _has_boot_socket(manager, path):
        return None
    return "not started at boot"


async def _has_boot_socket(manager: SystemdConnection, path: str) -> bool:
    """Returns True if a service is activated by a socket unit that starts at boot, such as Ubuntu's ssh.socket."""
    (triggers,) = await manager.get_all(path, "Unit.TriggeredBy")
    for name in triggers:
        if not name.endswith(".socket"):
            continue
        socket = await manager.load_unit(name)
        state, is_per_connection = await manager.get_all(socket, "Unit.ActiveState", "Socket.Accept")
        # With Accept=yes the service is a single connection, which a restart would close.
        if state == "active" and not is_per_connection and await starts_with_host(manager, socket):
            return True
    return False


async def _why_harmful(
    manager: SystemdConnection, unit: str, spared: Mapping[str, str], never: Sequence[str], seen: set[str]
) -> str | None:
    """Returns why restarting a unit would be harmful, or None if the restart is safe.

    Recursively checks the dependent units that systemd would restart too, and adds each visited unit to `seen`.
    `spared` has the already known reasons by unit, and `never` has patterns of additional units to exclude.
    """
    seen.add(unit)
    path = await manager.load_unit(unit)
    state, *dependents = await manager.get_all(
        path, "Unit.ActiveState", "Unit.RequiredBy", "Unit.BoundBy", "Unit.ConsistsOf"
    )
    if state in ("inactive", "failed"):
        return None
    if unit.endswith(".service"):
        reason = await _why_service_must_stay(manager, unit, path, never) or spared.get(unit)
        if reason is not None:
            return reason
    elif not unit.endswith((".target", ".socket", ".timer", ".path")):
        return "not a service"
    for other in itertools.chain(*dependents):
        if other not in seen and await _why_harmful(manager, other, spared, never, seen):
            return f"needed by {other}"
    return None


async def _why_service_must_stay(
    manager: SystemdConnection, unit: str, path: str, never: Sequence[str]
) -> str | None:
    """Returns why a service's names or systemd properties rule out a restart, or None. Ignores its dependents."""
    names, triggers, service_type, *refusals = await manager.get_all(
        path,
        *("Unit.Names", "Unit.TriggeredBy", "Service.Type"),
        *("Unit.RefuseManualStop", "Unit.RefuseManualStart"),
    )
    if await reload_failure(manager, unit, path):
        # The service runs on its old configuration, and probably can't start with the one on disk.
        return RELOAD_FAILED
    for name in names:
        reason = exclusion_reason(name, never)
        if reason is not None:
            return reason
    if service_type == "oneshot" or any(name.endswith(".timer") for name in triggers):
        return "oneshot or timer job"
    if any(refusals):
        return "refuses a manual restart"
    return None


def restarted_by_scripts(packages: Collection[str], units: Collection[str]) -> list[str]:
    """Returns the units that these packages' maintainer scripts restart during an upgrade. Does blocking I/O.

    Returns all units if rpm can't be queried.
    """
    if dpkg_scripts := list(DPKG_SCRIPTS.glob("*.postinst")):
        names = {package.partition(":")[0] for package in packages}
        files = [file for file in dpkg_scripts if file.stem.partition(":")[0] in names]
        scripts = "\n".join(file.read_text(errors="replace") for file in files)
    else:
        status, scripts = run(["rpm", "--query", "--scripts", "--", *packages])
        if status:
            return list(units)
    words = {word.strip("'\"") for command in _RESTART_COMMAND.findall(scripts) for word in command.split()}
    return [unit for unit in units if matches_any(unit, words)]
