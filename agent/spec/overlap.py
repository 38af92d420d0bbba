"""Decides when a draining node may stop a daemon: normally once its replacement on another node is healthy. Pure."""

from collections.abc import Iterable, Mapping

from agent.protocol.lists.daemons import ListedDaemon
from agent.spec.placement import is_bound_to_node, wanted_count
from agent.spec.spec_file import DaemonSpec

UNCHECKED_MS = 2_000
"""Time after which a new instance without a health check counts as healthy. A server needs a moment to listen."""


def is_single(spec: DaemonSpec) -> bool:
    """Returns True if a daemon has `count = 1` and can fail over. Its old instance must stop before the new one starts."""
    return wanted_count(spec) == 1 and not is_bound_to_node(spec)


def may_overlap(spec: DaemonSpec, specs: Mapping[str, DaemonSpec]) -> bool:
    """Returns True if a daemon may keep running on a draining node until its replacement elsewhere is healthy.

    The daemon's dependencies would keep running too, so none of them may be limited to a single instance.
    """
    kept = with_dependencies([spec.name], specs)
    return not is_bound_to_node(spec) and not any(is_single(specs[name]) for name in kept)


def with_dependencies(names: Iterable[str], specs: Mapping[str, DaemonSpec]) -> set[str]:
    """Returns the given daemons and their transitive `after` dependencies."""
    visited = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        if name in specs and name not in visited:
            visited.add(name)
            pending += specs[name].after
    return visited


def may_stop_old_instance(spec: DaemonSpec, copy: ListedDaemon, *, same_machine: bool) -> bool:
    """Returns True if a daemon's old instance may stop, given the state of its replacement `copy`."""
    # A replacement that crashes on the same machine may need the old instance's port or files.
    if same_machine and (copy.restarts or copy.state in ("backing_off", "crash_looping")):
        return True
    if (copy.state, copy.intent) != ("running", "run"):
        return False
    if spec.health is not None or copy.health is not None:
        return copy.health == "healthy"
    return spec.readiness == "sd_notify" or (copy.age_ms or 0) >= UNCHECKED_MS


def last_stop_ms(spec: DaemonSpec, began_ms: int, deadline_ms: int) -> int:
    """Returns the time at which a drained node stops a daemon even without a healthy replacement.

    This is the daemon's grace period before the drain's deadline, but no earlier than halfway through the drain.
    """
    return deadline_ms - min(round(spec.grace_s * 1000), (deadline_ms - began_ms) // 2)
