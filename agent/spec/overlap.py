"""Rules by which a daemon of a drained node keeps running until its new copy is healthy. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.core.lists.daemons import ListedDaemon
from agent.spec.spec_file import DaemonSpec

UNCHECKED_MS = 2_000
"""Time after which a new copy counts as healthy if nothing says whether it is: a server needs a moment to listen."""


def with_needed(names: Iterable[str], specs: Mapping[str, DaemonSpec]) -> set[str]:
    """Returns these daemons with all that they name in `after`, directly or not."""
    found, left = set(), list(names)
    while left:
        if (name := left.pop()) in specs and name not in found:
            found.add(name)
            left += specs[name].after
    return found


def has_taken_over(spec: DaemonSpec, copy: ListedDaemon, *, same_machine: bool) -> bool:
    """Returns True if the old copy of a daemon need not wait for this new one any longer.

    A copy that crashes on the machine of the old one may need its port or its files, so there both can't run."""
    if same_machine and (copy.restarts or copy.state in ("backing_off", "crash_looping")):
        return True
    if (copy.state, copy.intent) != ("running", "run"):
        return False
    if spec.health is not None or copy.health is not None:
        return copy.health == "healthy"
    return spec.readiness == "sd_notify" or (copy.age_ms or 0) >= UNCHECKED_MS


def last_stop_ms(spec: DaemonSpec, began_ms: int, deadline_ms: int) -> int:
    """Returns the time at which the old copy is stopped in any case, so that it has its grace period before the deadline of
    the drain, or half of the drain's time."""
    return deadline_ms - min(round(spec.grace_s * 1000), (deadline_ms - began_ms) // 2)
