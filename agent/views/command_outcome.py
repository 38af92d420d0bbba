"""Reads a remote command's exit status from an audit record or an event.

Any command that ran is recorded as `done`, even if it failed. The record also has an exit `status` or an error
`code`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.core.api.audit import AuditRecord
    from agent.core.api.events import Event


def exit_status(row: AuditRecord | Event) -> int | None:
    """Returns the exit status of a recorded command; None if it has none, and for all other ops."""
    status = row.get("status")
    return status if row.get("op") == "run" and isinstance(status, int) else None


def failure_text(row: AuditRecord | Event) -> str:
    """Returns `exit 100` or `timed out` for a recorded command that failed; empty for all others."""
    status = exit_status(row)
    if status is None and row.get("op") == "run" and row.get("code") == "timed_out":
        return "timed out"
    return f"exit {status}" if status else ""
