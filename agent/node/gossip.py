"""Startup stage that creates the node's member record and its gossip components."""

import os
import random
import time

import msgspec

from agent.chain.journal.journal import OVERRIDE
from agent.context.node_context import NodeContext
from agent.host.capacity import capacity
from agent.node.absence import allowed_absence_s
from agent.node.component_stack import ComponentStack
from agent.node.resources import NodeResources
from agent.programs.operator_state import read_operator_state
from agent.rpc.routing.resolve import NodeNames
from agent.system.network import addresses
from agent.system.network.bind_scope import own_addrs
from agent.system.processes.machine import machine
from discovery import versions
from discovery.gossip_pool import GossipPool
from discovery.identity import verify
from discovery.lifecycle import State
from discovery.member import MAX_ROLES, Record
from discovery.seal import Opener, Sealer
from discovery.shared_key import SharedKeys
from discovery.swim import Swim, SwimConfig
from discovery.udp_mux import UdpMux


class Gossip(msgspec.Struct, frozen=True):
    """A node's membership components. No packet is sent or received before `pool.start()`."""

    swim: Swim
    port: UdpMux
    pool: GossipPool
    names: NodeNames


def make_gossip(resources: NodeResources, stack: ComponentStack) -> Gossip:
    """Creates the components of the gossip protocol, whose packets are encrypted with the mesh keys.

    Their events, such as a member joining, are published on the in-process topic `gossip_effect`.
    """
    context = resources.context
    topics = context.topics
    settings = context.settings

    presets = {"lan": SwimConfig.lan, "wan": SwimConfig.wan, "local": SwimConfig.local}
    fixed_s = settings.suspicion_ms / 1000 if settings.suspicion_ms else None
    swim = Swim(
        record=_initial_record(context),
        sign=context.identity.sign,
        verify=verify,
        config=presets[settings.profile](suspicion_fixed_s=fixed_s),
        rng=random.Random(int.from_bytes(os.urandom(16), "big")),
        now=time.monotonic(),
        shared_key=SharedKeys(context.identity.key).key_for,
        is_compatible=lambda record: not versions.is_too_old(record),
    )
    keyring = resources.kept_keys.ring.keyring()
    pool_name = f"mesh/{context.mesh}"
    source_for = None if context.bind_scope is None else context.bind_scope.source_for
    port = UdpMux(resources.udp, on_incompatible=topics.incompatible_peer.publish, source_for=source_for)
    stack.add(port)
    pool = GossipPool(
        swim,
        Sealer(keyring, pool_name, context.id, context.start_ms, os.urandom(8)),
        Opener(keyring, pool_name),
        port,
        on_effect=topics.gossip_effect.publish,
        on_persist=context.journal.set_incarnation,
    )
    stack.add(pool)
    return Gossip(swim, port, pool, NodeNames(context, swim))


def _initial_record(context: NodeContext) -> Record:
    """Returns the member record with which this node joins, including any stored cordon or maintenance state."""
    settings = context.settings
    journal = context.journal
    operator_state = read_operator_state(journal)
    millicores, memory_mib = machine().capacity() or capacity()
    cordoned = operator_state.cordoned or journal.get(OVERRIDE) is not None
    role_limit = MAX_ROLES[::-1].index(settings.max_role)  # 0 for the highest role
    runs_no_programs = role_limit > 0 or bool(settings.restriction)
    return Record(
        pub=context.identity.pub,
        mesh=context.mesh,
        name=context.name,
        kind=settings.kind,
        incarnation=journal.next_incarnation(),
        version=1,
        state=State.JOINING,
        addrs=own_addrs(context.bind_scope, settings.bind, context.local_addr[1], settings.advertise),
        build=context.build,
        host=addresses.host_fingerprint(),
        maintenance=operator_state.maintenance.value,
        cordoned=cordoned or settings.workstation or runs_no_programs,
        tags=settings.tag,
        millicores=millicores,
        memory_mib=memory_mib,
        back_within_s=allowed_absence_s(settings),
        workstation=settings.workstation,
        level=versions.LEVEL,
        limit=role_limit,
        limited_and_cordoned=cordoned and runs_no_programs,
        restriction=settings.restriction,
    )
