"""Detects two separately created meshes with the same name, whose nodes can't decrypt each other's gossip.

If a seed address doesn't respond to gossip, this node sends it a probe that is encrypted with a key derived from the
mesh name. A node of any mesh with that name responds with its mesh's public key; other nodes can't read the probe. A
conflict is only reported, as an event and in `qd doctor`.
"""

import hashlib
import logging
import os
import time
from collections.abc import Callable
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.context.node_context import NodeContext
from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.admission.keyring import key_checksum
from agent.mesh.network.seeds import Seeds
from agent.protocol.api.doctor import DoctorCheck
from agent.system.runtime.ticker import fallback_tick
from discovery.errors import LocalError
from discovery.identity import NODE_NAME
from discovery.member import Addr, addr_text
from discovery.seal import Keyring, Opener, Sealer
from discovery.swim import Swim
from discovery.udp_mux import UdpMux

logger = logging.getLogger(__name__)


KEY_CONTEXT = b"quarterdeck/namesake/1\0"
CHECK_S = 5.0
PROBE_INTERVAL_S = 60.0
"""Interval at which a seed address that doesn't respond to gossip is probed."""
PROBE_BATCH = 16
RESPONSE_INTERVAL_S = 5.0
REPORT_MAX_AGE_S = 3 * PROBE_INTERVAL_S
CONFLICTS_MAX = 16


class ConflictNotice(msgspec.Struct, frozen=True, array_like=True):
    """A probe or its response, exchanged by meshes with the same name. The order of the fields is the wire format."""

    asks: bool
    """True for a probe, and False for a response."""
    mesh_pub: Annotated[bytes, Meta(min_length=32, max_length=32)]
    key: Annotated[bytes, Meta(min_length=8, max_length=8)]
    """The `key_checksum` of the key that encrypts the sender's gossip."""
    name: Annotated[str, Meta(max_length=128)]


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(ConflictNotice)


class NameConflicts:
    """Sends and receives the UDP probes that detect another mesh with this mesh's name."""

    def __init__(
        self,
        context: NodeContext,
        port: UdpMux,
        swim: Swim,
        keys: KeyRotation,
        seeds: Seeds,
        is_removed: Callable[[int], bool],
    ) -> None:
        self._is_removed = is_removed
        keyring = Keyring([hashlib.sha256(KEY_CONTEXT + context.mesh.encode()).digest()])
        self.opener = Opener(keyring, "namesakes")
        self._sealer = Sealer(keyring, "namesakes", context.id, context.start_ms, os.urandom(8))
        self._context = context
        self._port = port
        self._swim = swim
        self._keys = keys
        self._seeds = seeds
        self._probed_at: dict[Addr, float] = {}
        self._responded_at: dict[Addr, float] = {}
        self._mesh_pub: bytes | None = None
        self._conflicts: dict[int, tuple[str, float]] = {}
        """(message, time of the last packet) for each conflicting node, by node id."""

    async def run(self) -> None:
        """Probes the join addresses that don't respond to gossip, until cancelled. Requires the mesh's identity key."""
        try:
            self._mesh_pub = self._context.mesh_identity().pub
        except LocalError:
            logger.debug("name conflicts aren't detected: the mesh's identity key is unreadable")
            return
        self._port.attach(self)
        while True:
            await fallback_tick(CHECK_S)
            now = time.monotonic()
            self._probed_at = {
                addr: at for addr, at in self._probed_at.items() if now - at < PROBE_INTERVAL_S
            }
            unanswered = [addr for addr in self._seeds.unresponsive_addrs() if addr not in self._probed_at]
            for addr in unanswered[:PROBE_BATCH]:
                self._probed_at[addr] = now
                self._send(addr, asks=True)

    def checks(self) -> list[DoctorCheck]:
        """Returns a `qd doctor` warning for each recent conflict.

        It isn't an error, because the other mesh may be unrelated.
        """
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
        """Handles a probe or a response from another node, and reports a conflict if there is one."""
        member = self._swim.members.get(sender)
        try:
            notice = _decoder.decode(body)
        except msgspec.MsgspecError, ValueError:
            return
        if sender == self._context.id or (member is not None and member.present):
            return
        if self._is_removed(sender):
            return

        if notice.asks and now - self._responded_at.get(addr, -RESPONSE_INTERVAL_S) >= RESPONSE_INTERVAL_S:
            if len(self._responded_at) >= CONFLICTS_MAX:
                self._responded_at = {}
            self._responded_at[addr] = now
            self._send(addr, asks=False)
        text = self._describe(notice, addr)
        if text is not None:
            self._record_conflict(sender, addr, text, now)

    def _record_conflict(self, sender: int, addr: Addr, text: str, now: float) -> None:
        """Stores a conflict, and emits an event unless the same conflict was seen recently."""
        previous_text, previous_at = self._conflicts.get(sender, (None, now))
        if previous_text is None and len(self._conflicts) >= CONFLICTS_MAX:
            oldest = min(self._conflicts, key=lambda node: self._conflicts[node][1])
            del self._conflicts[oldest]
        self._conflicts[sender] = (text, now)
        if text != previous_text or now - previous_at > REPORT_MAX_AGE_S:
            self._context.events.emit("mesh.namesake", addr=addr_text(addr), reason=text)

    def _describe(self, notice: ConflictNotice, addr: Addr) -> str | None:
        """Returns a message that explains why the sender of `notice` can't join this mesh, and how to fix that.

        Returns None if there is no conflict, because the sender has a valid key of this mesh.
        """
        home = self._context.home
        mesh = self._context.mesh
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
        """Ignores an ICMP "port unreachable". The UDP `Receiver` interface requires this method."""

    def flush(self) -> None:
        """Does nothing, because no datagrams are buffered. The UDP `Receiver` interface requires this method."""
