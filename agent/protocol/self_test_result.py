"""The result of a node's self-test, and its file in the node's folder."""

from pathlib import Path

import msgspec

SELF_TEST_FILE = "self-test.json"


class SelfTestResult(msgspec.Struct, frozen=True):
    """The outcome of an agent's self-test. `reason` is None if the test passed, and `build` is the agent's build."""

    ok: bool
    reason: str | None
    at_ms: int
    build: str


def last_self_test(folder: Path) -> SelfTestResult | None:
    """Returns the result stored in a node's folder, or None if it is missing or unreadable."""
    try:
        return msgspec.json.decode((folder / SELF_TEST_FILE).read_bytes(), type=SelfTestResult)
    except OSError, ValueError, msgspec.MsgspecError:
        return None
