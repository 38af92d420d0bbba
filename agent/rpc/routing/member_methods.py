"""Serves the parts of the gossip protocol that run over SSH links: reliable messages, push/pull and introductions."""

import time
from dataclasses import dataclass

from agent.mesh.federation.fanout import Fanout
from agent.mesh.federation.federation import Federation
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.router import Router
from agent.mesh.network.seeds import Seeds
from agent.protocol.api.gossip import (
    BACKBONE_PUSH_PULL,
    GOSSIP,
    PUSH_PULL,
    GossipMessage,
    PushPullRequest,
    PushPullResponse,
)
from agent.protocol.api.greet import GREET, OWN_GREET, GreetRequest
from agent.protocol.api.relay import BY_RELAY
from agent.system.network.addresses import is_numeric
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.links import Handler, Link
from discovery.rpc import Empty


@dataclass
class MemberMethods:
    """Serves the gossip messages that arrive over SSH, from members of this mesh or from other meshes."""

    pool: GossipPool
    federation: Federation
    connections: ConnectionPool
    router: Router

    def methods(self) -> dict[str, Handler]:
        return {
            **PUSH_PULL.serve(self.push_pull),
            **BY_RELAY.serve(self.by_relay),
            **BACKBONE_PUSH_PULL.serve(self.backbone_push_pull),
            **GOSSIP.serve(self.gossip),
        }

    async def push_pull(self, link: Link, request: PushPullRequest) -> PushPullResponse:
        """Merges a member's member list, and responds with this node's. Other components attach their own sync data."""
        sender = _sender(link)
        body = self.pool.swim.push_pull_response(request["body"], sender, time.monotonic())
        self.pool.flush()
        self.federation.mark_synced()
        for name, notes in self.connections.notes.items():
            notes.handle_sync_note(sender, request.get(name))
        response = PushPullResponse(body=body, seen_at=link.addr[0])
        for name, notes in self.connections.notes.items():
            response[name] = notes.sync_note()
        return response

    async def by_relay(self, link: Link, request: Empty) -> Empty:
        """Records that the caller's link runs through a relay."""
        self.router.mark_relayed(link)
        return {}

    async def backbone_push_pull(self, link: Link, request: GossipMessage) -> GossipMessage:
        return {"body": self.federation.backbone.handle_push_pull(link, request["body"])}

    async def gossip(self, link: Link, request: GossipMessage) -> Empty:
        self.pool.swim.receive(request["body"], _sender(link), link.addr, time.monotonic())
        self.pool.flush()
        return {}


def _sender(link: Link) -> int:
    if link.login.node is None:
        raise Refused("login", "not a member")
    return link.login.node


@dataclass
class GreetMethods:
    """Serves `greet` and `own_greet`, with which `qd deploy` makes a mesh's nodes contact the addresses of new nodes.

    A new host can't reach members behind NAT, so those have to contact it. Meshes deployed from one machine discover each
    other in the same way. An address is only a hint: the node there must still authenticate with the mesh or backbone key.
    """

    seeds: Seeds
    backbone: NodeBackbone
    fanout: Fanout

    def methods(self) -> dict[str, Handler]:
        return {**GREET.serve(self.greet), **OWN_GREET.serve(self.own_greet)}

    async def greet(self, link: Link, request: GreetRequest) -> Empty:
        """Makes this node and all live members contact the addresses in the request."""
        await self.own_greet(link, request)
        await self.fanout.call_all(self.fanout.live_members(), OWN_GREET, request, needs=None)
        return {}

    async def own_greet(self, link: Link, request: GreetRequest) -> Empty:
        self.seeds.introduce(list(filter(is_numeric, request.get("addrs", []))))
        self.backbone.introduce(list(filter(is_numeric, request.get("backbone", []))))
        return {}
