"""Records of what an op causes on a host later: the steps of a job, an order that is obeyed, an undo.

The audit and the changes of a host list them beside the ops that the host got directly.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from agent.process.event_log import wall_ms

if TYPE_CHECKING:
    from agent.chain.journal.journal import Journal

EFFECT_KIND = "control.effect"


def record_effect(
    journal: Journal,
    op: str,
    op_id: str,
    by: str,
    result: str | None,
    reason: str | None = None,
    command: str = "",
    **ending: object,
) -> None:
    """Records that `op` was done here because of the signed op `op_id`. One that takes time is recorded at its start,
    without a result, and again at its end. `ending`: the `status` and `code` of a command."""
    body = {"op": op, "op_id": op_id, "operator": by, "command": command, "result": result, "reason": reason}
    journal.append(EFFECT_KIND, body | ending, at_ms=wall_ms())


def effect_key(body: Mapping[str, object]) -> str:
    """Returns what the records of one effect have in common."""
    return f"{body.get('op_id')} {body.get('op')}"
