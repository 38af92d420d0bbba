"""Steps in which someone reads a host through another node. Only a ticket of a key that the host accepts may work."""

from unittest import mock

import msgspec

from agent.protocol.tickets import LIFETIME_MS, NAMESPACE, Terms, Ticket
from agent.system.runtime.event_log import wall_ms
from discovery import sshsig
from tests.sim.access.disasters.machines import Machine
from tests.sim.access.disasters.site import Host, Site
from tui.client.dial.ticket_signer import TicketSigner


def read_as_root(site: Site) -> None:
    target = site.choose(site.running())
    node = site.choose(_other_nodes(site, target))
    site.require(node not in [theft.machine for theft in site.thefts if theft.host is None])
    assert not _reads(site, node, target, f"--via={node.node_id}"), f"root on {node} reads {target}"


def read_with_key(site: Site) -> None:
    """Reads as an admin, a former colleague or a thief, through a node that may have missed a revocation."""
    target = site.choose(site.running())
    reader, node = site.choose(
        (reader, node)
        for reader in (*site.laptops, *site.leavers, *(theft.machine for theft in site.thefts))
        for node in _other_nodes(site, target)
        if reader.place.reaches(node.place) and node.response_to(reader.key) == "admin"
    )
    # The command itself can bring the target a grant or a revocation.
    roles = {target.machine.response_to(reader.key)}
    has_read = _reads(site, reader, target, node.via)
    roles.add(target.machine.response_to(reader.key))
    if has_read:
        assert not roles.isdisjoint(("operate", "admin")), f"{reader} reads {target} without a role"
    elif (
        site.is_calm() and not site.thefts and roles == {"admin"} and "host key changed" not in site.story[-1]
    ):
        assert target.machine.node_id not in node.live_nodes(), f"{reader} can't read {target}"


def reuse_ticket(site: Site) -> None:
    """Root on a node uses an admin's ticket that is meant for another node, or has expired."""
    target = site.choose(site.running())
    node = site.choose(_other_nodes(site, target))
    admin = site.choose(site.admins())
    if site.chance("expired"):
        terms = Terms(node.node_id, wall_ms())
    else:
        other = site.choose(host for host in site.hosts if host.machine is not node)
        terms = Terms(other.machine.node_id, wall_ms() + LIFETIME_MS)
    message = msgspec.json.encode(terms)
    ticket = Ticket(message, sshsig.sign(message, admin.key, NAMESPACE))
    with mock.patch.object(TicketSigner, "_sign", return_value=ticket):
        has_read = _reads(site, node, target, f"--via={node.node_id}")
    assert not has_read, f"root on {node} reads {target} with the ticket {terms} of {admin}"


def _other_nodes(site: Site, target: Host) -> list[Machine]:
    machines = (each.machine for each in (*site.hosts, *site.thefts))
    return [machine for machine in machines if machine.node and machine.addr != target.machine.addr]


def _reads(site: Site, reader: Machine, target: Host, via: str) -> bool:
    """Returns True if `qd config` shows the target's setting `bind`."""
    result = site.run(reader, "config", target.machine.node_id, via)
    return f'"{target.machine.addr[0]}"' in result.stdout
