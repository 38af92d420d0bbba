"""Steps in which honest admins run commands. A command may fail; the rules judge only what it claims and causes."""

import math
import re
import time

from tests.sim.access.disasters import rules
from tests.sim.access.disasters.machines import MESH, Machine
from tests.sim.access.disasters.site import Disk, Host, Key, Site, Theft
from tests.sim.access.world import CommandResult
from tui.client.dial.stored_access import access_home

HOST_NAMES = ("web-1", "web-2", "web-3", "web-4")
COLLEAGUES = ("bob", "cat", "dan")
RECOVERY_ROUNDS = 2
"""A command that reports an incomplete result is repeated after the deploys."""
RECOVERERS = ("eve", "fay", "gus", "hal", "ivy")


def found_mesh(site: Site) -> None:
    ann = site.new_laptop("ann")
    for name in HOST_NAMES[:3]:
        host = site.new_host(name)
        site.run(ann, "deploy", name, "--mesh", MESH, "--yes").json()
        site.hosts.append(host)
    site.founding_hosts = list(site.hosts)
    add_colleague(site, ann, "bob", [])


def choose_admin(site: Site) -> tuple[Machine, list[str]]:
    """Returns an admin, and the option that names a host. Without the option, `qd` chooses."""
    admin = site.choose(site.admins())
    via = site.choose(site.obeying(admin)).machine.via
    return admin, [via] if site.chance("--via") else []


# --- hosts


def deploy(site: Site, admin: Machine, host: Host, *options: str) -> CommandResult:
    cuts = host.machine.stored_access().state.cuts if host.disk.revoked else {}
    result = site.run(admin, "deploy", str(host), "--mesh", MESH, "--yes", *options)
    assert not re.search(r"\wError: ", result.stdout), "the installer has failed with an exception"
    if site.key_of(admin).fingerprint in cuts and "your side refuses" in result.stderr:
        # After mutual revocations, the host adopts the side of the admin who deploys it.
        side = admin.stored_access().state
        host.disk.revoked = {key for key in host.disk.revoked if key.fingerprint in side.cuts}
        host.disk.removed = host.disk.removed.intersection(side.removed)
    if result.status == 0:
        host.disk.needs_deploy = len(site.thefts) > 0 and not site.is_calm()
    return result


def add_host(site: Site) -> None:
    """Deploys an empty host. It may have the name of a stolen or removed host."""
    admin = site.choose(site.admins())
    name = site.choose(name for name in HOST_NAMES if name not in map(str, site.hosts))
    install(site, admin, site.new_host(name))


def install(site: Site, admin: Machine, host: Host) -> None:
    options = site.choose(
        ([], ["--kind", "gateway"], ["--read-only"], ["--no-secrets"], ["--max-role", "operate"])
    )
    host.may_hold_secrets = options not in (["--no-secrets"], ["--max-role", "operate"])
    if deploy(site, admin, host, *options).status == 0:
        site.hosts.append(host)
    else:
        host.system.power_off()


def redeploy(site: Site) -> None:
    deploy(site, site.choose(site.admins()), site.choose(site.running()))


def convert(site: Site) -> None:
    admin = site.choose(site.admins())
    host = site.choose(site.running())
    is_read_only = "--read-only" in host.system.agent.arguments
    deploy(site, admin, host, "--no-read-only" if is_read_only else "--read-only")


def reinstall(site: Site) -> None:
    admin = site.choose(site.admins())
    old = site.choose(site.hosts)
    site.require(any(host is not old for host in site.obeying(admin)))
    site.story.append(f"{old} is reinstalled")
    old.system.power_off()
    site.hosts.remove(old)
    site.retired.append(old)
    site.world.run_for(30)
    install(site, admin, site.new_host(str(old), like=old.machine))


def undeploy(site: Site) -> None:
    admin = site.choose(site.admins())
    host = site.choose(site.reached_by(admin))
    site.require(len(site.hosts) > 2 and any(other is not host for other in site.obeying(admin)))
    site.removed.add(host.machine.node_id)
    site.run(admin, "undeploy", str(host), "--yes")
    if not host.is_running:
        site.hosts.remove(host)
        site.retired.append(host)
    host.disk.needs_deploy = True


# --- keys and secrets


def grant(site: Site) -> None:
    admin, via = choose_admin(site)
    add_colleague(
        site, admin, site.choose(name for name in COLLEAGUES if name not in map(str, site.machines)), via
    )


def add_colleague(site: Site, admin: Machine, name: str, via: list[str]) -> None:
    """Makes a colleague an admin. The colleague joins with an invitation, or only connects."""
    laptop = site.new_laptop(name)
    line = laptop.key.pub_openssh(f"{name}@laptop")
    site.run(admin, "operators", "grant", line, "--role", "admin", "--yes", *via)
    site.world.run_for(3)
    if site.chance("invitation"):
        result = site.run(admin, "invite", *via)
        if result.status == 0:
            site.run(laptop, "join", result.json()["token"])
    for host in site.obeying(laptop)[:1]:
        laptop.qd("nodes", host.machine.via)
        laptop.qd("nodes")  # stores the addresses of the other hosts


def revoke(site: Site) -> None:
    """Revokes the key of a colleague who leaves."""
    admin, via = choose_admin(site)
    leaver = site.choose(laptop for laptop in site.laptops if laptop is not admin)
    site.laptops.remove(leaver)
    site.leavers.append(leaver)
    if not site.is_calm():
        site.excuse_hosts()  # the admin may not see all admissions that the colleague has signed
    revoke_key(site, admin, site.key_of(leaver), *via)


def revoke_key(site: Site, admin: Machine, key: Key, *options: str) -> CommandResult:
    site.revoked.add(key)
    removed = {node for host in site.running() for node in host.machine.stored_removals()}
    known = [
        host for host in site.founding_hosts if host in site.hosts and host.machine.node_id not in removed
    ]
    result = site.run(admin, "operators", "revoke", key.fingerprint, "--yes", *options)
    rules.success_is_true(site, admin, key, result, known)
    return result


def rotate_key(site: Site) -> None:
    admin, via = choose_admin(site)
    site.run(admin, "rotate-key", "--retire", "1s", "--yes", *via)


def set_secret(site: Site) -> None:
    admin, via = choose_admin(site)
    name = f"secret{len(site.secrets)}"
    site.secrets[name] = [
        theft
        for theft in site.thefts
        if site.has_stored_lock_out(theft) or (theft.host and not theft.host.may_hold_secrets)
    ]
    site.run(admin, "secrets", "set", name, *via, stdin=f"value of {name}".encode())


def tag_as_root(site: Site) -> None:
    """Appends to a host's feed of the admin chain. After a restore, that forks the feed."""
    machine = site.choose(site.running()).machine
    site.run(machine, "tag", machine.name, f"step={len(site.story)}", "--yes")


# --- recovery


def lock_out(site: Site) -> None:
    admin, via = choose_admin(site)
    _lock_out(site, admin, site.choose(theft for theft in site.thefts if not theft.is_locked_out), *via)


def _lock_out(site: Site, admin: Machine, theft: Theft, *options: str) -> CommandResult:
    if theft.known_since_s is not None:
        options += (f"--since={math.ceil(time.time() - theft.known_since_s)}s",)
        site.excuse_hosts()  # the key's owner may have deployed some of them since
    if theft.host is None:
        if not all(host in site.obeying(admin) and host.machine.place.side is None for host in site.hosts):
            site.excuse_hosts()
        result = revoke_key(site, admin, theft.key, "--stolen", *options)
    else:
        site.revoked.add(theft.key)
        site.removed.add(theft.node_id)
        others = (*site.hosts, *(other.host for other in site.thefts if other is not theft))
        is_name_taken = str(theft.host) in map(str, others)
        name = theft.node_id if is_name_taken else str(theft.host)
        result = site.run(admin, "forget", name, "--stolen", "--yes", *options)
    if theft.known_since_s is None:
        for mole in theft.moles:  # The plan has listed them among the hosts that stay.
            site.run(admin, "forget", mole.node_id, "--stolen", "--yes", *options)
    elif "omit --since" in result.stderr:
        theft.known_since_s = None
    theft.is_locked_out = result.status == 0
    theft.lock_out_ids = frozenset(admin.stored_access().removal_ids)
    return result


def recover_without_backup(site: Site) -> None:
    """Replaces a lost laptop, and revokes its key."""
    lost = site.choose(site.laptops)
    site.require(all(host.is_running for host in site.hosts))
    # A host that lacks the key of an earlier recovery is deployed first, as every revocation advises.
    site.require(len({host.machine.stored_access().genesis for host in site.hosts}) == 1)
    key = site.key_of(lost)
    admin = add_admin_as_root(site)
    site.laptops.remove(lost)
    if not site.is_calm():
        site.excuse_hosts()  # the host may not have all records that the lost key has signed
    revoke_key(site, admin, key, site.choose(site.hosts).machine.via)


def add_admin_as_root(site: Site) -> Machine:
    """Follows "Replace a lost admin key" in the disaster recovery guide."""
    admin = site.new_laptop(
        site.choose([name for name in RECOVERERS if name not in map(str, site.machines)][:1])
    )
    site.story.append(f"root adds {site.key_of(admin)} to genesis_operators on every host")
    line = f'environment="QD_ROLE=admin" {admin.key.pub_openssh(f"{admin}@laptop")}\n'
    for machine in (*site.laptops, *(host.machine for host in site.hosts)):
        path = access_home(machine.home, MESH).mesh_genesis_file(MESH)
        if path.exists():
            path.write_text(path.read_text() + line)
    for host in site.hosts:
        host.system.boot()
        if host.snapshot:
            host.snapshot[1].needs_deploy = True  # it lacks the new key
    site.world.run_for(10)
    admin.qd("nodes", site.hosts[0].machine.via)
    return admin


def recover(site: Site) -> None:
    """Does what the manual and the commands' own messages say, and must end with the whole mesh under control."""
    admin = max(site.admins(), key=lambda each: len(site.obeying(each)), default=None) or add_admin_as_root(
        site
    )
    for _ in range(RECOVERY_ROUNDS):
        locked_out = [_lock_out_anywhere(site, admin, theft) for theft in site.thefts]
        _repeat_revocations(site, admin)
        _repeat_removals(site, admin)
        deployed = [_deploy_or_replace(site, admin, host) for host in site.hosts]
        if all((*locked_out, *deployed)):
            break
    rules.admin_is_in_control(site, admin)


def _lock_out_anywhere(site: Site, admin: Machine, theft: Theft) -> bool:
    """Tries one host after the other. Returns True if the command succeeds."""
    if site.has_stored_lock_out(theft):
        return True
    return any(_lock_out(site, admin, theft, host.machine.via).status == 0 for host in site.obeying(admin))


def _repeat_revocations(site: Site, admin: Machine) -> None:
    """Repeats the revocations that some hosts refuse, because their author was revoked first."""
    for key in sorted({key for host in site.hosts for key in host.disk.revoked}, key=str):
        for host in site.obeying(admin):
            if host.machine.response_to(key.identity) != "revoked":
                site.run(admin, "operators", "revoke", key.fingerprint, "--yes", host.machine.via)


def _repeat_removals(site: Site, admin: Machine) -> None:
    """Does the same for the removals of nodes."""
    for node in sorted({node for host in site.hosts for node in host.disk.removed}):
        for host in site.obeying(admin):
            if node not in host.machine.stored_removals():
                site.run(admin, "forget", node, "--stolen", "--yes", host.machine.via)


def _deploy_or_replace(site: Site, admin: Machine, host: Host) -> bool:
    result = deploy(site, admin, host)
    if "only the admin who revoked" in result.stdout:
        return any(deploy(site, other, host).status == 0 for other in site.admins() if other is not admin)
    output = result.stdout + result.stderr
    if result.status and "qd undeploy" in output:
        if "stop this host's agent" in output:
            host.machine.stop_node()
        site.run(admin, "undeploy", str(host), "--yes")
        host.disk = Disk()
        result = deploy(site, admin, host)
    return result.status == 0
