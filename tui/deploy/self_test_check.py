"""Checks of `qd doctor`: the result of a node's self-test in words."""

from __future__ import annotations

import msgspec

from agent.core.formatting import date
from agent.core.self_test_result import SelfTestResult
from discovery.levels import too_old

Verdict = tuple[bool | None, str]
"""`ok` and `text` of a check."""

OLDER: Verdict = None, too_old(to="test itself")
NOT_RUN: Verdict = None, "has none yet; run `qd deploy` for its host, or `qd doctor --self-test` there"


def self_test_verdict(reported: object, build: str | None) -> Verdict:
    """Returns the check for the result that a node has reported. `build` is the one that it runs now."""
    if reported is None:
        return NOT_RUN
    try:
        result = msgspec.convert(reported, SelfTestResult)
    except msgspec.ValidationError:
        return None, "unknown, as the node's answer can't be read"
    when = date(result.at_ms)
    if build not in (None, result.build):
        outcome = "passed" if result.ok else f"failed ({result.reason})"
        return None, (
            f"{outcome} at {when} with build {result.build}, but build {build} runs now; "
            "run `qd doctor --self-test` on its host"
        )
    if result.ok:
        return True, f"started a program at {when}"
    return False, (
        f"failed at {when}, so `qd run` won't work there: {result.reason}; "
        "when that is mended, run `qd doctor --self-test` on its host"
    )
