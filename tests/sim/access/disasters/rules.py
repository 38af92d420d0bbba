"""The promises of docs/guides/security.md that hold in every history. They are checked as a user would see them."""

import contextlib
from collections.abc import Callable, Iterator

from tests.sim.access.disasters.machines import Machine
from tests.sim.access.disasters.site import Host, Key, Site
from tests.sim.access.world import CommandResult

ROLES = ("observe", "operate", "admin")
SPREAD_S = 120
POLL_S = 3


def removals_are_kept(site: Site) -> None:
    """No host drops a revocation or a removal that it has stored."""
    for host in site.running():
        disk = host.disk
        responses = {key: host.machine.response_to(key.identity) for key in site.revoked}
        for key in disk.revoked:
            assert responses[key] not in ROLES, f"{host} had revoked {key}, and now gives it a role"
        disk.revoked |= {key for key, response in responses.items() if response == "revoked"}
        access = host.machine.stored_access()
        for theft in site.thefts:
            if theft.is_locked_out and theft.key in disk.revoked and theft.lock_out_ids <= access.ids:
                for key in theft.accomplices:
                    role = host.machine.response_to(key.identity)
                    assert role not in ROLES, f"{host} has locked out {theft}, and gives {key} a role"
        removed = access.state.removed.keys() & site.removed
        assert disk.removed <= removed, f"{host} has dropped a removal"
        disk.removed = frozenset(removed)
        if any(machine.node and machine.node_id in removed for machine in site.machines):
            peers = host.machine.live_nodes() - {host.machine.node_id}
            assert removed.isdisjoint(peers), f"{host} lists a removed node"


@contextlib.contextmanager
def start_follows_current_hosts(site: Site, host: Host) -> Iterator[None]:
    """A host that starts in the block obeys no key that a reachable peer has revoked, and takes none of its removals."""
    own = host.machine.stored_access()
    stored = [(peer, peer.machine.stored_access()) for peer in site.reached_by(host.machine)]
    yield  # A restored host may start with an earlier node id.
    expected = []
    for peer, peers in stored:
        if peer.machine.node_id in own.state.members and host.machine.node_id in peers.state.members:
            # The host can't accept every revocation: it may lack a first operator, or be on the other side already.
            caught_up = own.merged(peers.records).access
            expected += [
                (key, caught_up) for key in peer.disk.revoked if key.fingerprint in caught_up.state.cuts
            ]
    for pause_s in (0, POLL_S) if expected else ():
        site.world.run_for(pause_s)
        access = host.machine.stored_access()
        for key, caught_up in expected:
            assert host.machine.response_to(key.identity) not in ROLES, (
                f"{host} starts, and gives {key} a role"
            )
            signed_ids = {entry.id for entry in access.entries if key.fingerprint in entry.keys}
            assert signed_ids.intersection(access.removal_ids) <= caught_up.ids, f"{host} follows {key}"


def success_is_true(site: Site, admin: Machine, key: Key, result: CommandResult, known: list[Host]) -> None:
    """After a revocation that exits with 0, each reachable host refuses the key, or the command has named the host."""

    def trusting() -> list[str]:
        hosts = [host for host in site.reached_by(admin) if host in known]
        names = [str(host) for host in hosts if host.machine.response_to(key.identity) in ROLES]
        return [name for name in names if name not in result.stdout + result.stderr]

    if result.status == 0:
        _wait_until_empty(site, trusting, f"the command succeeded, but {key} keeps its role on")


def secrets_stay_with_holders(site: Site) -> None:
    for name, thefts in site.secrets.items():
        for theft in thefts:
            assert not (theft.machine.node and theft.machine.holds(name)), f"{theft} has the secret {name}"
        for host in site.running():
            assert host.may_hold_secrets or not host.machine.holds(name), f"{host} has the secret {name}"


def hosts_rejoin(site: Site, hosts: list[Host]) -> None:
    """The hosts list each other, and agree on the honest revocations and removals."""

    def gaps() -> list[str]:
        removals_are_kept(site)
        found = [f"{host} doesn't run" for host in hosts if not host.is_running]
        revoked = {key for host in hosts for key in host.disk.revoked}
        removed = {node for host in hosts for node in host.disk.removed}
        for host in site.running():
            if host in hosts:
                live = host.machine.live_nodes()
                found += [f"{host} misses {other}" for other in hosts if other.machine.node_id not in live]
                found += [f"{host} hasn't revoked {key}" for key in revoked - host.disk.revoked]
                found += [f"{host} hasn't removed {node}" for node in removed - host.disk.removed]
        return found

    _wait_until_empty(site, gaps, f"{SPREAD_S} s later")


def admin_is_in_control(site: Site, admin: Machine) -> None:
    """The admin commands every host, and no thief does. The hosts agree, or they would withhold secrets."""
    hosts_rejoin(site, site.hosts)
    refusing = [str(host) for host in site.hosts if host not in site.obeying(admin)]
    assert not refusing, f"{admin} is locked out of {refusing}"
    for host in site.hosts:
        live = host.machine.live_nodes()
        for theft in site.thefts:
            for key in (theft.key, *theft.accomplices):
                assert host.machine.response_to(key.identity) not in ROLES, f"{host} gives {key} a role"
            for machine in (theft.machine, *theft.moles):
                assert machine.node_id not in live, f"{host} lists the node of {machine}"

    def differing() -> list[str]:
        digest = site.hosts[0].machine.stored_access().digest
        return [str(host) for host in site.hosts if host.machine.stored_access().digest != digest]

    _wait_until_empty(site, differing, f"the access records of {site.hosts[0]} still differ from those of")


def no_agent_fails(site: Site) -> None:
    for host in site.running():
        events = host.machine.node.components.resources.context.events.recent()
        defects = [event["reason"] for event in events if event["kind"] == "node.defect"]
        assert not defects, f"{host} has failed: {defects}"


def _wait_until_empty(site: Site, find_problems: Callable[[], list[str]], message: str) -> None:
    for _ in range(SPREAD_S // POLL_S):
        if not (problems := find_problems()):
            return
        site.world.run_for(POLL_S)
    raise AssertionError(f"{message}: {', '.join(sorted(problems))}")
