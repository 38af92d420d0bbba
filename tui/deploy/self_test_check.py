"""Formats a node's self-test result as a check of `qd doctor`."""

import msgspec

from agent.protocol.self_test_result import SelfTestResult
from agent.text.formatting import date

type Verdict = tuple[bool | None, str]
"""The result of a `qd doctor` check: passed, failed or unknown (None), and the message."""

NOT_RUN: Verdict = None, "not run yet; run `qd deploy` for its host, or `qd doctor --self-test` there"


def self_test_verdict(reported: object, build: str | None) -> Verdict:
    """Converts a node's reported self-test result to a `qd doctor` result. `build` is the node's current build."""
    if reported is None:
        return NOT_RUN
    try:
        result = msgspec.convert(reported, SelfTestResult)
    except msgspec.ValidationError:
        return None, "unknown, because the node's response can't be read"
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
        f"failed at {when}, so the agent can't run programs there: {result.reason}; "
        "after fixing that, run `qd doctor --self-test` on its host"
    )
