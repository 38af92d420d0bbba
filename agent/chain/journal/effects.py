"""Journal records for the delayed effects of an op on a host, such as job steps, queued orders and rollbacks.

The audit log and a host's change history list them next to the ops that the host received directly.
"""

from collections.abc import Mapping

from agent.system.runtime.event_log import wall_ms
lazy from agent.chain.journal.journal import Journal

EFFECT_KIND = "control.effect"


def record_effect(
    journal: Journal,
    op: str,
    op_id: str,
    by: str,
    result: str | None,
    reason: str | None = None,
    command: str = "",
    **exit_fields: object,
) -> None:
    """Records that the action `op` ran on this host as a result of the signed op `op_id`.

    A long action is recorded twice: at its start without a result, and at its end. `exit_fields` are a command's
    `status` and `code`.
    """
    body = {"op": op, "op_id": op_id, "operator": by, "command": command, "result": result, "reason": reason}
    journal.append(EFFECT_KIND, body | exit_fields, at_ms=wall_ms())


def effect_key(body: Mapping[str, object]) -> str:
    """Returns the key that pairs the start record of an effect with its end record."""
    return f"{body.get('op_id')} {body.get('op')}"
