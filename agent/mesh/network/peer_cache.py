"""Addresses of members, saved over restarts for as long as a running agent would look for them.

So a split mesh heals even if both sides were restarted meanwhile, and a node that is killed in its first minute finds
its mesh again. Present members don't displace lost ones. The saved list changes seldom, to spare the disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Mapping

from agent.chain.journal.journal import Journal
from agent.process.event_log import wall_ms
from discovery.errors import Refused
from discovery.member import Addr
from discovery.swim import Swim, SwimConfig

PEERS_MAX = 32
"""Number of present members that are saved, and of absent ones."""
MAX_AGE_S = SwimConfig().tombstone_s
REFRESH_S = 3_600
"""A saved time is updated only when it is older than this."""
WRITE_DELAY_S = 0.5
"""Members that join together are written together."""

Times = Mapping[Addr, int]
"""Unix seconds at which a member was last present, by address."""


def select_peers(known: Times, present: Iterable[Addr], lost_at: Times, now_s: int) -> dict[Addr, int]:
    """Returns the addresses to save: the present ones known longest, and the absent ones lost last."""
    present_addrs = dict.fromkeys(present)
    chosen = sorted(present_addrs, key=lambda addr: addr not in known)[:PEERS_MAX]
    current = {addr: now_s if now_s - known.get(addr, 0) >= REFRESH_S else known[addr] for addr in chosen}
    absent = {addr: min(at, now_s) for addr, at in {**lost_at, **known}.items() if addr not in present_addrs}
    recent = sorted(
        (addr for addr, at in absent.items() if now_s - at < MAX_AGE_S), key=lambda addr: -absent[addr]
    )
    return current | {addr: absent[addr] for addr in recent[:PEERS_MAX]}


class PeerCache:
    """The members of one gossip pool, in the node's journal under `key`. `before` is the key under which older builds
    saved addresses."""

    def __init__(self, journal: Journal, key: str, old_key: str) -> None:
        self._journal = journal
        self._key, self._old_key = key, old_key
        self._pending_write: asyncio.TimerHandle | None = None

    def addrs(self) -> list[Addr]:
        """Returns the addresses at which members were seen before this start."""
        before = [(str(a[0]), int(a[1])) for a in self._journal.get(self._old_key, [])]
        return list(dict.fromkeys([*self._times(), *before]))

    def further_addrs(self) -> list[Addr]:
        """Returns the other addresses that those members had."""
        return list(self._journal.get(f"{self._key}_further", [], list[Addr]))

    def schedule_write(self, swim: Swim) -> None:
        """Saves the members soon, after one has joined."""
        if self._pending_write is None:
            self._pending_write = asyncio.get_running_loop().call_later(WRITE_DELAY_S, self.write, swim)

    def write(self, swim: Swim) -> None:
        """Saves the addresses of present and lost members."""
        if self._pending_write is not None:
            self._pending_write.cancel()
            self._pending_write = None
        now_s = wall_ms() // 1000
        present = [m.addr or m.record.addrs[0] for m in swim.members.values() if m.present and m.record.addrs]
        lost_at = {
            t.record.addrs[0]: now_s - round(time.monotonic() - t.at)
            for t in swim.tombstones.values()
            if not t.has_left and t.record.addrs
        }
        times = select_peers(self._times(), present, lost_at, now_s)
        further = {a for m in swim.members.values() if m.present for a in m.record.addrs} - times.keys()
        with contextlib.suppress(
            Refused
        ):  # the journal counts the refusal; a full disk is reported elsewhere
            self._journal.set(self._key, sorted([*addr, at] for addr, at in times.items()))
            if further:
                self._journal.set(f"{self._key}_further", sorted(map(list, further))[:PEERS_MAX])

    def _times(self) -> dict[Addr, int]:
        return {
            (host, port): at
            for host, port, at in self._journal.get(self._key, [], list[tuple[str, int, int]])
        }
