"""Persists the daemons' crash backoff, so that restarting the agent doesn't restart a crashing daemon early.

Times use the monotonic clock, which all processes share until a reboot. After a reboot they are converted through the
wall clock, and the reconciler caps each restored backoff at its maximum.
"""

from collections.abc import Callable

import msgspec

from agent.chain.journal.journal import CRASHES, Journal
from agent.programs.reconciler.daemon_state import export_backoffs
from agent.programs.reconciler.inputs import BackoffRestored
from agent.programs.reconciler.state import EngineState
from agent.system.processes.process_id import boot_id
from agent.system.runtime.event_log import wall_ms

REASON_CHARS = 256


class _StoredBackoffs(msgspec.Struct, frozen=True):
    """The daemons' restart delays as stored in the journal.

    `offset_ms` is Unix time minus the node loop's time, at the time of writing.
    """

    boot: str
    offset_ms: int
    daemons: list[BackoffRestored]


class BackoffStore:
    """Saves and loads the daemons' backoff state in the journal. `now_ms` returns the node loop's time."""

    def __init__(self, journal: Journal, now_ms: Callable[[], int], boot: str | None = None) -> None:
        self._journal = journal
        self._now_ms = now_ms
        self._boot = boot or boot_id()
        self._last: list[BackoffRestored] | None = None

    def load(self) -> list[BackoffRestored]:
        """Returns the restart delays that the previous agent process saved, converted to the clock of this node loop."""
        stored: _StoredBackoffs | None = self._journal.get(CRASHES, kind=_StoredBackoffs)
        if stored is None:
            return []
        shift_ms = 0
        if stored.boot != self._boot:
            shift_ms = self._now_ms() - wall_ms() + stored.offset_ms
        return [_shifted(daemon, shift_ms) for daemon in stored.daemons]

    def save(self, state: EngineState) -> None:
        """Saves the daemons' restart delays if they have changed.

        They are written immediately, to survive a kill, but not synced, because a power failure stops the daemons too.
        """
        daemons = [
            msgspec.structs.replace(daemon, reason=daemon.reason[:REASON_CHARS])
            for daemon in export_backoffs(state)
        ]
        if daemons == self._last:
            return
        self._last = daemons
        stored = _StoredBackoffs(self._boot, wall_ms() - self._now_ms(), daemons)
        self._journal.set(CRASHES, msgspec.to_builtins(stored) if daemons else None)
        self._journal.start_commit()


def _shifted(daemon: BackoffRestored, by_ms: int) -> BackoffRestored:
    return msgspec.structs.replace(
        daemon,
        until_ms=None if daemon.until_ms is None else daemon.until_ms + by_ms,
        crashes_ms=tuple(at_ms + by_ms for at_ms in daemon.crashes_ms),
        since_ms=daemon.since_ms + by_ms,
        history=tuple((at_ms + by_ms, run_ms, reason) for at_ms, run_ms, reason in daemon.history),
    )
