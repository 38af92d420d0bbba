"""Orders a daemon's snapshots by version, and chooses the snapshot to restore. Pure.

Versions use counters instead of timestamps, because the clocks of two hosts may differ by hours.
"""

from collections.abc import Iterable, Sequence

import msgspec

from discovery.errors import RemoteError

UNRESPONSIVE_WAIT_S = 15.0
"""Time that a daemon's start waits for unresponsive nodes, which may have the newest snapshot.

Dead nodes are detected sooner, and are then no longer queried.
"""
_LIMIT = 2**64


class SnapshotVersion(msgspec.Struct, frozen=True, order=True):
    """Version of one snapshot. The greatest is the newest, compared field by field."""

    start: int = 0
    """Start counter of the daemon. Each start increments the value in the restored snapshot."""
    node: int = 0
    """Id of the node that started the daemon. Breaks the tie if both sides of a network partition started it."""
    number: int = 0
    """Number of snapshots saved since the daemon started."""

    def next_start(self, node: int) -> SnapshotVersion:
        """Returns the first snapshot version of a new daemon instance that `node` starts from this snapshot."""
        return SnapshotVersion(self.start + 1, node)

    def next_snapshot(self) -> SnapshotVersion:
        """Returns the version of the next snapshot that the same daemon process saves."""
        return SnapshotVersion(self.start, self.node, self.number + 1)

    def replaced_by(self, other: SnapshotVersion) -> bool:
        """Returns True if `other` comes from a later instance of the daemon."""
        return (self.start, self.node) < (other.start, other.node)

    def encode(self) -> list[int]:
        return [self.start, self.node, self.number]

    @classmethod
    def decode(cls, encoded: object) -> SnapshotVersion:
        """Decodes a version from its wire form, a list of three integers. Raises RemoteError if it is invalid."""
        match encoded:
            case [int(start), int(node), int(number)]:
                if all(0 <= value < _LIMIT for value in (start, node, number)):
                    return cls(start, node, number)
        raise RemoteError("version: three numbers expected")


class SnapshotReport(msgspec.Struct, frozen=True):
    """The newest snapshot of a daemon that one node has."""

    node: int
    version: SnapshotVersion | None
    runs: bool = False
    """True if the daemon is running on that node and saves snapshots, so it will save a newer one when it exits."""
    age_ms: int = 0


class Wait(msgspec.Struct, frozen=True):
    """The result of `choose_snapshot` if the daemon can't start yet."""

    runs_on: int | None
    """Id of the node that is still running the daemon, or None if the wait is for unresponsive nodes."""


def choose_snapshot(
    own: SnapshotVersion | None, reports: Iterable[SnapshotReport], silent: Sequence[int], waited_s: float
) -> Wait | SnapshotReport | None:
    """Returns the report with the newest snapshot, or None if no snapshot is newer than `own`.

    Returns `Wait` while the daemon runs elsewhere, and for a limited time if any nodes (`silent`) didn't respond.
    """
    all_reports = list(reports)
    running = [report for report in all_reports if report.runs]
    if running:
        return Wait(max(running, key=_version).node)
    if silent and waited_s < UNRESPONSIVE_WAIT_S:
        return Wait(None)

    newest = max(all_reports, key=_version, default=None)
    if newest is not None and _version(newest) > (own or SnapshotVersion()):
        return newest
    return None


def _version(report: SnapshotReport) -> SnapshotVersion:
    return report.version or SnapshotVersion()
