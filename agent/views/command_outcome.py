"""Reads a remote command's exit status from an audit record or an event.

Any command that ran is recorded as `done`, even if it failed. The record also has an exit `status` or an error
`code`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.core.api.audit import AuditRecord
    from agent.core.api.events import Event

_LEGACY_OUTCOME = re.compile(r"(?:^|: )exit (\d+)\Z|(ended at its time limit; its outcome is unknown)\Z")
"""Matches the exit status or timeout at the end of a reason, the only place where versions up to 0.3.0 record them."""


def _read_outcome(row: AuditRecord | Event) -> tuple[int | None, bool]:
    """Returns (exit status, timed out), where the status is None if the record has none."""
    if row.get("op") != "run":
        return None, False
    status = row.get("status")
    if isinstance(status, int):
        return status, False
    code = row.get("code")
    if code:
        return None, code == "timed_out"

    match = _LEGACY_OUTCOME.search(str(row.get("reason")))
    if match is None:
        return None, False
    status_text, timeout_text = match.groups()
    return int(status_text) if status_text else None, bool(timeout_text)


def exit_status(row: AuditRecord | Event) -> int | None:
    """Returns the exit status of a recorded command; None if it has none, and for all other ops."""
    status, _ = _read_outcome(row)
    return status


def failure_text(row: AuditRecord | Event) -> str:
    """Returns `exit 100` or `timed out` for a recorded command that failed; empty for all others."""
    status, timed_out = _read_outcome(row)
    if timed_out:
        return "timed out"
    return f"exit {status}" if status else ""
