"""The verdict on a check, for every mix of results."""

import pytest

from agent.checks.reports import Probed
from agent.checks.verdict import evaluate_results

RESULTS = {
    "+": Probed(0, 0, False, 1.0),
    "1": Probed(0, 1, False, 1.0, "502"),
    "x": Probed(0, 2, False, 1.0, "502"),
    "t": Probed(0, 7, False, 1.0, "no answer"),
    "e": Probed(0, 3, False, 1.0, "502", failing_from=6),
    "E": Probed(0, 3, True, 1.0, "502", failing_from=6),
    "n": Probed(0, 0, True, 1.0),
    "f": Probed(0, 1, True, 1.0, "502"),
    "l": Probed(0, 2, False, 1.0, "no answer", line_down=True),
    "u": Probed(0, 1, True, 0.0, "no right to ping", unable=True),
}
"""Good, failed once, failing in two ways, failed less often than `failures` (after good probes, and from the start),
a good and a failed first probe, a line that is down, unable to probe."""


@pytest.mark.parametrize(
    ("letters", "was_down", "state", "reason"),
    [
        ("", False, "unknown", ""),
        ("nf", False, "pending", ""),
        ("+n", False, "up", ""),
        ("111", False, "up", ""),
        ("e++", False, "up", ""),
        ("ee+", False, "up", "failing, but not yet 6 times in a row: 502"),
        ("EEE", False, "pending", "failing, but not yet 6 times in a row: 502"),
        ("x+", False, "partial", "only from a: 502"),
        ("xx++", False, "partial", "only from a, b: 502"),
        ("x", False, "down", "down from a: 502"),
        ("xx+", False, "down", "down from 2 of 3 hosts: 502"),
        ("xtx", False, "down", "down from 3 of 3 hosts: 502; from b: no answer"),
        ("ll+", False, "up", ""),
        ("ll", True, "unknown", "the uplink of a, b is down, or all public targets are: no answer"),
        ("u", False, "unknown", "a can't probe: no right to ping"),
        ("xff", False, "pending", ""),
        ("xff", True, "down", "down from a: 502"),
        ("xnn", True, "partial", "only from a: 502"),
    ],
)
def test_verdict_follows_the_majority_of_the_results_that_count(
    letters: str, was_down: bool, state: str, reason: str
) -> None:
    results = [(host, RESULTS[letter]) for host, letter in zip("abcd", letters, strict=False)]
    assert evaluate_results(results, was_down=was_down)[:2] == (state, reason)
