"""Routes spec changes through one host, the coordinator, so that concurrent changes don't overwrite each other.

A host compares an `apply` with its own copy of the spec. Two hosts can therefore each accept a change at the same
moment, and the mesh keeps only one. If all clients use the same host, that host refuses the second change, which can be
retried.
"""

import asyncio
import logging
from copy import replace

from discovery.errors import QuarterdeckError
from tui.ops.apply_spec import ApplyResult, CurrentSpec, SpecTarget, send_spec
lazy from tui.keys.signers import Signer
lazy from tui.ops.condition import Condition

logger = logging.getLogger(__name__)

HOSTS_TRIED = 2
TIMEOUT_S = 8.0
"""Time for a host to respond, and to catch up with the spec that the client has read."""
POLL_S = 0.1
FINAL_CODES = ("superseded", "unconfirmed", "bad_spec", "old_build", "signing")
"""Refusals that another host would repeat."""


async def send_in_order(
    target: SpecTarget,
    current: CurrentSpec,
    text: str,
    signer: Signer,
    timeout_s: float,
    condition: Condition | None = None,
    *,
    is_edit: bool = False,
) -> ApplyResult:
    """Applies a spec through the coordinator, the host that all clients use so that changes don't conflict.

    Falls back to `target` if the coordinator can't commit the spec.
    """
    coordinator = await _find_coordinator(target, current)
    result = await send_spec(coordinator, current, text, signer, timeout_s, condition, is_edit=is_edit)
    is_not_committed = result["result"] in ("refused", "unreachable")
    if coordinator is not target and is_not_committed and result["code"] not in FINAL_CODES:
        # For example, that host's disk is full, or the key is restricted to direct connections.
        logger.debug("the coordinator failed with %s; using the connected node", result["code"])
        return await send_spec(target, current, text, signer, timeout_s, condition, is_edit=is_edit)
    return result


async def _find_coordinator(target: SpecTarget, current: CurrentSpec) -> SpecTarget:
    """Returns the host that orders changes to the spec: the responsive one with the lowest id, or else `target`."""
    running = [row for row in target.rows if row.is_host and row.state in ("alive", "degraded")]
    hosts = sorted((row for row in running if row.max_role in (None, "admin")), key=lambda row: row.id)
    for host in hosts[:HOSTS_TRIED]:
        if host.id == target.target:
            break
        candidate = replace(target, target=host.id)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await _catch_up(candidate, target, current)
        except (QuarterdeckError, TimeoutError) as error:
            logger.debug("%s can't commit the spec: %r", host.name, error)
        else:
            logger.debug("%s commits the spec", host.name)
            return candidate
    return target


async def _catch_up(candidate: SpecTarget, target: SpecTarget, current: CurrentSpec) -> None:
    """Waits until the spec `current` has reached `candidate`, or is no longer the active spec on `target`."""
    while True:
        response = await candidate.request_spec(TIMEOUT_S)
        if (response["op_id"] or "") == current.op_id:
            return
        latest = await target.request_spec(TIMEOUT_S)
        if (latest["op_id"] or "") != current.op_id:
            return
        await asyncio.sleep(POLL_S)
