"""Serves data from the replicated chains: the active spec, queued commands, secret names and user-defined chains."""

import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Set
from dataclasses import dataclass

from agent.chain.admin.admin_record import ADMIN
from agent.context.node_context import NodeContext
from agent.mesh.network.call_params import checked_count
from agent.operations.assignments import Assignments
from agent.operations.node_chains import NodeChains
from agent.protocol.api.specs import SPEC, SpecReach, SpecRequest, SpecResponse
from agent.protocol.api.user_chains import (
    TAIL,
    ChainRecord,
    HoldersRequest,
    HoldersResponse,
    TailRequest,
)
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.orders import ListedOrder
from agent.protocol.lists.secrets import ListedSecret
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import MEMBER, MESH, OPERATE
from agent.protocol.tickets import requester
from agent.rpc.admin.spec_methods import spec_for
from agent.rpc.routing.forward import Forwarder
from agent.storage.user_chains import is_user_chain
from agent.system.runtime.event_log import wall_ms
from discovery.errors import QuarterdeckError
from discovery.identity import id_text
from discovery.links import Link
from discovery.swim import Swim

logger = logging.getLogger(__name__)

SPEC_TIMEOUT_S = 2.0
RECORDS_DEFAULT = 2048


@dataclass
class ChainMethods:
    """Serves the contents of replicated logs (chains), from local data or through a node that stores the log."""

    context: NodeContext
    swim: Swim
    forwarder: Forwarder
    chains: NodeChains
    assignments: Assignments
    name_of: Callable[[int], str]

    async def spec(self, link: Link, request: SpecRequest) -> SpecResponse:
        """Returns the active spec of this node, or of the node `target`.

        A spec may contain secrets, so its text is withheld from another mesh that has only the role `observe`.
        """
        target = await self.forwarder.requested_node(link, request.get("target"))
        if target is None:
            response = self._own_spec(link)
        else:
            await self.forwarder.link_to(target)
            forwarded = SpecRequest(target=id_text(target.id))
            response, _ = await self.forwarder.call(target, SPEC, forwarded, SPEC_TIMEOUT_S)
        content = response.get("content")
        return {**response, "content": spec_for(link, content)} if isinstance(content, bytes) else response

    def _own_spec(self, link: Link) -> SpecResponse:
        chains = self.chains
        spec = chains.spec_record
        is_withheld = link.login.kind == MESH and not role_suffices(link.login.role, OPERATE)
        content = chains.data_loss.kept_spec() if spec is None else chains.admin.spec_bytes(spec)
        return {
            "op_id": spec.op_id if spec else None,
            "by": spec.by if spec else None,
            "at_ms": spec.at_ms if spec else None,
            "sha256": spec.sha256 if spec else None,
            "content": None if is_withheld else content,
            "withheld": is_withheld,
            "unconfirmed": next(iter(chains.trial.rows()), None),
            "nodes": self._spec_reach(),
            # The daemons that placement must leave on each node.
            "keeps": _by_node_id(self.assignments.claims.kept_by_node()),
            "running": _by_node_id(self.assignments.claims.running_by_node()),
            "stopped": {
                name: {id_text(node): by for node, by in nodes.items()}
                for name, nodes in self.assignments.stopped_daemons().items()
            },
            "wall_ms": wall_ms(),
            "mesh": self.context.mesh,
            "name": self.context.name,
            "has_old_selectors": (spec or chains.spec_backup).has_old_selectors,
            "without_secrets": [
                node for node, member in chains.admin.state().members.items() if not member.secrets
            ],
        }

    def _spec_reach(self) -> SpecReach:
        """Returns the live hosts that have and haven't received the active spec. Only the committing node tracks this."""
        active = self.chains.spec_record
        own_name = self.context.name
        if active is None or active.position.node != self.context.id:
            return {"reached": [own_name] if active is not None else [], "missed": []}
        confirmed = set(self.chains.replicas.confirmed_by(ADMIN, active.position.number))
        hosts = [member for member in self.swim.members.values() if member.present and member.record.is_host]
        reached = [host.record.name for host in hosts if host.id in confirmed]
        missed = [host.record.name for host in hosts if host.id not in confirmed]
        return {"reached": sorted([own_name, *reached]), "missed": sorted(missed)}

    async def holders(self, link: Link, request: HoldersRequest) -> HoldersResponse:
        """Returns the nodes that can append to a user-defined chain: this node first, then the chain's leader.

        Raises Refused `not_held` if no node stores the chain.
        """
        users = self.chains.users
        chain = request["chain"]
        await users.wait_for_holder(chain)
        holders = users.holders(chain)
        if not holders:
            raise users.not_held_error(chain)
        return {"holders": [{"id": id_text(node), "name": self.name_of(node)} for node in holders]}

    async def tail(self, link: Link, request: TailRequest) -> AsyncGenerator[ChainRecord]:
        """Yields the newest `limit` records of a chain, and with `follow` each new one.

        Forwards the request if this node doesn't store the chain. Raises Refused `not_held` if no node does.
        """
        users = self.chains.users
        chain = request["chain"]
        if not is_user_chain(chain) and link.login.kind != MEMBER:  # members replicate these chains
            requester.get().require_for_others(OPERATE)
        limit = checked_count("limit", request.get("limit", RECORDS_DEFAULT))
        follow = request.get("follow") is True
        await users.wait_for_holder(chain)
        if users.holds(chain):
            async for row in users.tail(chain, limit, follow):
                yield row
            return

        last_error: QuarterdeckError = users.not_held_error(chain)
        if link.login.kind == MEMBER:  # a forwarded request is never forwarded again
            raise last_error
        forwarded = TailRequest(chain=chain, limit=limit, follow=follow)
        for holder in users.holders(chain):
            member = self.swim.members.get(holder)
            if member is None:
                continue
            has_sent_rows = False
            try:
                async for row in self.forwarder.stream(member, TAIL, forwarded):
                    has_sent_rows = True
                    yield row
                return
            except QuarterdeckError as error:
                if has_sent_rows:  # another holder would repeat the records that were already sent
                    raise
                logger.debug("reading a chain from %s failed: %s", member.record.name, type(error).__name__)
                last_error = error
        raise last_error

    async def orders(self, query: Query) -> Listing:
        """Returns the commands that were queued for offline hosts, newest first."""
        now_ms = wall_ms()
        return Listing.of(
            ListedOrder(
                id=op_id,
                op=order.args.op,
                node=order.args.name,
                node_id=order.args.node,
                mesh=self.context.mesh,
                by=order.by,
                made_at_ms=order.at_ms,
                until_ms=order.until_ms,
                state=order.state(now_ms),
                reason=order.reason,
            )
            for op_id, order in reversed(self.chains.admin.state().orders.items())
        )

    async def secrets(self, query: Query) -> Listing:
        """Lists the mesh's secrets, sorted by name and without their values."""
        return Listing.of(
            ListedSecret(
                name=name, mesh=self.context.mesh, by=secret.by, at_ms=secret.at_ms, keys=secret.keys
            )
            for name, secret in sorted(self.chains.admin.state().secrets.items())
        )


def _by_node_id(daemons: Mapping[int, Set[str]]) -> dict[str, list[str]]:
    return {id_text(node): sorted(names) for node, names in daemons.items()}
