"""Applies orders, the ops that operators queued for this host while it was offline.

On joining, the node fetches the admin chain from another member and applies its pending orders. Daemons don't start
until that is done, or until ORDERS_WAIT_S has passed.
"""

import asyncio
import logging
from dataclasses import dataclass

from agent.chain.admin.orders import Order, pending_orders
from agent.chain.journal.effects import record_effect
from agent.chain.replication.feed_server import ADMIN
from agent.context.node_context import NodeContext
from agent.mesh.access.op_interfaces import Applier, ApplyResult
from agent.operations.assignments import Assignments
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.protocol.ops.message import VERBS, role_suffices
from agent.protocol.ops.order_op import op_of_order
from agent.protocol.rights import max_role_for, require_max_role
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.swim import Swim
lazy from agent.chain.admin.admin_state import AdminState

logger = logging.getLogger(__name__)

ORDERS_WAIT_S = 10.0
SYNC_MEMBERS_MAX = 3
JOIN_POLL_S = 0.05


@dataclass
class OrderPickup:
    """Fetches the ops that were queued for this node while it was offline, and applies them through `handlers`."""

    context: NodeContext
    swim: Swim
    engine: Engine
    chains: NodeChains
    assignments: Assignments
    handlers: Applier

    def __post_init__(self) -> None:
        self._tasks = Tasks("orders")
        self._lock = asyncio.Lock()
        """Held while orders are applied, so that none is applied twice."""
        self._has_joined = False

    def begin(self) -> None:
        """Blocks daemon starts until the ops queued while this node was offline are applied, at most ORDERS_WAIT_S."""
        self.assignments.hold()
        self._tasks.spawn(self._release_later())

    async def close(self) -> None:
        await self._tasks.close()

    def joined(self) -> None:
        """Starts fetching the ops that were queued while this node was offline. Call this on first reaching a peer."""
        if not self._has_joined:
            self._has_joined = True
            self._tasks.spawn(self._fetch())

    def joined_alone(self, reason: str) -> None:
        """Lets daemons start without waiting for ops queued during downtime: there is no peer to fetch them from."""
        self.assignments.release()

    def admin_changed(self, state: AdminState) -> None:
        """Applies ops that were queued while this node was offline, but were replicated here only after it rejoined."""
        if self._has_joined and self._pending_orders(state) and not self._lock.locked():
            self._tasks.spawn(self._apply_pending())

    async def _release_later(self) -> None:
        await asyncio.sleep(ORDERS_WAIT_S)
        self.assignments.release()

    async def _fetch(self) -> None:
        try:
            async with asyncio.timeout(ORDERS_WAIT_S):
                for member in list(self.swim.present.values())[:SYNC_MEMBERS_MAX]:
                    with log_and_ignore(logger, "fetching the admin chain for orders", QuarterdeckError):
                        await self.chains.replicas.sync(member, ADMIN)
                        break
                await self.chains.admin.catch_up()
        except TimeoutError:
            logger.debug("fetching orders timed out, using the local admin chain")
        try:
            await self._apply_pending()
        finally:
            self.assignments.release()

    def _pending_orders(self, state: AdminState) -> dict[str, Order]:
        return pending_orders(state.orders, id_text(self.context.id), wall_ms())

    async def _apply_pending(self) -> None:
        async with self._lock:
            for op_id, order in self._pending_orders(self.chains.admin.state()).items():
                await self._apply_order(op_id, order)

    async def _apply_order(self, op_id: str, order: Order) -> None:
        after_response = None
        try:
            self._check_rights(order)
            op = op_of_order(order.args, op_id, self.context.mesh, wall_ms())
            while order.args.op == "update" and not self.engine.loop.life.joined:  # noqa: ASYNC110 (no event says so)
                await asyncio.sleep(JOIN_POLL_S)
            self.handlers.check(op)
            await self.handlers.prepare(op, None)
            applied = ApplyResult(*await self.handlers.apply(op, order.by))
            result = "done"
            reason = applied.reason
            after_response = applied.after_response
        except QuarterdeckError as error:
            result = "refused"
            reason = error.sentence if isinstance(error, Refused) else str(error)

        logger.debug("order %s (%s): %s", op_id, order.args.op, result)
        record_effect(self.context.journal, order.args.op, op_id, order.by, result, reason)
        await self.chains.admin.commit_own_state("order", order=op_id, result=result, reason=reason)
        fields = {"op": order.args.op, "result": result, "reason": reason}
        self.context.events.emit("order.obeyed", op_id=op_id, by=order.by, **fields)
        if after_response is not None:
            after_response()

    def _check_rights(self, order: Order) -> None:
        """Raises Refused if a queued op's signer no longer has the required role, or `max_role` forbids the op."""
        verb = order.args.op
        require_max_role(self.context.name, self.context.settings.max_role, max_role_for(verb), verb)
        operator = self.chains.authority.authorize_by_roster(order.signer, wall_ms())
        required_role = VERBS[verb].role
        if not role_suffices(operator.role, required_role):
            raise Refused(
                "role", f"{verb} needs role {required_role}, {operator.comment} has {operator.role}"
            )
