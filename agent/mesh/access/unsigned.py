"""Writes audit records for actions that a client requested without a signed op."""

import os

from agent.chain.admin.audit_rows import ACCEPTED_KIND
from agent.context.node_context import NodeContext
from agent.protocol.ops.message import new_ulid
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text


def record_unsigned(context: NodeContext, action: str, by: str, detail: str) -> None:
    """Records an action in the journal as an accepted and completed op, so that it appears in the audit log."""
    at_ms = wall_ms()
    op_fields = {
        "op_id": new_ulid(at_ms, os.urandom(10)),
        "op": action,
        "target": id_text(context.id),
        "operator": by,
    }
    context.journal.append(ACCEPTED_KIND, {**op_fields, "command": detail}, at_ms=at_ms)
    context.journal.append("control.result", {**op_fields, "result": "done", "reason": None}, at_ms=at_ms)
