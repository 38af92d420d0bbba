"""Tests which snapshot a daemon starts from."""

from itertools import pairwise, permutations, product

import pytest

from agent.storage.snapshot_version import (
    UNRESPONSIVE_WAIT_S,
    SnapshotReport,
    SnapshotVersion,
    Wait,
    choose_snapshot,
)
from discovery.errors import RemoteError

A, B, C = 1, 2, 3
OLD, NEW = SnapshotVersion(4, B, 9), SnapshotVersion(5, A, 0)


def test_newest_version_is_of_the_last_start_then_the_last_snapshot() -> None:
    by_age = [
        SnapshotVersion(),
        SnapshotVersion(1, B, 7),
        SnapshotVersion(2, A, 90),
        SnapshotVersion(2, B, 1),
        SnapshotVersion(2, B, 2),
        SnapshotVersion(2, B, 2).next_start(A),
        SnapshotVersion(2, B, 2).next_start(A).next_snapshot(),
    ]
    assert by_age == sorted(by_age)
    assert [left.replaced_by(right) for left, right in pairwise(by_age)] == [
        *(True, True, True, False, True, False)
    ]


@pytest.mark.parametrize(
    ("own", "reports", "silent", "waited_s", "chosen"),
    [
        (None, [], [], 0, None),
        (OLD, [SnapshotReport(B, None)], [], 0, None),
        (None, [SnapshotReport(B, OLD)], [], 0, SnapshotReport(B, OLD)),
        (OLD, [SnapshotReport(B, OLD)], [], 0, None),
        (OLD, [SnapshotReport(B, NEW), SnapshotReport(C, OLD)], [], 0, SnapshotReport(B, NEW)),
        (NEW, [SnapshotReport(B, OLD)], [], 0, None),
        (NEW, [SnapshotReport(B, OLD, runs=True)], [], 99, Wait(B)),
        (None, [SnapshotReport(B, None, runs=True)], [], 0, Wait(B)),
        (OLD, [SnapshotReport(B, NEW)], [C], 0, Wait(None)),
        (OLD, [SnapshotReport(B, NEW)], [C], UNRESPONSIVE_WAIT_S, SnapshotReport(B, NEW)),
    ],
)
def test_daemon_starts_from_the_newest_snapshot_once_it_runs_nowhere_else(
    own: SnapshotVersion | None,
    reports: list[SnapshotReport],
    silent: list[int],
    waited_s: float,
    chosen: Wait | SnapshotReport | None,
) -> None:
    assert choose_snapshot(own, reports, silent, waited_s) == chosen


def test_all_nodes_choose_the_same_snapshot_in_whatever_order_the_answers_come() -> None:
    versions = [
        SnapshotVersion(start, node, number) for start, node, number in product((1, 2), (A, B), (0, 5))
    ]
    for order in permutations(versions, 3):
        found = choose_snapshot(None, [SnapshotReport(C, version) for version in order], [], 0)
        assert isinstance(found, SnapshotReport) and found.version == max(order)


@pytest.mark.parametrize("given", [None, [], [1, 2], [1, 2, -3], [1, 2, 2**64], [1, "2", 3], {"start": 1}])
def test_version_in_a_message_is_checked(given: object) -> None:
    assert SnapshotVersion.decode(NEW.encode()) == NEW
    with pytest.raises(RemoteError):
        SnapshotVersion.decode(given)
