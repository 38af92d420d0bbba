"""Rotates the mesh key, which encrypts gossip.

The new key is sent to all members over SSH. Nodes switch to the new key when every running member has it, and later
retire the old key.

The node that received the operator's op is the driver, which distributes the key. If the driver stops, other members
replace it in the order of their ids. Concurrent drivers are harmless, because each builds the same key ring. A node
that receives a packet encrypted with the next key switches immediately, since the sender has established that all
members have that key.

A member that missed both steps gets responses encrypted with its old key (`Opener.key_for`), and receives the new ring
as soon as there is a connection. Once the old key has retired, that member fetches the ring itself; see `ssh_join`.

After a removal, a host of another version is sent no key. No rotation starts while such a host runs, because the end of
the old key would cut that host off.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

from agent.chain.admin.admin_state import AdminState
from agent.mesh.admission.keyring import (
    RETIRE_MAX_MS,
    KeyFile,
    Ring,
    RingOrder,
    StoredRing,
    advance_keys,
    pack_ring,
    start_rotation,
    start_urgent_rotation,
    switch_ring,
    unpack_ring,
)
from agent.protocol.api.admission import KEYS, KeysResponse, MemberKeyStatus
from agent.protocol.api.gossip import KEYRING, KeyringMessage
from agent.protocol.ops.op_args import RETIRE_MIN_MS
from agent.system.clocks.boottime import boottime_s
from agent.system.files.disk_threads import is_stalled, refuse_if_stalled, write_in_order
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from agent.system.runtime.ticker import fallback_tick
from discovery import versions
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError
from discovery.identity import Identity, id_text, verify
from discovery.lifecycle import State
from discovery.member import Member
from discovery.rpc import Call, Empty
from discovery.seal import KEY_BYTES, Keyring, Opener
from discovery.time_units import HOUR_MS
from discovery.topic import Topic
from discovery.wording import counted
lazy from discovery.links import Handler, Link

logger = logging.getLogger(__name__)


FAILOVER_S = 5.0
"""Time after which the member with the lowest id continues a stalled rotation. The nth member waits n times as long."""
RETRY_S = 1.0
SWITCH_NOTICE_S = 30.0
"""Time after a key switch during which the new ring is resent to unresponsive members. Gossip also reveals the switch."""
FILE_CHECK_S = 5.0
"""Interval between checks of the key file, which another node on this machine or `qd join` may have changed."""
EXCHANGE_SPACING_S = 1.0
CALL_TIMEOUT_S = 5.0
PARALLEL_CALLS = 16
DEFAULT_RETIRE_MS = HOUR_MS
FILE_SLACK_MS = 5_000
"""A key that retires within this time is removed from the file too, because the nodes that share the file retire it at
slightly different moments.
"""


class SealedPool(Protocol):
    """The part of the gossip pool that encrypts and decrypts packets."""

    opener: Opener

    def rotate(self, keyring: Keyring) -> None: ...


class KeyRotation:
    """Holds a node's gossip encryption keys (its key ring), and syncs them with the key file and the other members.

    `call` makes an RPC call to a member. `identity()` returns the mesh's identity key, which signs the rings that are
    sent.
    """

    def __init__(
        self,
        file: KeyFile,
        keys: StoredRing,
        *,
        me: int,
        identity: Callable[[], Identity],
        members: Callable[[], Mapping[int, Member]],
        is_member: Callable[[int], bool],
        may_get_keys: Callable[[int], bool],
        call: Call[Member],
        emit: Callable[..., Any],
    ) -> None:
        self._file = file
        self._own_id = me
        self._identity = identity
        self._members = members
        self._is_member = is_member
        self._may_get_keys = may_get_keys
        self._call = call
        self._emit = emit
        self.replaced: Topic[[]] = Topic()
        """Published when this node, having missed a rotation, gets a ring that shares no key with its previous ring."""
        self._ring = keys.ring
        self._pool: SealedPool | None = None
        self._member_rings: dict[int, RingOrder] = {}
        """The version of the ring that each member last reported, by node id."""
        self._exchange_errors: dict[int, str] = {}
        """Error of the last exchange with each member."""
        self._last_exchange_at: dict[int, float] = {}
        self._tasks = Tasks("keys", PEER_ERRORS)
        self._timer_event = asyncio.Event()
        """Set when the ring changes, so that the retirement timer is recomputed."""
        self._driver_event = asyncio.Event()
        """Wakes the task that distributes the ring. Set when this node's ring or a member's ring changes."""
        self._writing = asyncio.Lock()
        """Held while this node writes the key file."""
        self._storing_switch: asyncio.Task[None] | None = None
        self._drives_until = 0.0
        self._has_removal = False
        self._file_version = file.version()
        self._file_checked_at = boottime_s()
        self._adopt(keys)

    # --- the ring

    @property
    def ring(self) -> Ring:
        return self._ring

    def keyring(self) -> Keyring:
        return self._ring.keyring()

    def secrets(self) -> list[bytes]:
        """Returns all keys that can decrypt packets, starting with the key that is used for encryption."""
        return self._ring.secrets()

    def bind(self, pool: SealedPool) -> None:
        """Installs the current keys in the gossip pool, and keeps the pool updated from now on."""
        self._pool = pool
        pool.opener.other_key.subscribe(self._on_other_key)
        pool.rotate(self.keyring())

    def packed_ring(self) -> bytes:
        """Returns the serialized, signed key ring for a member or a new host.

        Raises Refused `no_identity` if the mesh's identity key is unreadable.
        """
        return pack_ring(self._stored_form(), self._require_identity().sign, wall_ms())

    def _require_identity(self) -> Identity:
        try:
            return self._identity()
        except LocalError as error:
            raise Refused("no_identity", str(error)) from error

    def _stored_form(self) -> StoredRing:
        """Returns the current key ring as it is stored, with the expiry of each old key as a wall-clock time."""
        now = boottime_s()
        until = {raw: wall_ms() + round((at - now) * 1000) for raw, at in self._retires_at.items()}
        return StoredRing(self._ring, until)

    def _adopt(self, keys: StoredRing) -> None:
        """Starts using a set of gossip keys on this node, without writing it to disk."""
        now = boottime_s()
        remaining = zip(keys.ring.old, keys.remaining_ms(wall_ms()), strict=True)
        shares_a_key = not set(keys.ring.secrets()).isdisjoint(self._ring.secrets())
        self._ring = keys.ring
        self._adopted_at = now
        logger.debug("using key generation %s, with %s old keys", keys.ring.generation, len(keys.ring.old))
        self._retires_at = {key.raw: now + ms / 1000 for key, ms in remaining}
        if not keys.ring.spreading:
            self._drives_until = min(self._drives_until, now + SWITCH_NOTICE_S)
        if self._pool is not None:
            self._pool.rotate(self.keyring())
        self._timer_event.set()
        self._driver_event.set()
        if not shares_a_key:
            self.replaced.publish()

    # --- hosts of another version

    def admin_changed(self, state: AdminState) -> None:
        self._has_removal = state.has_removal

    def hosts_without_new_keys(self) -> list[str]:
        """Returns the names of the running hosts whose version is too old to be sent a new key or secret."""
        return [member.record.name for member in self._present_members() if self._is_excluded(member)]

    def require_all_may_get_keys(self) -> None:
        """Raises Refused `old_build` if the version of a running host is too old to be sent a new key."""
        excluded = self.hosts_without_new_keys()
        if excluded:
            raise Refused("old_build", versions.secrets_withheld(*excluded))

    def _is_excluded(self, member: Member) -> bool:
        return not versions.may_get_new_secrets(member.record, after_removal=self._has_removal)

    # --- rotation

    async def rotate(
        self, retire_ms: int | None = None, by: str | None = None, op_id: str | None = None
    ) -> str:
        """Starts a key rotation, and returns a status message for the operator.

        `retire_ms` is how long the old key stays valid. Raises Refused if a rotation is in progress, a running host may
        not get the key, or the key can't be stored.
        """
        retire_ms = DEFAULT_RETIRE_MS if retire_ms is None else retire_ms
        if not RETIRE_MIN_MS <= retire_ms <= RETIRE_MAX_MS:
            raise Refused("bad_retire", "an old key can stay valid for 1 s to 7 days")
        self._require_identity()
        self._check_file(force=True)
        async with self._writing:
            new_key = os.urandom(KEY_BYTES)
            if retire_ms == RETIRE_MIN_MS:
                ring = start_urgent_rotation(self._ring, new_key)
            else:
                ring = start_rotation(self._ring, new_key, retire_ms)
            self.require_all_may_get_keys()
            await self._store_and_adopt(advance_keys(self._stored_form(), ring, wall_ms()))
            if self._ring.order != ring.order:
                raise Refused("rotating", f"the key of mesh {ring.mesh} is already being rotated")
            self._drives_until = float("inf")
            self._emit_stage("spreading", by=by, op_id=op_id)
        count = len(self._present_members())
        return f"generation {ring.generation}: sending the new key to {counted(count, 'other member')}"

    async def run(self) -> None:
        """Distributes new keys, retires old keys and polls the key file, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_timers())
            group.create_task(self._run_driver())

    async def close(self) -> None:
        await self._tasks.close()

    async def _run_timers(self) -> None:
        while True:
            self._timer_event.clear()
            self._retire()
            self._check_file()
            if self._retires_at:
                retires_in_s = min(self._retires_at.values()) - boottime_s()
                await _wait(self._timer_event, min(FILE_CHECK_S, retires_in_s))
            else:
                await fallback_tick(FILE_CHECK_S, self._timer_event)

    async def _run_driver(self) -> None:
        while True:
            self._driver_event.clear()
            if self._should_drive():
                await self._drive()
            needs_retry = self._ring.spreading or self._should_drive()
            await _wait(self._driver_event, RETRY_S if needs_retry else None)

    def _should_drive(self) -> bool:
        """Returns True if this node should distribute its key ring to the other members now.

        Normally the node that started the rotation does so. If the rotation doesn't finish, the other nodes step in one
        after another, in the order of their ids.
        """
        now = boottime_s()
        if not self._ring.spreading:
            return now < self._drives_until and bool(self._outdated_members())
        ranked = sorted([self._own_id, *(member.id for member in self._present_members())])
        failover_delay_s = FAILOVER_S * (1 + ranked.index(self._own_id))
        return now < self._drives_until or now - self._adopted_at >= failover_delay_s

    async def _drive(self) -> None:
        """Sends the key ring to the running members that lack it, and switches to the new key once all of them have it."""
        slots = asyncio.Semaphore(PARALLEL_CALLS)

        async def send_ring(member: Member) -> None:
            async with slots:
                await self._exchange(member)

        await asyncio.gather(*(send_ring(outdated) for outdated in self._outdated_members()))
        if self._ring.spreading and not self._outdated_members():
            self._switch("every running member has it")
            self._drives_until = boottime_s() + SWITCH_NOTICE_S

    def _present_members(self) -> list[Member]:
        return [member for member in self._members().values() if member.present]

    def _outdated_members(self) -> list[Member]:
        """Returns the running members that aren't known to have this node's key ring or a newer one."""
        return [
            member
            for member in self._present_members()
            if self._member_rings.get(member.id, (-1, b"")) < self._ring.order
        ]

    def _switch(self, reason: str) -> None:
        switched = advance_keys(self._stored_form(), switch_ring(self._ring), wall_ms())
        self._adopt_and_store(switched, reason=reason)

    def _retire(self) -> None:
        now = boottime_s()
        if all(at > now for at in self._retires_at.values()):
            return
        self._adopt(self._stored_form().without_retired(wall_ms()))
        self._tasks.spawn(self._retire_in_file())

    async def _retire_in_file(self) -> None:
        try:
            async with self._writing:
                await write_in_order(self._file.retire, wall_ms() + FILE_SLACK_MS)
        except LocalError as error:
            self._emit_stage("retired", reason=f"but could not be removed from its file: {error}")
        else:
            self._emit_stage("retired")

    def _check_file(self, *, force: bool = False) -> None:
        """Loads the key file if another process has written a newer key ring to it.

        The file is checked at most every FILE_CHECK_S, unless `force` is set.
        """
        now = boottime_s()
        is_due = force or now - self._file_checked_at >= FILE_CHECK_S
        if self._writing.locked() or not is_due:
            return
        self._file_checked_at = now
        version = self._file.version()
        if version in (None, self._file_version):
            return
        self._file_version = version
        try:
            keys = self._file.read(wall_ms())
        except LocalError as error:
            self._emit("keys.problem", reason=str(error))
            return
        if keys.ring.order > self._ring.order:
            self._adopt(keys)
            self._emit_stage(_stage(keys.ring), source="file")

    async def _store_and_adopt(self, keys: StoredRing) -> None:
        """Writes a key ring to the key file, and then starts using it.

        If the file has a newer ring, uses that ring instead.

        The caller must hold `_writing`. Raises Refused `not_kept` if the write fails.
        """
        try:
            keys = await write_in_order(self._file.advance, keys, wall_ms())
        except LocalError as error:
            raise Refused("not_kept", str(error)) from error
        if keys.ring.order > self._ring.order:  # A key switch may have happened during the write.
            self._adopt(keys)

    def _adopt_and_store(self, keys: StoredRing, **fields: object) -> None:
        """Starts using a key ring at once, saves it in the background, and then emits `keys.rotated` with `fields`.

        Not waiting for the disk is safe: the previous version in the file already includes the new key, so it decrypts
        the same packets.
        """

        async def store() -> None:
            try:
                async with self._writing:
                    await self._store_and_adopt(keys)
            except Refused as error:
                self._emit("keys.problem", reason=error.sentence)
            self._emit("keys.rotated", generation=keys.ring.generation, stage=_stage(keys.ring), **fields)

        self._adopt(keys)
        self._storing_switch = self._tasks.spawn(store())

    async def _wait_for_stored_switch(self) -> None:
        """Waits until the latest change of the encryption key is saved. Returns immediately if the disk is stalled."""
        if self._storing_switch is not None and not self._storing_switch.done() and not is_stalled():
            await asyncio.wait([self._storing_switch])

    def _emit_stage(self, stage: str, **fields: object) -> None:
        self._emit("keys.rotated", generation=self._ring.generation, stage=stage, **fields)

    # --- between members

    def sync_note(self) -> list[int | bytes]:
        """Returns the version of this node's key ring, as [generation number, checksum].

        Members exchange this value when they synchronize their gossip state, to detect an outdated key ring.
        """
        return list(self._ring.order)

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Records the key ring version (`note`) that the member `node` has reported.

        If `act` is set and this node's version differs, starts an exchange that gives both nodes the newer key ring.
        """
        order = _parse_order(note)
        if order is None:
            return
        self._set_member_ring(node, order)
        if act and order != self._ring.order:
            self._exchange_soon(node)

    def methods(self) -> dict[str, Handler]:
        return {**KEYRING.serve(self._serve_keyring), **KEYS.serve(self._serve_status)}

    async def _serve_keyring(self, link: Link, request: KeyringMessage) -> KeyringMessage:
        node = link.login.node
        if node is None or not self._is_member(node):
            raise Refused("not_member", "not a member")
        return await self.respond(node, request)

    async def respond(self, node: int, request: KeyringMessage) -> KeyringMessage:
        """Handles a member's key exchange request. The response includes this node's key ring if that ring is newer.

        Raises Refused if the member's ring can't be accepted.
        """
        ring = request.get("ring")
        if isinstance(ring, bytes):
            await self._receive(ring)
        await self._wait_for_stored_switch()
        member_order = _parse_order(request.get("note"))
        if member_order is not None:
            self._set_member_ring(node, member_order)
        return self._message_for(node, member_order)

    def _message_for(self, node: int, member_order: RingOrder | None) -> KeyringMessage:
        """Returns a key sync message for the member `node`, with the keys if it lacks them and may get them."""
        has_newer_ring = member_order is None or member_order < self._ring.order
        sends_ring = has_newer_ring and self._may_get_keys(node)
        return {"note": self.sync_note(), "ring": self.packed_ring() if sends_ring else None}

    async def _exchange(self, member: Member) -> None:
        self._last_exchange_at[member.id] = boottime_s()
        try:
            await self._exchange_rings(member.id, partial(self._call, member))
        except QuarterdeckError as error:
            logger.debug("key exchange with %s failed: %s", member.record.name, type(error).__name__)
            self._exchange_errors[member.id] = str(error)
        else:
            self._exchange_errors.pop(member.id, None)

    async def exchange_over(self, link: Link) -> None:
        """Syncs the gossip keys with a member, over a connection that this node has opened. Raises QuarterdeckError."""
        assert link.login.node is not None
        await self._exchange_rings(link.login.node, link.call)

    async def _exchange_rings(self, node: int, call: Callable[..., Awaitable[KeyringMessage]]) -> None:
        """Exchanges key rings with a member, so that both have the newer one."""
        response = await call(KEYRING, self._message_for(node, self._member_rings.get(node)), CALL_TIMEOUT_S)
        order = _parse_order(response.get("note"))
        if order is None:
            raise RemoteError("invalid response to the mesh key exchange")
        ring = response.get("ring")
        if isinstance(ring, bytes):
            await self._receive(ring)
        self._set_member_ring(node, order)

    def _exchange_soon(self, node: int) -> None:
        """Exchanges key rings with a member in the background, at most once per EXCHANGE_SPACING_S."""
        member = self._members().get(node)
        now = boottime_s()
        if member is None or now - self._last_exchange_at.get(node, -EXCHANGE_SPACING_S) < EXCHANGE_SPACING_S:
            return
        self._last_exchange_at[node] = now
        self._tasks.spawn(self._exchange(member))

    async def _receive(self, data: bytes) -> None:
        """Adopts the serialized key ring `data` if it is newer than this node's. Raises RemoteError or Refused if invalid.

        While a new key is still being distributed, this waits for the write to disk, so that the node never confirms a
        key that a restart would lose.
        """
        keys = unpack_ring(data, self._ring.mesh, self._require_identity().pub, verify, wall_ms())
        if keys.ring.order <= self._ring.order:
            return
        if keys.ring.spreading:
            refuse_if_stalled("not_kept")
            async with self._writing:
                if keys.ring.order <= self._ring.order:
                    return  # another member sent it first
                await self._store_and_adopt(keys)
            self._emit_stage(_stage(keys.ring), source="member")
        else:
            self._adopt_and_store(keys, source="member")

    def _set_member_ring(self, node: int, order: RingOrder) -> None:
        if self._member_rings.get(node) != order:
            self._member_rings[node] = order
            self._driver_event.set()
        # Occasionally drop the entries of nodes that are no longer members.
        if len(self._member_rings) > 2 * len(self._members()) + 64:
            former_members = self._member_rings.keys() - self._members().keys()
            for table in (self._member_rings, self._exchange_errors, self._last_exchange_at):
                for member in former_members:
                    table.pop(member, None)

    def _on_other_key(self, sender: int, raw: bytes) -> None:
        """Handles a packet that was encrypted with a key other than this node's primary key."""
        asyncio.get_running_loop().call_soon(self._react_to_key, sender, raw)

    def _react_to_key(self, sender: int, raw: bytes) -> None:
        if raw == self._ring.next:
            self._switch("other nodes use it already")
        elif raw != self._ring.primary:
            self._exchange_soon(sender)

    # --- status

    def status(self) -> KeysResponse:
        """Returns this node's view of the rotation's progress."""
        waiting: set[int] = set()
        if self._ring.spreading or self._retires_at:
            waiting = {member.id for member in self._outdated_members()}
        by_name = sorted(self._members().values(), key=lambda member: member.record.name)
        members = [self._member_status(member, is_waiting=member.id in waiting) for member in by_name]
        retires_in_ms = [round((at - boottime_s()) * 1000) for at in self._retires_at.values()]
        return {
            "mesh": self._ring.mesh,
            "generation": self._ring.generation,
            "stage": _stage(self._ring),
            "retires_in_ms": max(retires_in_ms, default=None),
            "members": members,
            "waiting_for": [member.record.name for member in self._present_members() if member.id in waiting],
            "away": [member.record.name for member in self._members().values() if member.state is State.DEAD],
        }

    def _member_status(self, member: Member, *, is_waiting: bool) -> MemberKeyStatus:
        generation, _ = self._member_rings.get(member.id, (None, b""))
        reason = self._exchange_errors.get(member.id)
        if self._is_excluded(member):
            reason = versions.secrets_withheld(member.record.name)
        return {
            "id": id_text(member.id),
            "name": member.record.name,
            "state": member.state.word,
            "generation": generation,
            "reason": reason if is_waiting else None,
        }

    async def _serve_status(self, link: Link, request: Empty) -> KeysResponse:
        await self._wait_for_stored_switch()
        return self.status()


async def _wait(event: asyncio.Event, timeout_s: float | None) -> None:
    """Waits for an event, at most for `timeout_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None if timeout_s is None else max(0.02, timeout_s)):
            await event.wait()


def _stage(ring: Ring) -> str:
    if ring.spreading:
        return "spreading"
    return "switched" if ring.old else "settled"


def _parse_order(note: object) -> RingOrder | None:
    match note:
        case [int(generation), bytes(checksum)]:
            return generation, checksum
    return None
