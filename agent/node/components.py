"""Parts of a node, by the stage of its start that made them."""

from __future__ import annotations

import msgspec

from agent.mesh.network.relay import Relay
from agent.node.component_stack import ComponentStack
from agent.node.gossip import Gossip, make_gossip
from agent.node.link_auth import LinkAuth
from agent.node.methods import NodeMethods
from agent.node.network import Network, make_network
from agent.node.reject_counters import RejectCounters
from agent.node.resources import NodeResources
from agent.node.workload import Workload, make_workload
from agent.process.build_id import CodeWatch
from agent.rpc.member_rows import MemberRows
from discovery.links import Listener
from discovery.member import Member
from discovery.nat import is_across_nat


class Api(msgspec.Struct, frozen=True):
    """SSH server of one node with its methods."""

    rows: MemberRows
    code: CodeWatch
    link_auth: LinkAuth
    listener: Listener
    relay: Relay
    methods: NodeMethods


def make_api(base: NodeResources, gossip: Gossip, network: Network, workload: Workload) -> Api:
    """Returns the server of a node. It listens from `Listener.serve` on."""
    context, swim = base.context, gossip.swim
    connections, federation = network.connections, network.federation

    def find_node(node: int) -> Member | None:
        return swim.members.get(node) or federation.find(node)

    rows = MemberRows(
        context.id,
        gossip.names.name_of,
        swim.udp_unreachable,
        swim.load_history,
        machine=federation.inventory.machine,
        is_across_nat=lambda member: is_across_nat(member, swim.local.record),
        is_host=swim.local.record.is_host,
    )
    rows.keep_admin_state(workload.chains.admin.state())
    code = CodeWatch(context.name, context.build, workload.engine.daemons.outdated_classes)
    link_auth = LinkAuth(
        context,
        swim,
        connections=connections,
        federation=federation,
        authority=workload.chains.authority,
        invitations=workload.access.invitations,
        ssh_join=network.ssh_join,
    )
    listener = Listener(
        base.tcp,
        host_key=context.identity,
        authorise=link_auth.authorise,
        on_link=link_auth.opened,
        on_refused=link_auth.refused,
        receive=link_auth.receive,
        stretched=connections.stretched,
    )
    relay = Relay(
        name=context.name,
        mesh=context.mesh,
        find=find_node,
        other_meshes=network.publisher_routes,
        usable_addrs=connections.usable_addrs,
        open_link=connections.open_link,
        accept_socket=listener.accept_socket,
    )
    counters = RejectCounters(base, gossip, network, workload, listener, relay, link_auth)
    methods = NodeMethods(
        base, gossip, network, workload, member_rows=rows, code_watch=code, relay=relay, counters=counters
    )
    return Api(rows, code, link_auth, listener, relay, methods)


class Parts(msgspec.Struct, frozen=True):
    """All parts of one node."""

    base: NodeResources
    gossip: Gossip
    network: Network
    workload: Workload
    api: Api


def make_parts(base: NodeResources, stack: ComponentStack) -> Parts:
    """Returns all parts on this base, connected with each other. None of them sends or runs anything yet."""
    gossip = make_gossip(base, stack)
    network = make_network(base, gossip, stack)
    workload = make_workload(base, gossip, network, stack)
    return Parts(base, gossip, network, workload, make_api(base, gossip, network, workload))
