"""Steps of a thief, who has an admin's folder or root on a host, and keeps trying after a lock-out."""

import contextlib
import time
from unittest import mock

from agent.chain.admin.access_record import signed_record
from agent.chain.journal.journal import Journal
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import store_joined_key
from agent.system.home import make_identity
from agent.system.home.own_keys import public_file
from discovery import versions
from discovery.errors import LocalError
from discovery.identity import Identity
from discovery.member import addr_text
from tests.sim.access.clock import START_S
from tests.sim.access.disasters.machines import MESH, Machine
from tests.sim.access.disasters.site import Site, Theft
from tui.client.dial.stored_access import access_home

THEFTS_MAX = 2


def steal_laptop(site: Site) -> None:
    site.require(len(site.thefts) < THEFTS_MAX)
    laptop = site.choose(site.admins())
    site.require(site.key_of(laptop) not in [theft.key for theft in site.thefts])
    site.story.append(f"a thief copies the folder of {laptop}")
    machine = site.new_machine(f"thief-of-{laptop}", site.copy_folder(laptop.home.root))
    known_since_s = time.time() if site.chance("--since") else None
    site.thefts.append(Theft(machine, site.key_of(laptop), known_since_s=known_since_s))


def steal_host(site: Site) -> None:
    site.require(len(site.thefts) < THEFTS_MAX and len(site.hosts) > 2)
    host = site.choose(site.running())
    site.story.append(f"a thief gets root on {host}")
    site.hosts.remove(host)
    site.thefts.append(Theft(host.machine, site.key_of(host.machine), host, host.machine.node_id))


def _choose_way_in(site: Site) -> tuple[Theft, str]:
    """Returns a thief, and the option for a host on which the stolen key is an admin."""
    theft = site.choose(theft for theft in site.thefts if site.obeying(theft.machine))
    via = site.choose(site.obeying(theft.machine)).machine.via
    site.excuse_hosts()
    return theft, via


def revoke_admin(site: Site) -> None:
    victim = site.choose(site.laptops)
    site.require(site.key_of(victim) not in [theft.key for theft in site.thefts])
    theft, via = _choose_way_in(site)
    options = ["--stolen"] if site.chance("--stolen") else []
    site.run(theft.machine, "operators", "revoke", site.key_of(victim).fingerprint, "--yes", via, *options)


def grant_accomplice(site: Site) -> None:
    theft, via = _choose_way_in(site)
    site.run(theft.machine, "operators", "grant", _new_accomplice(site, theft), "--yes", "--role=admin", via)


def backdate_grant(site: Site) -> None:
    """Signs a grant that seems older than any revocation, and has `qd` offer it to a host."""
    theft = site.choose(theft for theft in site.thefts if theft.host is None)
    host = site.choose(site.running())
    site.story.append(f"{theft} signs a grant with an early date")
    if host in site.obeying(theft.machine):
        site.excuse_hosts()
    line = f'environment="QD_ROLE=admin" {_new_accomplice(site, theft)}'
    record = signed_record(theft.key.identity, "grant_operator", MESH, {"line": line}, START_S * 1000)
    AccessFile(access_home(theft.machine.home, MESH), MESH).add([record])
    site.run(theft.machine, "operators", host.machine.via)


def backdate_admission(site: Site) -> None:
    """Starts a host that stores no stolen key, and whose admission seems older than the theft. Only `--since` finds it."""
    theft = site.choose(theft for theft in site.thefts if theft.known_since_s and theft.machine.home.meshes())
    site.require(not theft.moles)
    site.story.append(f"{theft} admits a host with an early date")
    mole = site.new_machine("mole", site.copy_folder(theft.machine.home.root))
    mole.home.operator_key_file.unlink()
    make_identity(mole.home.operator_key_file, "root@mole")
    node_key = Identity.generate()
    store_joined_key(mole.home, MESH, node_key)
    nodes = [{"pub": node_key.pub, "name": mole.name, "secrets": True}]
    record = signed_record(theft.key.identity, "admit", MESH, {"nodes": nodes}, START_S * 1000)
    AccessFile(mole.home, MESH).add([record])
    theft.moles.append(mole)
    _start(site, mole, mole.name)


def _new_accomplice(site: Site, theft: Theft) -> str:
    key = site.name_key(make_identity(site.new_folder() / "key", "accomplice"), "an accomplice's key")
    theft.accomplices.append(key)
    return key.identity.pub_openssh("accomplice")


def invite(site: Site) -> None:
    theft, via = _choose_way_in(site)
    result = site.run(theft.machine, "invite", "--ttl=24h", via)
    if result.status == 0:
        theft.token = result.json()["token"]


def join_after_lock_out(site: Site) -> None:
    theft = site.choose(theft for theft in site.thefts if theft.token and site.has_stored_lock_out(theft))
    result = site.run(site.new_machine("intruder"), "join", theft.token)
    assert result.status != 0, f"the invitation of {theft} still works"


def remove_host(site: Site) -> None:
    theft, via = _choose_way_in(site)
    site.run(theft.machine, "forget", str(site.choose(site.hosts)), "--stolen", "--yes", via)


def replace_mesh_key(site: Site) -> None:
    theft, via = _choose_way_in(site)
    site.run(theft.machine, "rotate-key", "--retire", "1s", "--yes", via)


def start_node(site: Site) -> None:
    """Starts an agent in a stolen folder that has the mesh's keys."""
    theft = site.choose(theft for theft in site.thefts if theft.host is None and theft.machine.home.meshes())
    site.require(theft.machine.node is None)
    site.story.append(f"{theft} starts an agent")
    _start(site, theft.machine, "intruder")


def _start(site: Site, machine: Machine, name: str) -> None:
    seeds = tuple(addr_text(host.machine.addr) for host in site.hosts)
    with contextlib.suppress(LocalError):
        machine.start_node(mesh=MESH, name=name, join=seeds)


def lie(site: Site) -> None:
    """Changes what the thief's node gossips about itself."""
    theft = site.choose(theft for theft in site.thefts if theft.machine.node)
    claims = (
        {"level": versions.OLDEST_PEER_LEVEL - 1},
        {"level": versions.OLDEST_PEER_LEVEL},
        {"level": versions.LEVEL + 1},
        {"kind": "console"},
        {"kind": "gateway", "workstation": False},
        {"workstation": True},
        {"limit": 0, "restriction": ""},
        {"limit": 2},
        {"name": str(site.choose(site.hosts))},
    )
    claim = site.choose(claims)
    site.story.append(f"{theft} claims {claim}")
    pool = theft.machine.node.components.gossip.pool

    async def announce() -> None:
        pool.swim.update_self(time.monotonic(), **claim)
        pool.flush()

    with theft.machine.place.entered():
        site.world.loop.run_until_complete(announce())


def lie_at_restart(site: Site) -> None:
    """Restarts a stolen host, which reports an admin's key as its own, and an early or late start."""
    theft = site.choose(theft for theft in site.thefts if theft.host)
    site.require(all(host.machine.addr != theft.machine.addr for host in site.hosts))
    victim = site.choose(site.laptops)
    offset_s = site.choose((-86400, 86400))
    site.story.append(f"{theft} claims to store {site.key_of(victim)}, and to have started at {offset_s:+} s")
    theft.host.system.power_off()
    public_file(theft.machine.home.operator_key_file).write_text(victim.key.pub_openssh("root@host") + "\n")
    with mock.patch.object(Journal, "next_start_ms", lambda journal, now_ms: now_ms + offset_s * 1000):
        theft.host.system.boot()
