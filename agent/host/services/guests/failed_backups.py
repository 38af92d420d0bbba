"""Remembers which backup tasks of a hypervisor have failed, and builds their service rows. Pure."""

from collections.abc import Collection, Sequence

from agent.host.services.expectations import Expectations, TrackedService
from agent.host.services.guests.guest import Backup
from agent.host.services.guests.guest_expectations import Moment
from agent.host.services.service import Service
from agent.text.masking import Source, mask
from discovery.time_units import HOUR_S
from discovery.wording import some_names

NAME = "vzdump"
"""Name of the row for tasks with several guests. A task with one guest has the row `vzdump-ID`."""
RECOVERY_SHOWN_S = HOUR_S
"""Time for which a row outlasts its failure, so that the alert can tell a recovery from a removal."""


class FailedBackups:
    """Tracks a hypervisor's failed backups, until the affected guests are backed up or leave this host.

    Failures are stored as `ROW NAME/GUEST ID`. The id is empty if a backup of several guests failed as a whole.
    """

    def __init__(self, engine: str, expectations: Expectations) -> None:
        self._engine = engine
        self._source = f"failed backups {engine}"
        self._last_source = f"last backup {engine}"
        self._expectations = expectations
        self._recovered_s: dict[str, float] = {}

    @property
    def last_id(self) -> str | None:
        """Id of the last backup that was evaluated; empty if there was none, and None before the first update."""
        return next(iter(self._expectations.remembered(self._last_source)), None)

    def update(self, backups: Sequence[Backup], guest_ids: Collection[str], now: Moment) -> None:
        """Records the results of the backups after `last_id`. The first call ignores them, as they predate monitoring."""
        failures = dict(self._expectations.remembered(self._source))
        for backup in backups if self.last_id is not None else ():
            saved = _saved_guests(backup, guest_ids)
            for key in list(failures):
                name, _, guest_id = key.partition("/")
                if guest_id in saved:
                    del failures[key]
                    self._recovered_s[name] = now.boottime_s
            name = f"{NAME}-{backup.guest_id}" if backup.guest_id else NAME
            for guest_id, error in backup.failed.items():
                # A job also fails for a deleted guest that it still lists.
                key = f"{name}/{guest_id if guest_id in guest_ids else backup.guest_id}"
                failures[key] = TrackedService(now.boot.id, True, missing=mask(Source.QUOTED_LOG, error))

        current = {key: each for key, each in failures.items() if key.partition("/")[2] in ("", *guest_ids)}
        self._expectations.replace(self._source, current)
        if backups or self.last_id is None:
            last_id = backups[-1].id if backups else ""
            self._expectations.replace(self._last_source, {last_id: TrackedService(now.boot.id, True)})
        self._recovered_s = {
            name: at_s for name, at_s in self._recovered_s.items() if now.boottime_s - at_s < RECOVERY_SHOWN_S
        }

    def rows(self) -> list[Service]:
        """Returns the rows of the backups that have failed, or have just recovered."""
        rows = {name: self._row(name, None) for name in self._recovered_s}
        missed: dict[str, list[str]] = {}
        for key, verdict in self._expectations.verdicts(self._source).items():
            name, _, guest_id = key.partition("/")
            missed.setdefault(name, []).extend(filter(None, [guest_id]))
            subject = f"the backup of guest {some_names(missed[name])}" if missed[name] else "a backup"
            rows[name] = self._row(name, f"{subject} failed: {verdict.reason}")
        return list(rows.values())

    def dismiss(self, name: str) -> None:
        """Forgets the failures of the backup row `name`, because an operator expects no further backup."""
        failures = self._expectations.remembered(self._source)
        kept = {key: each for key, each in failures.items() if key.partition("/")[0] != name}
        self._expectations.replace(self._source, kept)
        self._recovered_s.pop(name, None)

    def _row(self, name: str, failure: str | None) -> Service:
        return Service(
            name=name,
            kind="guest",
            state="failed" if failure else "stopped",
            reason=failure,
            bad=bool(failure),
            last_run="failed" if failure else "succeeded",
            engine=self._engine,
            guest_id=name,
        )


def _saved_guests(backup: Backup, guest_ids: Collection[str]) -> Collection[str]:
    """Returns the ids of the guests that a backup has saved. The id "" means that a multi-guest backup succeeded."""
    if not backup.has_succeeded:
        return backup.saved
    if backup.guest_id:
        return [backup.guest_id]
    return ["", *(backup.saved or guest_ids)]
