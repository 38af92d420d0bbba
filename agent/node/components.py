"""Creates all components of a node, grouped by startup stage."""

import msgspec

from agent.mesh.network.relay import Relay
from agent.node.component_stack import ComponentStack
from agent.node.gossip import Gossip, make_gossip
from agent.node.handlers import NodeHandlers
from agent.node.link_auth import LinkAuth
from agent.node.network import Network, make_network
from agent.node.reject_counters import RejectCounters
from agent.node.resources import NodeResources
from agent.node.served_lists import serve_lists
from agent.node.workload import Workload, make_workload
from agent.rpc.nodes.member_rows import MemberRows
from agent.system.install.build_id import CodeWatch
from discovery.links import Listener
from discovery.member import Member
from discovery.nat import is_across_nat


class Api(msgspec.Struct, frozen=True):
    """A node's SSH server, its login checks, and the RPC methods that it serves."""

    rows: MemberRows
    code: CodeWatch
    link_auth: LinkAuth
    listener: Listener
    relay: Relay
    handlers: NodeHandlers


def make_api(resources: NodeResources, gossip: Gossip, network: Network, workload: Workload) -> Api:
    """Creates the node's SSH server and RPC methods. No connection is accepted until `Listener.serve` is called."""
    context = resources.context
    swim = gossip.swim
    connections = network.connections
    federation = network.federation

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
    rows.apply_admin_state(workload.chains.admin.state())
    code = CodeWatch(context.name, context.build, workload.engine.daemons.outdated_classes)
    link_auth = LinkAuth(
        context,
        swim,
        connections=connections,
        federation=federation,
        authority=workload.chains.authority,
        invitations=workload.access.invitations,
        ssh_join=network.ssh_join,
        access=network.access,
    )
    listener = Listener(
        resources.tcp,
        host_key=context.identity,
        authorise=link_auth.authorise,
        on_link=link_auth.on_link,
        on_refused=link_auth.on_refused,
        receive=link_auth.start_ssh_session,
        scale_timeout=connections.scale_timeout,
        mesh_keys=network.keys.secrets,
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
    counters = RejectCounters(resources, gossip, network, workload, listener, relay, link_auth)
    handlers = NodeHandlers(
        resources,
        gossip,
        network,
        workload,
        member_rows=rows,
        code_watch=code,
        relay=relay,
        counters=counters,
    )
    serve_lists(handlers)

    def name_for_id(id_: str) -> str:
        return handlers.alerts.label(id_) or workload.chains.name_for_id(id_)

    workload.ops.name_for_id = name_for_id
    return Api(rows, code, link_auth, listener, relay, handlers)


class Components(msgspec.Struct, frozen=True):
    """All components of one node, grouped by startup stage."""

    resources: NodeResources
    gossip: Gossip
    network: Network
    workload: Workload
    api: Api


def make_components(resources: NodeResources, stack: ComponentStack) -> Components:
    """Creates and connects all components of a node, without starting them."""
    gossip = make_gossip(resources, stack)
    network = make_network(resources, gossip, stack)
    workload = make_workload(resources, gossip, network, stack)
    return Components(resources, gossip, network, workload, make_api(resources, gossip, network, workload))
