"""Puts into the audit what a login had this host do without a signed op."""

from __future__ import annotations

import os

from agent.chain.admin.audit_rows import ACCEPTED_KIND
from agent.context.node_context import NodeContext
from agent.core.ops.message import new_ulid
from agent.process.event_log import wall_ms
from discovery.identity import id_text


def record_unsigned(context: NodeContext, what: str, by: str, detail: str) -> None:
    """Writes the two records that a finished op has in the journal."""
    at_ms = wall_ms()
    about = {
        "op_id": new_ulid(at_ms, os.urandom(10)),
        "op": what,
        "target": id_text(context.id),
        "operator": by,
    }
    context.journal.append(ACCEPTED_KIND, {**about, "command": detail}, at_ms=at_ms)
    context.journal.append("control.result", {**about, "result": "done", "reason": None}, at_ms=at_ms)
