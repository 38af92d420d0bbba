"""Rotates the key of the mesh: sends a new key to all members over SSH, switches to it when every present
member has it, and later drops the old one.

The node that received the operator's op drives the rotation. If it stops, other members take over, ordered by
id. Several drivers do no harm, because each of them builds the same ring. A node that receives a packet under
the next key switches at once, since the sender knew that all members have it.

A member that missed both steps gets answers under the key that it uses (`Opener.key_for`), and the new ring as
soon as there is a link, until the old key retires. After that it needs a new invitation.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from agent.core.api.admission import KEYS, KeysResponse, MemberKeyStatus
from agent.core.api.gossip import KEYRING, KeyringMessage
from agent.core.ops.message import RETIRE_MIN_MS
from agent.mesh.admission.keyring import (
    RETIRE_MAX_MS,
    KeptKeys,
    KeyFile,
    Ring,
    RingOrder,
    advance_keys,
    pack_ring,
    start_lock_out,
    start_rotation,
    switch_ring,
    unpack_ring,
)
from agent.process.event_log import wall_ms
from agent.process.system.boottime import boottime_s
from agent.process.system.disk_threads import is_stalled, refuse_if_stalled, write_in_order
from agent.process.tasks import PEER_ERRORS, Tasks
from agent.process.ticker import longer_when_idle, tick_or_event
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError
from discovery.identity import Identity, id_text, verify
from discovery.lifecycle import State
from discovery.member import Member
from discovery.rpc import Call, Empty
from discovery.seal import KEY_BYTES, Keyring, Opener
from discovery.topic import Topic
from discovery.wording import counted

if TYPE_CHECKING:
    from discovery.links import Handler, Link

TAKE_OVER_S = 5.0
"""Time without progress after which the member with the lowest id takes over; each further one waits as long
again."""
RETRY_S = 1.0
SWITCH_NOTICE_S = 30.0
"""Time in which the driver sends the switched ring to members that did not answer. They also learn of it by
gossip."""
FILE_CHECK_S = 5.0
"""Interval between checks of the key file, which another node of this home or `qd join` may have changed."""
EXCHANGE_SPACING_S = 1.0
CALL_TIMEOUT_S = 5.0
PARALLEL_CALLS = 16
DEFAULT_RETIRE_MS = 3_600_000
FILE_SLACK_MS = 5_000
"""Extra time before an old key is removed from the file, because the nodes of a home drop it at slightly
different moments."""


class SealedPool(Protocol):
    """The part of the connection pool that seals and opens packets."""

    opener: Opener

    def rotate(self, keyring: Keyring) -> None: ...


class KeyRotation:
    """The key ring of one node. `call` asks a member over its link; `identity()` is
    the mesh's own key, which signs what is handed on."""

    def __init__(
        self,
        file: KeyFile,
        kept: KeptKeys,
        *,
        me: int,
        identity: Callable[[], Identity],
        members: Callable[[], Mapping[int, Member]],
        call: Call[Member],
        emit: Callable[..., Any],
    ) -> None:
        self._file = file
        self._me = me
        self._identity = identity
        self._members = members
        self._call = call
        self._emit = emit
        self.replaced: Topic[[]] = Topic()
        """This node was given a ring that shares no key with its previous one, because it had missed a rotation."""
        self._pool: SealedPool | None = None
        self._member_rings: dict[int, RingOrder] = {}
        """The newest ring that each member is known to have."""
        self._exchange_errors: dict[int, str] = {}
        """Error of the last exchange with each member."""
        self._asked_at: dict[int, float] = {}
        self._tasks = Tasks("keys", PEER_ERRORS)
        self._timer_event = asyncio.Event()
        """Set when the ring changed, and with it the deadlines."""
        self._driver_event = asyncio.Event()
        """Set when the ring changed or a member received it, to wake the driver."""
        self._writing = asyncio.Lock()
        """Held while this node changes the file."""
        self._storing_switch: asyncio.Task[None] | None = None
        self._drives_until = 0.0
        self._version = file.version()
        self._file_checked_at = boottime_s()
        self._adopt(kept)

    # --- the ring

    @property
    def ring(self) -> Ring:
        return self._ring

    def keyring(self) -> Keyring:
        return self._ring.keyring()

    def secrets(self) -> list[bytes]:
        """Returns all keys that open packets, the sealing one first."""
        return self._ring.secrets()

    def has_retired_keys_before(self, generation: int) -> bool:
        """Returns True if no key from before this generation's switch opens packets any more."""
        ring = self._ring
        # A later rotation shortens the older keys' time, and is sent only to members.
        return ring.generation > generation or (ring.generation == generation and not ring.old)

    def bind(self, pool: SealedPool) -> None:
        """Sets the pool that seals and opens with this ring from now on."""
        self._pool = pool
        pool.opener.other_key.subscribe(self._on_other_key)
        pool.rotate(self.keyring())

    def packed_ring(self) -> bytes:
        """Returns the signed ring for a member or a new host. Refused `no_identity` without the mesh's identity
        key."""
        return pack_ring(self._kept(), self._signer().sign, wall_ms())

    def _signer(self) -> Identity:
        try:
            return self._identity()
        except LocalError as error:
            raise Refused("no_identity", str(error)) from error

    def _kept(self) -> KeptKeys:
        now = boottime_s()
        until = {raw: wall_ms() + round((at - now) * 1000) for raw, at in self._retires_at.items()}
        return KeptKeys(self._ring, until)

    def _adopt(self, kept: KeptKeys) -> None:
        """Makes a ring the current one of this node."""
        now = boottime_s()
        left = zip(kept.ring.old, kept.remaining_ms(wall_ms()), strict=True)
        self._ring = kept.ring
        self._since = now
        self._retires_at = {key.raw: now + ms / 1000 for key, ms in left}
        if not kept.ring.spreading:
            self._drives_until = min(self._drives_until, now + SWITCH_NOTICE_S)
        if self._pool is not None:
            self._pool.rotate(self.keyring())
        self._timer_event.set()
        self._driver_event.set()

    # --- rotation

    async def rotate(
        self, retire_ms: int | None = None, by: str | None = None, op_id: str | None = None
    ) -> str:
        """Starts a rotation that this node drives, and returns a sentence about it. Refused if one is in
        progress or the key can't be stored."""
        retire_ms = DEFAULT_RETIRE_MS if retire_ms is None else retire_ms
        if not RETIRE_MIN_MS <= retire_ms <= RETIRE_MAX_MS:
            raise Refused("bad_retire", "an old key can stay valid for 1 s to 7 days")
        self._signer()
        self._check_file(at_once=True)
        async with self._writing:
            return await self._start(start_rotation(self._ring, os.urandom(KEY_BYTES), retire_ms), by, op_id)

    async def rotate_for_lock_out(self, generation: int, by: str, op_id: str) -> str:
        """Starts the rotation that ends a lock-out, and returns a sentence about it. Refused as by `rotate`."""
        self._signer()
        async with self._writing:
            return await self._start(start_lock_out(self._ring, os.urandom(KEY_BYTES), generation), by, op_id)

    async def _start(self, ring: Ring, by: str | None, op_id: str | None) -> str:
        await self._store_and_adopt(advance_keys(self._kept(), ring, wall_ms()))
        if self._ring.order != ring.order:
            raise Refused("rotating", f"the key of mesh {ring.mesh} is already being rotated")
        self._drives_until = float("inf")
        self._emit_stage("spreading", by=by, op_id=op_id)
        count = len(self._present())
        return f"generation {ring.generation}: sending the new key to {counted(count, 'other member')}"

    async def run(self) -> None:
        """Drives rotations, retires keys and checks the file, until it is cancelled."""
        async with asyncio.TaskGroup() as both:
            both.create_task(self._keep_times())
            both.create_task(self._keep_driving())

    async def close(self) -> None:
        """Ends the background work."""
        await self._tasks.close()

    async def _keep_times(self) -> None:
        while True:
            self._timer_event.clear()
            self._retire()
            self._check_file()
            if self._retires_at:
                retires_in_s = min(self._retires_at.values()) - boottime_s()
                await _wait(self._timer_event, min(FILE_CHECK_S, retires_in_s))
            else:
                await tick_or_event(longer_when_idle(FILE_CHECK_S), self._timer_event)

    async def _keep_driving(self) -> None:
        while True:
            self._driver_event.clear()
            if self._should_drive():
                await self._drive()
            await _wait(self._driver_event, RETRY_S if self._ring.spreading or self._should_drive() else None)

    def _should_drive(self) -> bool:
        now = boottime_s()
        if not self._ring.spreading:
            return now < self._drives_until and bool(self._lacking())
        ranked = sorted([self._me, *(m.id for m in self._present())])
        return now < self._drives_until or now - self._since >= TAKE_OVER_S * (1 + ranked.index(self._me))

    async def _drive(self) -> None:
        """Sends the ring to the present members that lack it, and switches when none does."""
        slots = asyncio.Semaphore(PARALLEL_CALLS)

        async def give(member: Member) -> None:
            async with slots:
                await self._exchange(member)

        await asyncio.gather(*(give(m) for m in self._lacking()))
        if self._ring.spreading and not self._lacking():
            self._switch("every running member has it")
            self._drives_until = boottime_s() + SWITCH_NOTICE_S

    def _present(self) -> list[Member]:
        return [m for m in self._members().values() if m.present]

    def _lacking(self) -> list[Member]:
        return [m for m in self._present() if self._member_rings.get(m.id, (-1, b"")) < self._ring.order]

    def _switch(self, reason: str) -> None:
        self._adopt_and_store(advance_keys(self._kept(), switch_ring(self._ring), wall_ms()), reason=reason)

    def _retire(self) -> None:
        now = boottime_s()
        if all(at > now for at in self._retires_at.values()):
            return
        self._adopt(self._kept().without_retired(wall_ms()))
        self._tasks.spawn(self._retire_in_file())

    async def _retire_in_file(self) -> None:
        try:
            async with self._writing:
                await write_in_order(self._file.retire, wall_ms() + FILE_SLACK_MS)
        except LocalError as error:
            self._emit_stage("retired", reason=f"but could not be removed from its file: {error}")
        else:
            self._emit_stage("retired")

    def _check_file(self, *, at_once: bool = False) -> None:
        """Adopts a newer ring that another process wrote to the file."""
        now = boottime_s()
        if self._writing.locked() or (now - self._file_checked_at < FILE_CHECK_S and not at_once):
            return
        self._file_checked_at = now
        version = self._file.version()
        if version in (None, self._version):
            return
        self._version = version
        try:
            kept = self._file.read(wall_ms())
        except LocalError as error:
            self._emit("keys.problem", reason=str(error))
            return
        if kept.ring.order > self._ring.order:
            shares_a_key = not set(kept.ring.secrets()).isdisjoint(self._ring.secrets())
            self._adopt(kept)
            self._emit_stage(_stage(kept.ring), source="file")
            if not shares_a_key:
                self.replaced.publish()

    async def _store_and_adopt(self, kept: KeptKeys) -> None:
        """Stores and then adopts a ring, or adopts a newer one that the file already has. Refused `not_kept`. The caller
        holds `_writing`."""
        try:
            kept = await write_in_order(self._file.advance, kept, wall_ms())
        except LocalError as error:
            raise Refused("not_kept", str(error)) from error
        if kept.ring.order > self._ring.order:  # else a switch has overtaken the write
            self._adopt(kept)

    def _adopt_and_store(self, kept: KeptKeys, **fields: object) -> None:
        """Adopts a switch without waiting for the disk, and emits its event with `fields` after the write. Until then the
        file has the previous step, which opens the same packets."""

        async def store() -> None:
            try:
                async with self._writing:
                    await self._store_and_adopt(kept)
            except Refused as error:
                self._emit("keys.problem", reason=error.sentence)
            self._emit("keys.rotated", generation=kept.ring.generation, stage=_stage(kept.ring), **fields)

        self._adopt(kept)
        self._storing_switch = self._tasks.spawn(store())

    async def _wait_for_stored_switch(self) -> None:
        """Lets a response follow the write of the last switch, unless the disk is stalled."""
        if self._storing_switch is not None and not self._storing_switch.done() and not is_stalled():
            await asyncio.wait([self._storing_switch])

    def _emit_stage(self, stage: str, **fields: object) -> None:
        self._emit("keys.rotated", generation=self._ring.generation, stage=stage, **fields)

    # --- between members

    def note(self) -> list[int | bytes]:
        """Returns the version of this node's ring, for a push/pull."""
        return list(self._ring.order)

    def heard(self, node: int, note: object, *, act: bool = False) -> None:
        """Handles the ring version of a member. With `act`, the two exchange rings if the versions differ."""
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
        if node is None:
            raise Refused("login", "not a member")
        return await self.respond(node, request)

    async def respond(self, node: int, request: KeyringMessage) -> KeyringMessage:
        """Returns this node's side of a key exchange. Raises Refused if the member's ring can't be accepted."""
        if isinstance(ring := request.get("ring"), bytes):
            await self._receive(ring)
        await self._wait_for_stored_switch()
        theirs = _parse_order(request.get("note"))
        if theirs is not None:
            self._set_member_ring(node, theirs)
        newer = theirs is None or theirs < self._ring.order
        return {"note": self.note(), "ring": self.packed_ring() if newer else None}

    async def _exchange(self, member: Member) -> None:
        """Exchanges rings with a member, so that both have the newer one."""
        if member.id not in self._members():
            return  # the member was locked out while this exchange waited for its turn
        self._asked_at[member.id] = boottime_s()
        known = self._member_rings.get(member.id)
        try:
            newer = known is None or known < self._ring.order
            request = KeyringMessage(note=self.note(), ring=self.packed_ring() if newer else None)
            response = await self._call(member, KEYRING, request, CALL_TIMEOUT_S)
            order = _parse_order(response.get("note"))
            if order is None:
                raise RemoteError("invalid response to the mesh key exchange")
            if isinstance(ring := response.get("ring"), bytes):
                await self._receive(ring)
        except QuarterdeckError as error:
            self._exchange_errors[member.id] = str(error)
            return
        self._exchange_errors.pop(member.id, None)
        self._set_member_ring(member.id, order)

    def _exchange_soon(self, node: int) -> None:
        """Does the same in the background, at most once a second per member."""
        member = self._members().get(node)
        now = boottime_s()
        if member is None or now - self._asked_at.get(node, -EXCHANGE_SPACING_S) < EXCHANGE_SPACING_S:
            return
        self._asked_at[node] = now
        self._tasks.spawn(self._exchange(member))

    async def _receive(self, data: bytes) -> None:
        """Adopts the ring of a member if it is newer. A next key is on disk before this node reports that it
        has it."""
        kept = unpack_ring(data, self._ring.mesh, self._signer().pub, verify, wall_ms())
        if kept.ring.order <= self._ring.order:
            return
        if kept.ring.spreading:
            refuse_if_stalled("not_kept")
            async with self._writing:
                if kept.ring.order <= self._ring.order:
                    return  # another member sent it first
                await self._store_and_adopt(kept)
            self._emit_stage(_stage(kept.ring), source="member")
        else:
            self._adopt_and_store(kept, source="member")

    def _set_member_ring(self, node: int, order: RingOrder) -> None:
        if self._member_rings.get(node) != order:
            self._member_rings[node] = order
            self._driver_event.set()
        if len(self._member_rings) > 2 * len(self._members()) + 64:
            gone = self._member_rings.keys() - self._members().keys()
            for each in (self._member_rings, self._exchange_errors, self._asked_at):
                for member in gone:
                    each.pop(member, None)

    def _on_other_key(self, sender: int, raw: bytes) -> None:
        """Handles a packet sealed with another key than this node's current one."""
        asyncio.get_running_loop().call_soon(self._react_to_key, sender, raw)

    def _react_to_key(self, sender: int, raw: bytes) -> None:
        if raw == self._ring.next:
            self._switch("other nodes use it already")
        elif raw != self._ring.primary:
            self._exchange_soon(sender)

    # --- status

    def status(self) -> KeysResponse:
        """Returns the progress of the rotation as this node knows it."""
        waiting = {m.id for m in self._lacking()} if self._ring.spreading or self._retires_at else set()
        members: list[MemberKeyStatus] = [
            {
                "id": id_text(m.id),
                "name": m.record.name,
                "state": m.state.word,
                "generation": self._member_rings[m.id][0] if m.id in self._member_rings else None,
                "reason": self._exchange_errors.get(m.id) if m.id in waiting else None,
            }
            for m in sorted(self._members().values(), key=lambda m: m.record.name)
        ]
        now = boottime_s()
        return {
            "mesh": self._ring.mesh,
            "generation": self._ring.generation,
            "stage": _stage(self._ring),
            "retires_in_ms": max(
                (round((at - now) * 1000) for at in self._retires_at.values()), default=None
            ),
            "members": members,
            "waiting_for": [m.record.name for m in self._present() if m.id in waiting],
            "away": [m.record.name for m in self._members().values() if m.state is State.DEAD],
        }

    async def _serve_status(self, link: Link, request: Empty) -> KeysResponse:
        await self._wait_for_stored_switch()
        return self.status()


async def _wait(event: asyncio.Event, timeout_s: float | None) -> None:
    """Waits for an event, at most for `timeout_s`."""
    try:
        async with asyncio.timeout(None if timeout_s is None else max(0.02, timeout_s)):
            await event.wait()
    except TimeoutError:
        pass


def _stage(ring: Ring) -> str:
    if ring.spreading:
        return "spreading"
    return "switched" if ring.old else "settled"


def _parse_order(note: object) -> RingOrder | None:
    match note:
        case [int(generation), bytes(mark)]:
            return generation, mark
    return None
