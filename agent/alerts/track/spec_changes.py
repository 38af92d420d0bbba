"""Briefly pauses notifications after a new spec may have stopped monitoring something. Pure.

The spec's routes apply at once, but the alert about a removed check or an ignored disk resolves only a few polls later.
Without a pause, the new routes would send that obsolete alert to contacts that it was never meant for.
"""

import logging
from collections.abc import Sequence

from agent.alerts.records.alert_record import Alert
from agent.alerts.records.moment import Now
from agent.spec.builtin_alerts import BUILTIN
from agent.spec.spec_file import CheckSpec, DaemonSpec, FleetSpec

logger = logging.getLogger(__name__)

SETTLE_MS = 30_000
"""Time in which hosts apply a spec, and the sender confirms that a row is gone."""


class SpecChanges:
    def __init__(self) -> None:
        self._spec: FleetSpec | None = None
        self._changed_ms = 0
        self._new_rules: set[str] = set()
        """Names of the rules that the spec behind the pause has added, or given another `when`."""

    def note(self, spec: FleetSpec, now: Now) -> None:
        """Records a new spec, and briefly pauses notifications if the spec may have made firing alerts obsolete."""
        previous = self._spec
        self._spec = spec
        # A running pause isn't extended, so that frequent changes can't hold notifications forever.
        is_paused = self._changed_ms <= now.ms < self._changed_ms + SETTLE_MS
        if previous is not None and not is_paused and _may_remove_subjects(previous, spec):
            logger.debug("the new spec may resolve alerts; pausing their notifications for %d ms", SETTLE_MS)
            self._changed_ms = now.ms
            self._new_rules = {name for name, _ in _conditions(spec).items() - _conditions(previous).items()}

    def settled_ms(self, alert: Alert) -> int:
        """Returns until when the alert's notifications should wait after a spec change, or 0 if they needn't.

        The wait gives the alert time to resolve, in case the new spec no longer monitors its subject.
        """
        # A new rule fires after the change, but at first for rows from before it.
        may_be_outdated = alert.began_ms <= self._changed_ms or alert.name in self._new_rules
        return self._changed_ms + SETTLE_MS if may_be_outdated else 0


def _may_remove_subjects(old: FleetSpec, new: FleetSpec) -> bool:
    has_lost_entry = not _keeps_all(old.check, new.check) or not _keeps_all(old.daemon, new.daemon)
    # Only rules that stay matter, because the alerts of a removed rule resolve at once.
    old_conditions = _conditions(old)
    new_conditions = _conditions(new)
    staying = (old_conditions.keys() & new_conditions.keys()) | BUILTIN.keys()
    has_changed_rule = any(old_conditions.get(name) != new_conditions.get(name) for name in staying)
    return has_lost_entry or has_changed_rule or old.host != new.host


def _keeps_all(old: Sequence[CheckSpec | DaemonSpec], new: Sequence[CheckSpec | DaemonSpec]) -> bool:
    by_name = {entry.name: entry for entry in new}
    return all(by_name.get(entry.name) == entry for entry in old)


def _conditions(spec: FleetSpec) -> dict[str, str | None]:
    return {alert.name: alert.when for alert in spec.alert}
