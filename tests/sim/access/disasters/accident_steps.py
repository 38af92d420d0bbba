"""Steps that happen to machines and to the network: outages, partitions, snapshots and backups."""

import shutil
from dataclasses import replace

from tests.sim.access.disasters import rules
from tests.sim.access.disasters.machines import MESH
from tests.sim.access.disasters.site import Host, Site


def power_off(site: Site) -> None:
    site.require(len(site.running()) > 1)
    host = site.choose(site.running())
    site.story.append(f"{host} is switched off")
    host.system.power_off()


def boot(site: Site) -> None:
    host = site.choose(host for host in site.hosts if not host.is_running)
    site.story.append(f"{host} boots")
    with rules.start_follows_current_hosts(site, host):
        host.system.boot()


def partition(site: Site) -> None:
    """Cuts one or two hosts off from the others. Thieves reach both sides, and each admin one or both."""
    site.require(all(host.machine.place.side is None for host in site.hosts))
    first = site.choose(site.hosts)
    cut_off = [host for host in site.hosts if host is first or site.chance(str(host))][:2]
    for host in site.hosts:
        host.machine.place.side = int(host in cut_off)
    for laptop in site.laptops:
        _, laptop.place.side = site.choose((laptop, side) for side in (None, 0, 1))
    sides = [[machine for machine in site.machines if machine.place.side == side] for side in (0, 1)]
    site.story.append(f"a partition separates {sides[0]} from {sides[1]}")
    site.world.network.break_severed_links()
    site.world.run_for(30)


def heal(site: Site) -> None:
    site.require(any(machine.place.side is not None for machine in site.machines))
    site.story.append("the partition ends")
    for machine in site.machines:
        machine.place.side = None


def calm_down(site: Site) -> None:
    """Ends all outages. The hosts must then find each other without help."""
    site.story.append("all hosts are on, and reach each other")
    for machine in site.machines:
        machine.place.side = None
    for host in site.hosts:
        if not host.is_running:
            host.system.boot()
    site.world.run_for(40)
    rules.hosts_rejoin(site, [host for host in site.hosts if not host.disk.needs_deploy])


def take_snapshot(site: Site) -> None:
    host = site.choose(site.hosts)
    site.story.append(f"snapshot of {host}")
    host.snapshot = site.copy_folder(host.system.root), replace(host.disk)


def restore_snapshot(site: Site) -> None:
    host = site.choose(host for host in site.hosts if host.snapshot)
    site.story.append(f"{host} is restored from its snapshot")
    _restore(host)
    with rules.start_follows_current_hosts(site, host):
        host.system.boot()


def restore_retired_host(site: Site) -> None:
    """Boots the snapshot of a host that has left the mesh, at an address of its own."""
    host = site.choose(host for host in site.retired if host.snapshot)
    site.story.append(f"the former {host} is restored from its snapshot")
    site.retired.remove(host)
    host.machine.addr = site.new_address()
    _restore(host)
    host.system.boot()


def _restore(host: Host) -> None:
    folder, disk = host.snapshot
    host.system.power_off()
    shutil.rmtree(host.system.root)
    shutil.copytree(folder, host.system.root, symlinks=True)
    host.disk = replace(disk, needs_deploy=disk.needs_deploy or host.disk.needs_deploy)


def lose_access_file(site: Site) -> None:
    host = site.choose(site.running())
    site.story.append(f"{host} boots with a damaged access.json")
    host.system.power_off()
    host.machine.home.mesh_access_file(MESH).write_bytes(b"")
    host.system.boot()


def back_up_laptop(site: Site) -> None:
    laptop = site.choose(site.laptops)
    site.story.append(f"{laptop} makes a backup")
    site.backups[laptop] = site.copy_folder(laptop.home.root)


def restore_laptop(site: Site) -> None:
    laptop = site.choose(laptop for laptop in site.laptops if laptop in site.backups)
    site.story.append(f"{laptop} restores the backup")
    shutil.rmtree(laptop.home.root)
    shutil.copytree(site.backups[laptop], laptop.home.root)
