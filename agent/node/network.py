"""Network stage of a start: links to members, routes to any node, the mesh's keys."""

from __future__ import annotations

from functools import partial

import msgspec

from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.federation.federation import Federation
from agent.mesh.federation.known_meshes import KnownMeshes
from agent.mesh.federation.name_conflict import NameConflicts
from agent.mesh.federation.publisher_routes import PublisherRoutes
from agent.mesh.network.advertise import AdvertisedAddrs
from agent.mesh.network.connections import ConnectionPool, usable_addrs
from agent.mesh.network.nat_watch import NatWatch
from agent.mesh.network.reachability import PathChecks
from agent.mesh.network.router import Router
from agent.mesh.network.seeds import Seeds
from agent.mesh.network.ssh_join import SshJoin
from agent.node.component_stack import ComponentStack
from agent.node.gossip import Gossip
from agent.node.resources import NodeResources


class Network(msgspec.Struct, frozen=True):
    """Ways from one node to all others. No link is opened before gossip starts."""

    connections: ConnectionPool
    keys: KeyRotation
    advertised: AdvertisedAddrs
    seeds: Seeds
    ssh_join: SshJoin
    router: Router
    nat: NatWatch
    paths: PathChecks
    federation: Federation
    name_conflicts: NameConflicts
    publisher_routes: PublisherRoutes


def make_network(base: NodeResources, gossip: Gossip, stack: ComponentStack) -> Network:
    """Returns the links, routes and keys of a node, and its part among other meshes."""
    context, swim, pool = base.context, gossip.swim, gossip.pool
    connections = ConnectionPool(pool, context.identity, partial(usable_addrs, pool))
    keys = KeyRotation(
        base.key_file,
        base.kept_keys,
        me=context.id,
        identity=context.mesh_identity,
        members=lambda: swim.members,
        call=connections.call,
        emit=context.events.emit,
    )
    keys.bind(pool)
    stack.add(keys)

    advertised = AdvertisedAddrs(context, pool)
    seeds = Seeds(context, pool, base.tasks.of("seeds"), advertised)

    meshes, name_of = KnownMeshes(context, swim), gossip.names.name_of
    router = Router(
        context.mesh,
        context.identity,
        connections,
        mesh_identity=meshes.identity,
        relays=meshes.relays,
        members=meshes.members,
    )
    federation = Federation(
        context, pool, base.life, base.tasks.of("federation"), connections, router, meshes, name_of
    )
    gossip.names.add_lookups(meshes.name_of, federation.inventory.last_name)
    return Network(
        connections,
        keys,
        advertised,
        seeds,
        SshJoin(context, pool, keys, base.tasks.of("links")),
        router,
        NatWatch(pool, connections),
        PathChecks(swim, connections, router, advertised),
        federation,
        NameConflicts(context, gossip.port, swim, keys, seeds),
        PublisherRoutes(swim, router, federation),
    )
