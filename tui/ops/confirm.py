"""Changes that hosts undo by themselves unless they are confirmed: lists and confirms them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from agent.core.api.commands import ExecItem
from agent.core.api.operations import Challenge, Outcome
from agent.core.lists.list_spec import Row
from agent.core.lists.unconfirmed import UNCONFIRMED, ListedUnconfirmed
from agent.mesh.network.greeting import AGAIN_S, lockout_text, open_ways
from discovery.levels import NEW_CONNECTIONS, supports
from tui.ops.exec_many import ANSWER_S, BEGINNING, exec_on
from tui.ops.op_result import TAKEN
from tui.ops.sender import Target

if TYPE_CHECKING:
    from agent.process.home import Home
    from tui.client.client import Client
    from tui.keys.signers import Fields, Signer


class _Change(NamedTuple):
    """A row of the list `unconfirmed`, decoded and as it was received."""

    listed: ListedUnconfirmed
    row: Row


def _decode(rows: Sequence[Row]) -> list[_Change]:
    return list(map(_Change, UNCONFIRMED.typed_rows(rows), rows))


def _with_outcome(changes: Sequence[_Change], outcome: Outcome) -> list[Row]:
    return [{**change.row, **outcome} for change in changes]


def signed_by(rows: Sequence[Row], signer: Signer) -> list[Row]:
    """Returns the changes that one of this operator's keys has signed."""
    keys = {key.fingerprint for key in (signer, *getattr(signer, "others", ()))}
    return [change.row for change in _decode(rows) if change.listed.fingerprint in keys]


async def confirm_changes(
    client: Client, rows: Sequence[Row], signer: Signer, *, force: bool = False, home: Home | None = None
) -> list[Row]:
    """Confirms these changes on each of their nodes. Returns the rows with `result`, `reason` and `code`. A spec is
    confirmed on all nodes or on none. Without `force` a host has to take the new connections that it took before.
    `home` gets a copy of a confirmed spec."""
    confirmed: list[Row] = []
    changes = _decode(rows)
    for mesh in dict.fromkeys(str(change.listed.mesh) for change in changes):
        of_mesh = [change for change in changes if change.listed.mesh == mesh]
        confirmed += await _confirm_in_mesh(await client.in_mesh(mesh), of_mesh, signer, force, home)
    return confirmed


async def _confirm_in_mesh(
    client: Client, changes: Sequence[_Change], signer: Signer, force: bool, home: Home | None
) -> list[Row]:
    specs: list[_Change] = []
    by_node: dict[str, list[_Change]] = {}
    for change in changes:
        if change.listed.op == "apply":
            specs.append(change)
        else:
            by_node.setdefault(str(change.listed.node_id), []).append(change)
    turns = asyncio.Semaphore(BEGINNING)

    async def confirm_on(node: str, there: Sequence[_Change]) -> list[Row]:
        first = there[0].listed
        mesh = str(first.mesh)
        # The node has just listed its changes, so it counts as alive.
        target = Target(node, str(first.node), mesh, "alive", None, client.for_mesh(mesh))
        ids = {"ids": sorted({change.listed.id for change in there})}

        def fields(challenge: Challenge) -> Fields:
            return {**ids, "force": True} if force and supports(challenge, NEW_CONNECTIONS) else ids

        ways = dict.fromkeys(way for change in there for way in change.listed.ways_in or () if not force)
        still_open = await open_ways(ways, AGAIN_S)
        if closed := [way for way in ways if way not in still_open]:
            reason = lockout_text(closed, "this machine")
            return _with_outcome(there, Outcome(result="refused", reason=reason, code="locked_out"))
        result = await exec_on("confirm", target, signer, fields, _ignore, turns)
        return _with_outcome(
            there, Outcome(result=result["result"], reason=result["reason"], code=result["code"])
        )

    done = await asyncio.gather(*(confirm_on(node, there) for node, there in by_node.items()))
    return [row for found in done for row in found] + await _confirm_spec(client, specs, signer, home)


async def _confirm_spec(
    client: Client, changes: Sequence[_Change], signer: Signer, home: Home | None
) -> list[Row]:
    """Confirms the spec on trial: applies it again, without a condition. So versions that know no trial can read it, too."""
    if not changes:
        return []
    from tui.ops.apply_spec import find_target, read_current, send_spec
    from tui.ops.spec_files import save_copy

    goal = await find_target(client, await client.nodes(client.mesh), client.mesh)
    now = await read_current(goal, ANSWER_S)
    outcome: Outcome
    if now.text is None or now.unconfirmed is None or now.unconfirmed.get("id") != changes[0].listed.id:
        outcome = {"result": "refused", "reason": "the previous spec is active again", "code": "too_late"}
    else:
        result = await send_spec(goal, now, now.text, signer, ANSWER_S)
        outcome = {"result": result["result"], "reason": result["reason"], "code": result["code"]}
        if result["result"] in TAKEN:
            outcome["reason"] = save_copy(home, goal.mesh, now.text) or result["reason"]
    return _with_outcome(changes, outcome)


async def _ignore(item: ExecItem) -> None:
    """The confirmation of a change has no output."""
