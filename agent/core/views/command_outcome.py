"""Tells from the record of a remote command how it ended.

A command that ran is recorded as `done`, whatever its exit status. The status stands at the end of the reason, in the
records of all versions.
"""

from __future__ import annotations

import re

TIMED_OUT = "ended at its time limit; its outcome is unknown"
"""Reason of a command that took too long."""
_END = re.compile(r"(?:^|: )exit (\d+)\Z")


def exit_status(op: str, reason: str) -> int | None:
    """Returns the exit status of a recorded command; None if it has none, and for all other ops."""
    found = _END.search(reason) if op == "run" else None
    return int(found[1]) if found else None


def failure_text(op: str, reason: str) -> str:
    """Returns `exit 100` or `timed out` for a recorded command that failed; empty for all others."""
    if op == "run" and reason.endswith(TIMED_OUT):
        return "timed out"
    status = exit_status(op, reason)
    return f"exit {status}" if status else ""
