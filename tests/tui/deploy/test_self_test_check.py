"""The line of `qd doctor` for a node's last self-test."""

import pytest

from tui.deploy.self_test_check import self_test_verdict

PASSED = {"ok": True, "reason": None, "at_ms": 1_700_000_000_000, "build": "aaa"}
FAILED = {**PASSED, "ok": False, "reason": "sh: exit 3"}


@pytest.mark.parametrize(
    ("reported", "build", "ok", "text"),
    [
        (PASSED, "aaa", True, "started a program at 2023-11-1"),
        (FAILED, "aaa", False, "can't run programs there: sh: exit 3"),
        (PASSED, "bbb", None, "with build aaa, but build bbb runs now"),
        (FAILED, "bbb", None, "failed (sh: exit 3)"),
        (None, "aaa", None, "not run yet"),
        (PASSED, None, True, "started a program"),
        (PASSED, "bbb", None, "passed at"),
        ({"ok": "yes"}, "aaa", None, "can't be read"),
        ({**PASSED, "at_ms": 2**62}, "aaa", True, "started a program"),
    ],
)
def test_result_counts_only_for_the_build_that_runs(
    reported: object, build: str, ok: bool | None, text: str
) -> None:
    verdict = self_test_verdict(reported, build)
    assert verdict[0] is ok and text in verdict[1]
