"""Store of the crash backoff of daemons: the next process of a node starts none of them earlier than this one would.

Times are loop times, which all processes of a host share until it reboots. After a reboot they are converted by the wall
clock, and the fold shortens any backoff that is longer than a new one would be.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from agent.chain.journal.journal import CRASHES, Journal
from agent.process.event_log import wall_ms
from agent.process.process_id import boot_id
from agent.programs.reconciler.daemon_state import export_backoffs
from agent.programs.reconciler.inputs import BackoffRestored
from agent.programs.reconciler.state import EngineState

REASON_CHARS = 256


class _Kept(msgspec.Struct, frozen=True):
    """The stored value. `offset_ms`: Unix time minus loop time when it was written."""

    boot: str
    offset_ms: int
    daemons: list[BackoffRestored]


class BackoffStore:
    """Backoff state of daemons in the journal. `now_ms`: the loop's time."""

    def __init__(self, journal: Journal, now_ms: Callable[[], int], boot: str | None = None) -> None:
        self._journal = journal
        self._now_ms = now_ms
        self._boot = boot or boot_id()
        self._last: list[BackoffRestored] | None = None

    def load(self) -> list[BackoffRestored]:
        """Returns the backoffs that the last process stored, in loop times of this one."""
        kept: _Kept | None = self._journal.get(CRASHES, kind=_Kept)
        if kept is None:
            return []
        shift_ms = 0
        if kept.boot != self._boot:
            shift_ms = self._now_ms() - wall_ms() + kept.offset_ms
        return [_shifted(daemon, shift_ms) for daemon in kept.daemons]

    def save(self, state: EngineState) -> None:
        """Stores the backoffs if they changed. They are written to the file at once, so that they survive a kill;
        they are not flushed to the disk, because a power failure ends the daemons as well."""
        daemons = [
            msgspec.structs.replace(daemon, reason=daemon.reason[:REASON_CHARS])
            for daemon in export_backoffs(state)
        ]
        if daemons == self._last:
            return
        self._last = daemons
        kept = _Kept(self._boot, wall_ms() - self._now_ms(), daemons)
        self._journal.set(CRASHES, msgspec.to_builtins(kept) if daemons else None)
        self._journal.start_commit()


def _shifted(daemon: BackoffRestored, by_ms: int) -> BackoffRestored:
    return msgspec.structs.replace(
        daemon,
        until_ms=None if daemon.until_ms is None else daemon.until_ms + by_ms,
        crashes_ms=tuple(at_ms + by_ms for at_ms in daemon.crashes_ms),
        since_ms=daemon.since_ms + by_ms,
    )
