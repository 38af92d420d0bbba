"""Keeps stolen machines out of the mesh while its key is replaced, and afterwards.

A node sends the mesh key to every member, and a thief can be a member, or start new ones. A lock-out therefore takes two
signed commands:

1. `lock_out` names the stolen nodes, and the hosts that stay. Each of those hosts removes all other members.
2. `finish_lock_out` replaces the mesh key, once every remaining host has confirmed the first step.

A host admits other nodes again when its old keys have retired. Only a node with the new key can then introduce itself. A
stolen node is never admitted again, because the thief can pose as that node to `qd`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from agent.chain.admin.admin_state import AdminState, LockOut
from agent.core.api.admission import OWN_LOCK_OUT, LockOutStatus
from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.router import Router
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.wording import some_names

logger = logging.getLogger(__name__)

CONFIRM_TIMEOUT_S = 10.0
"""Maximum wait for the remaining hosts to confirm a lock-out."""
CALL_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.2
LATE_LINKS_S = 15.0
"""Time after an expulsion in which a link that was already being dialled can still open."""


class LockOutGuard:
    """Enforces a lock-out of stolen machines on one node, by expelling members and closing their connections."""

    def __init__(self, pool: GossipPool, keys: KeyRotation, router: Router, fanout: Fanout) -> None:
        self._pool = pool
        self._keys = keys
        self._router = router
        self._fanout = fanout
        self._own_id = id_text(pool.swim.local.id)
        self._state = AdminState()
        self._expelled: set[int] = set()
        pool.swim.admit_only(self.admits)

    def admin_changed(self, state: AdminState) -> None:
        has_changed = (state.lock_out, state.stolen) != (self._state.lock_out, self._state.stolen)
        self._state = state
        if has_changed:
            self._expel(lambda node: not self.admits(node))

    def expel_all(self) -> None:
        """Removes every member from this node's membership list, and closes the connections to them.

        Called when this node receives a key ring that shares no key with its previous one. The current members have
        only proven that they have an expired key, so they must not be sent the new key.
        """
        self._expel(lambda node: True)

    def disconnect_former_members(self) -> None:
        """Closes the links of nodes that are no longer members. Called when a mesh key expires.

        Such a node could otherwise rejoin over its open link, without a valid key.
        """
        self._router.abort_member_links(lambda node: node not in self._pool.swim.members)

    def active(self) -> LockOut | None:
        """Returns the lock-out of stolen machines that this node currently enforces, or None.

        During a lock-out, the node accepts only the hosts that the lock-out lists as members.
        """
        lock_out = self._state.lock_out
        if lock_out is None or self._own_id not in lock_out.hosts:
            return None
        if lock_out.generation is not None and self._keys.has_retired_keys_before(lock_out.generation):
            return None
        return lock_out

    def admits(self, node: int) -> bool:
        """Returns True if a node may be a mesh member: it isn't marked as stolen, and no lock-out excludes it."""
        node_id = id_text(node)
        if node_id in self._state.stolen:
            return False
        lock_out = self.active()
        return lock_out is None or node_id in lock_out.hosts

    def is_expelled(self, node: int) -> bool:
        """Returns True if a node was expelled from the mesh and hasn't joined again.

        This is checked on every RPC call, because a connection that was being opened during the expulsion can still
        complete its login.
        """
        if not self.admits(node):
            return True  # includes a node that left just before the lock-out
        return node in self._expelled and node not in self._pool.swim.members

    def _expel(self, is_selected: Callable[[int], bool]) -> None:
        swim = self._pool.swim
        for node in [node for node in swim.members if is_selected(node)]:
            logger.debug("node %s: expelled from the mesh", id_text(node))
            swim.expel(node, time.monotonic())
            self._expelled.add(node)
        self._router.abort_member_links(is_selected)
        # Such a link can deliver the lock-out to the expelled node, which then deletes its contacts. It serves no calls.
        asyncio.get_running_loop().call_later(LATE_LINKS_S, self._router.abort_member_links, self.is_expelled)
        self._pool.flush()

    # --- the second step

    async def wait_until_confirmed(self, op_id: str, generation: int) -> None:
        """Waits until all hosts that stay in the mesh have locked out the stolen machines.

        Only then is it safe to distribute the new mesh key. `op_id` identifies the lock-out, and `generation` is the
        new key's version number. Raises Refused `no_answer` on a timeout, `superseded` if another lock-out or key
        change has happened meanwhile, or `old_build` if a host may not get the key.
        """
        self._keys.require_all_may_get_keys()
        deadline = time.monotonic() + CONFIRM_TIMEOUT_S
        while unconfirmed := await self._unconfirmed_hosts(op_id, generation):
            if time.monotonic() >= deadline:
                logger.debug("lock-out %s: %s hosts didn't confirm in time", op_id, len(unconfirmed))
                names = some_names(sorted(unconfirmed))
                problem = f"{names}: didn't confirm the lock-out, so the key wasn't replaced"
                raise Refused("no_answer", f"{problem}; check with `qd doctor`")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _unconfirmed_hosts(self, op_id: str, generation: int) -> list[str]:
        """Returns the names of the hosts that stay in the mesh, but haven't confirmed the lock-out `op_id` yet.

        Raises Refused `superseded` if another lock-out or key change has happened meanwhile.
        """
        lock_out = self.active()
        if lock_out is None or lock_out.op_id != op_id:
            raise Refused("superseded", "another lock-out was started in the meantime")

        present = self._pool.swim.present
        absent_names = []
        members = []
        for host in lock_out.hosts:
            if host == self._own_id:
                continue
            node = int(host, 16)
            if node in present:
                members.append(present[node])
            else:
                absent_names.append(self._name_of(node))

        confirmed = await self._request_confirmations(members, op_id, generation)
        return absent_names + [member.record.name for member in members if member.id not in confirmed]

    async def _request_confirmations(self, members: list[Member], op_id: str, generation: int) -> set[int]:
        """Queries `members`, and returns the ids of those that enforce the lock-out `op_id`.

        `generation` is the version number planned for the new mesh key. Raises Refused `superseded` if a node's key
        ring is already too new to be replaced by that version.
        """
        responses = await self._fanout.call_all(members, OWN_LOCK_OUT, Empty(), CALL_TIMEOUT_S)
        statuses = [self._status(), *(status for _, status in responses.received)]
        # The spreading ring has the generation before the requested one, and must win against every existing ring.
        if any(status.generation >= generation - 1 for status in statuses):
            raise Refused("superseded", "the mesh key was changed in the meantime")
        return {member.id for member, status in responses.received if status.op_id == op_id}

    def _name_of(self, node: int) -> str:
        return self._fanout.inventory.last_name(node) or id_text(node)

    def _status(self) -> LockOutStatus:
        lock_out = self.active()
        return LockOutStatus(lock_out.op_id if lock_out else None, self._keys.ring.generation)

    def methods(self) -> dict[str, Handler]:
        return {**OWN_LOCK_OUT.serve(self._serve_status)}

    async def _serve_status(self, link: Link, request: Empty) -> LockOutStatus:
        return self._status()
