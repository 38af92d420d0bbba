"""Startup stage that creates the connection pool, routing, key rotation and federation."""

from functools import partial

import msgspec

from agent.mesh.admission.access_sync import AccessSync
from agent.mesh.admission.catch_up import CatchUp
from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.admission.node_access import NodeAccess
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
from discovery.member import Addr
from discovery.versions import is_too_old


class Network(msgspec.Struct, frozen=True):
    """The components through which a node reaches other nodes. No link is opened before gossip starts."""

    connections: ConnectionPool
    access: NodeAccess
    access_sync: AccessSync
    catch_up: CatchUp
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


def make_network(resources: NodeResources, gossip: Gossip, stack: ComponentStack) -> Network:
    """Creates the components for links, routes, mesh keys and federation with other meshes."""
    context = resources.context
    swim = gossip.swim
    pool = gossip.pool
    # The logins need the mesh keys, and the rotation of those keys needs the connections.
    connections = ConnectionPool(pool, context.identity, partial(usable_addrs, pool), lambda: keys.secrets())
    access = NodeAccess(context)

    def known_addrs() -> list[Addr]:
        records = [entry.record for entry in federation.inventory.all_entries()]
        excluded = {addr for record in records if is_too_old(record) for addr in record.addrs}
        return [
            addr for addr in seeds.peer_cache.addrs() if addr not in excluded and pool.port.may_reach(addr)
        ]

    catch_up = CatchUp(access, context.identity, swim, known_addrs, resources.tasks.of("keys"))
    access_sync = AccessSync(access, swim, connections.call, catch_up)
    stack.add(access_sync)
    keys: KeyRotation = KeyRotation(
        resources.key_file,
        resources.kept_keys,
        me=context.id,
        identity=context.mesh_identity,
        members=lambda: swim.members,
        is_member=access.is_member,
        may_get_keys=access_sync.may_get_secrets,
        call=connections.call,
        emit=context.events.emit,
    )
    keys.bind(pool)
    stack.add(keys)

    advertised = AdvertisedAddrs(context, pool)
    seeds = Seeds(context, pool, resources.tasks.of("seeds"), advertised)

    meshes = KnownMeshes(context, swim)
    name_of = gossip.names.name_of
    router = Router(
        context.mesh,
        context.identity,
        connections,
        mesh_identity=meshes.identity,
        relays=meshes.relays,
        members=meshes.members,
    )
    federation = Federation(
        context,
        pool,
        resources.shutdown,
        resources.tasks.of("federation"),
        connections,
        router,
        meshes,
        name_of,
    )
    gossip.names.add_lookups(meshes.name_of, federation.inventory.last_name)
    return Network(
        connections,
        access,
        access_sync,
        catch_up,
        keys,
        advertised,
        seeds,
        SshJoin(context, pool, keys, access, access_sync, resources.tasks.of("links")),
        router,
        NatWatch(pool, connections),
        PathChecks(swim, connections, router, advertised),
        federation,
        NameConflicts(context, gossip.port, swim, keys, seeds, access.is_removed),
        PublisherRoutes(swim, router, federation),
    )
