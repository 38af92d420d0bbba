"""Confirms changes made with `--confirm`, which hosts would otherwise roll back."""

import asyncio
import logging
from collections.abc import Sequence

from agent.mesh.network.banner_check import RECHECK_TIMEOUT_S, lockout_text, reachable_endpoints
from agent.protocol.api.commands import ExecItem
from agent.protocol.api.operations import Outcome
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.unconfirmed import ListedUnconfirmed
from tui.ops.exec_many import MAX_CONCURRENT_STARTS, RESPONSE_TIMEOUT_S, exec_on
from tui.ops.op_result import SUCCESS_RESULTS
from tui.ops.sender import Target
lazy from agent.system.home import Home
lazy from tui.client.client import Client
lazy from tui.keys.signers import Signer
lazy from tui.ops.apply_spec import find_target, read_current, send_spec
lazy from tui.ops.spec_files import save_copy

logger = logging.getLogger(__name__)


def _with_outcome(changes: Sequence[ListedUnconfirmed], outcome: Outcome) -> list[Row]:
    return [{**change.data, **outcome} for change in changes]


def signed_by(changes: Sequence[ListedUnconfirmed], signer: Signer) -> list[ListedUnconfirmed]:
    """Returns the changes that one of this operator's keys has signed."""
    keys = {key.fingerprint for key in (signer, *getattr(signer, "others", ()))}
    return [change for change in changes if change.fingerprint in keys]


async def confirm_changes(
    client: Client,
    changes: Sequence[ListedUnconfirmed],
    signer: Signer,
    *,
    force: bool = False,
    home: Home | None = None,
) -> list[Row]:
    """Confirms the changes on their nodes, and returns the rows with `result`, `reason` and `code` added.

    Unless `force` is set, each host must still be reachable on the ports that were open before the change. A spec is
    confirmed for all nodes together, and a copy is saved in `home`.
    """
    confirmed: list[Row] = []
    for mesh in dict.fromkeys(str(change.mesh) for change in changes):
        mesh_changes = [change for change in changes if change.mesh == mesh]
        confirmed += await _confirm_in_mesh(await client.in_mesh(mesh), mesh_changes, signer, force, home)
    return confirmed


async def _confirm_in_mesh(
    client: Client, changes: Sequence[ListedUnconfirmed], signer: Signer, force: bool, home: Home | None
) -> list[Row]:
    specs: list[ListedUnconfirmed] = []
    by_node: dict[str, list[ListedUnconfirmed]] = {}
    for change in changes:
        if change.op == "apply":
            specs.append(change)
        else:
            by_node.setdefault(str(change.node_id), []).append(change)
    start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)
    rows_per_node = await asyncio.gather(
        *(
            _confirm_on_node(client, node_changes, signer, force, start_slots)
            for node_changes in by_node.values()
        )
    )
    node_rows = [row for rows in rows_per_node for row in rows]
    return node_rows + await _confirm_spec(client, specs, signer, home)


async def _confirm_on_node(
    client: Client,
    changes: Sequence[ListedUnconfirmed],
    signer: Signer,
    force: bool,
    start_slots: asyncio.Semaphore,
) -> list[Row]:
    """Confirms the pending changes of one node, so that it doesn't roll them back.

    Unless `force` is set, refuses if this machine can no longer reach a port that it reached before the changes.
    """
    first = changes[0]
    mesh = str(first.mesh)
    # The node has just listed its changes, so it counts as alive.
    target = Target(str(first.node_id), str(first.node), mesh, "alive", None, client.for_mesh(mesh))
    fields: dict[str, object] = {"ids": sorted({change.id for change in changes})}
    if force:
        fields["force"] = True
    else:
        endpoints = dict.fromkeys(way for change in changes for way in change.ways_in or ())
        still_open = await reachable_endpoints(endpoints, RECHECK_TIMEOUT_S)
        closed = [endpoint for endpoint in endpoints if endpoint not in still_open]
        if closed:
            logger.debug("not confirming on %s: %d endpoints are unreachable", target.name, len(closed))
            reason = lockout_text(closed, "this machine")
            return _with_outcome(changes, Outcome(result="refused", reason=reason, code="locked_out"))
    result = await exec_on("confirm", target, signer, fields, _discard_output, start_slots)
    return _with_outcome(
        changes, Outcome(result=result["result"], reason=result["reason"], code=result["code"])
    )


async def _confirm_spec(
    client: Client, changes: Sequence[ListedUnconfirmed], signer: Signer, home: Home | None
) -> list[Row]:
    """Confirms a pending spec, so that the mesh doesn't roll it back.

    This applies the same text again without the `confirm` argument.
    """
    if not changes:
        return []
    target = await find_target(client, await client.nodes(client.mesh), client.mesh)
    current = await read_current(target, RESPONSE_TIMEOUT_S)
    outcome: Outcome
    if current.text is None or current.unconfirmed is None or current.unconfirmed.get("id") != changes[0].id:
        outcome = {"result": "refused", "reason": "the previous spec is active again", "code": "too_late"}
    else:
        result = await send_spec(target, current, current.text, signer, RESPONSE_TIMEOUT_S)
        outcome = {"result": result["result"], "reason": result["reason"], "code": result["code"]}
        if result["result"] in SUCCESS_RESULTS:
            outcome["reason"] = save_copy(home, target.mesh, current.text) or result["reason"]
    return _with_outcome(changes, outcome)


async def _discard_output(item: ExecItem) -> None:
    """Discards a stream item, because a confirmation has no output to show."""
