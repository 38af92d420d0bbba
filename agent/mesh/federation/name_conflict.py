"""Detects two meshes of the same name that were founded apart. Their nodes can't read each other's packets, and would
never notice.

Where a greeting gets no answer, a question follows that is sealed with a key made from the mesh's name. Nodes of any
mesh of that name answer with their mesh's public key; others learn nothing. The result is a hint for people, in the log
and in `qd doctor`, and changes nothing.
"""

from __future__ import annotations

import hashlib
import os
import time
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.context.node_context import NodeContext
from agent.core.api.doctor import DoctorCheck
from agent.mesh.admission.invitations import key_checksum
from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.network.seeds import Seeds
from agent.process.ticker import longer_when_idle, tick
from discovery.errors import LocalError
from discovery.identity import NODE_NAME
from discovery.member import Addr, addr_text
from discovery.seal import Keyring, Opener, Sealer
from discovery.swim import Swim
from discovery.udp_mux import UdpMux

KEY_CONTEXT = b"quarterdeck/namesake/1\0"
CHECK_S = 5.0
ASK_EVERY_S = 60.0
"""Interval at which an address without an answer from this mesh is asked."""
ASK_BATCH = 16
ANSWER_EVERY_S = 5.0
REPORT_MAX_AGE_S = 3 * ASK_EVERY_S
CONFLICTS_MAX = 16


class ConflictNotice(msgspec.Struct, frozen=True, array_like=True):
    """A question or an answer between nodes of meshes with the same name. Field order is that of the wire."""

    asks: bool
    mesh_pub: Annotated[bytes, Meta(min_length=32, max_length=32)]
    key: Annotated[bytes, Meta(min_length=8, max_length=8)]
    """The `key_checksum` of the key that seals the mesh's gossip."""
    name: Annotated[str, Meta(max_length=128)]


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(ConflictNotice)


class NameConflicts:
    """A receiver on the node's port (`discovery.udp_mux.Receiver`) for nodes of other meshes with the same name."""

    def __init__(
        self, context: NodeContext, port: UdpMux, swim: Swim, keys: KeyRotation, seeds: Seeds
    ) -> None:
        name = Keyring([hashlib.sha256(KEY_CONTEXT + context.mesh.encode()).digest()])
        self.opener = Opener(name, "namesakes")
        self._sealer = Sealer(name, "namesakes", context.id, context.start_ms, os.urandom(8))
        self._context = context
        self._port = port
        self._swim = swim
        self._keys = keys
        self._seeds = seeds
        self._asked_at: dict[Addr, float] = {}
        self._answered_at: dict[Addr, float] = {}
        self._mesh_pub: bytes | None = None
        self._conflicts: dict[int, tuple[str, float]] = {}
        """Node id → sentence about the conflict, and when that node was last heard from."""

    async def run(self) -> None:
        """Asks at each address where greetings get no answer. A node without its mesh's identity key doesn't ask."""
        try:
            self._mesh_pub = self._context.mesh_identity().pub
        except LocalError:
            return
        self._port.attach(self)
        while True:
            await tick(longer_when_idle(CHECK_S))
            now = time.monotonic()
            self._asked_at = {addr: at for addr, at in self._asked_at.items() if now - at < ASK_EVERY_S}
            unanswered = [addr for addr in self._seeds.unanswered_addrs() if addr not in self._asked_at]
            for addr in unanswered[:ASK_BATCH]:
                self._asked_at[addr] = now
                self._send(addr, asks=True)

    def checks(self) -> list[DoctorCheck]:
        """Returns a warning for `qd doctor` for each node heard lately. It is no error: the node may belong to a
        neighbour."""
        since = time.monotonic() - REPORT_MAX_AGE_S
        return [
            {"what": "namesake", "ok": None, "text": text}
            for text, at in self._conflicts.values()
            if at > since
        ]

    def _send(self, addr: Addr, *, asks: bool) -> None:
        assert self._mesh_pub is not None
        notice = ConflictNotice(
            asks, self._mesh_pub, key_checksum(self._keys.ring.primary), self._context.name
        )
        self._port.send(self._sealer.seal(_encode(notice)), addr)

    # --- interface `discovery.udp_mux.Receiver`

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        """Takes another node's question or answer."""
        member = self._swim.members.get(sender)
        try:
            notice = _decoder.decode(body)
        except (msgspec.MsgspecError, ValueError):
            return
        if sender == self._context.id or (member is not None and member.present):
            return
        if not self._swim.admits(sender):
            return  # a node that is locked out must not be offered a way back
        if notice.asks and now - self._answered_at.get(addr, -ANSWER_EVERY_S) >= ANSWER_EVERY_S:
            if len(self._answered_at) >= CONFLICTS_MAX:
                self._answered_at = {}
            self._answered_at[addr] = now
            self._send(addr, asks=False)
        text = self._describe(notice, addr)
        if text is None:
            return
        previous = self._conflicts.get(sender)
        if previous is None and len(self._conflicts) >= CONFLICTS_MAX:
            del self._conflicts[min(self._conflicts, key=lambda node: self._conflicts[node][1])]
        self._conflicts[sender] = (text, now)
        if previous is None or previous[0] != text or now - previous[1] > REPORT_MAX_AGE_S:
            self._context.events.emit("mesh.namesake", addr=addr_text(addr), reason=text)

    def _describe(self, notice: ConflictNotice, addr: Addr) -> str | None:
        """Returns a sentence about the conflict with a node, or None where that node may still become a member."""
        home, mesh = self._context.home, self._context.mesh
        if notice.key in map(key_checksum, self._keys.secrets()):
            return None
        name = notice.name if NODE_NAME.fullmatch(notice.name) else "a node"
        sender_text = f"{name} at {addr_text(addr)}"
        if notice.mesh_pub == self._mesh_pub:
            return (
                f"{sender_text} belongs to this mesh, but has a different mesh key: one of the two was "
                f"away while the key changed; if the machine with the old key is yours and wasn't stolen, run "
                f"`qd deploy` for it, or let it join again with `qd invite`"
            )
        return (
            f"{sender_text} belongs to another mesh that is also called {mesh}, so the two can't "
            f"connect; to move this host there, stop its agents, move {home.mesh_dir(mesh)} and "
            f"{home.state / mesh} away, run `qd invite` there, then `qd join TOKEN` here"
        )

    def on_refused(self, addr: Addr, now: float) -> None:
        """Does nothing: this receiver has no members that could be unreachable."""

    def flush(self) -> None:
        """Does nothing: each notice is sent at once."""
