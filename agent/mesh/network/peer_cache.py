"""Stores the addresses of members across restarts, so that a node finds its mesh again.

An unreachable member's address is kept for as long as a running agent would try to reconnect to it. A partitioned mesh
therefore heals even if both sides have restarted. Running and unreachable members have separate size limits, so the
former never displace the latter.

A new member is saved promptly, in case this node is killed in its first minute. Otherwise the list is rarely changed,
to limit disk writes.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping

from agent.chain.journal.journal import Journal
from agent.system.clocks.steady_clock import steady_ms
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.member import Addr
from discovery.swim import Swim, SwimConfig
from discovery.time_units import HOUR_S

logger = logging.getLogger(__name__)


PEERS_MAX = 32
"""Maximum number of saved addresses. The limit applies separately to running members and to lost members."""
MAX_AGE_S = SwimConfig().tombstone_s
REFRESH_S = HOUR_S
"""A saved time is updated only when it is older than this."""
WRITE_DELAY_S = 0.5
"""Delay before saving, so that members that join together cause only one write."""

type Times = Mapping[Addr, int]
"""Unix seconds at which a member was last present, by address."""


def select_peers(saved: Times, present: Iterable[Addr], lost_at: Times, now_s: int) -> dict[Addr, int]:
    """Returns the members' addresses to save for the next start, each with the time at which it was last seen.

    Among running members, addresses that are already saved are preferred. Among lost members, the most recent are
    preferred.
    """
    present_addrs = dict.fromkeys(present)
    chosen = sorted(present_addrs, key=lambda addr: addr not in saved)[:PEERS_MAX]
    current = {}
    for addr in chosen:
        is_stale = now_s - saved.get(addr, 0) >= REFRESH_S
        current[addr] = now_s if is_stale else saved[addr]

    absent = {addr: min(at, now_s) for addr, at in {**lost_at, **saved}.items() if addr not in present_addrs}
    recent = sorted(
        (addr for addr, at in absent.items() if now_s - at < MAX_AGE_S), key=lambda addr: -absent[addr]
    )
    return current | {addr: absent[addr] for addr in recent[:PEERS_MAX]}


class PeerCache:
    """Stores the member addresses of one gossip pool in the journal under `key`."""

    def __init__(self, journal: Journal, key: str) -> None:
        self._journal = journal
        self._key = key
        self._pending_write: asyncio.TimerHandle | None = None

    def addrs(self) -> list[Addr]:
        """Returns the addresses at which members were seen before this start."""
        return list(self._saved_times())

    def further_addrs(self) -> list[Addr]:
        """Returns the saved secondary addresses of members that have several addresses."""
        return list(self._journal.get(f"{self._key}_further", [], list[Addr]))

    def schedule_write(self, swim: Swim) -> None:
        """Schedules saving the members' addresses, after a member has joined."""
        if self._pending_write is None:
            self._pending_write = asyncio.get_running_loop().call_later(WRITE_DELAY_S, self.write, swim)

    def write(self, swim: Swim) -> None:
        """Saves the members' addresses in the journal, so that this node can contact them after a restart.

        Includes the running members, and the members that were lost without a leave message.
        """
        if self._pending_write is not None:
            self._pending_write.cancel()
            self._pending_write = None
        now_s = steady_ms() // 1000
        members = [member for member in swim.members.values() if member.present]
        # One address per running member, preferably the one that last worked.
        present = [member.addr or member.record.addrs[0] for member in members if member.record.addrs]
        # A tombstone records a removed member. Its monotonic time is converted to Unix time.
        lost_at = {
            tombstone.record.addrs[0]: now_s - round(time.monotonic() - tombstone.at)
            for tombstone in swim.tombstones.values()
            if not tombstone.has_left and tombstone.record.addrs
        }
        times = select_peers(self._saved_times(), present, lost_at, now_s)
        # The running members' remaining addresses are saved under a separate key.
        further = {addr for member in members for addr in member.record.addrs} - times.keys()

        # The journal refuses writes on a full disk. It counts them, and the full disk is reported elsewhere.
        with log_and_ignore(logger, "saving the members' addresses", Refused):
            self._journal.set(self._key, sorted([*addr, at] for addr, at in times.items()))
            if further:
                self._journal.set(f"{self._key}_further", sorted(map(list, further))[:PEERS_MAX])

    def _saved_times(self) -> dict[Addr, int]:
        return {
            (host, port): at
            for host, port, at in self._journal.get(self._key, [], list[tuple[str, int, int]])
        }
