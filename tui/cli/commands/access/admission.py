"""`qd rotate-key`: replaces the mesh key."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

import click

from agent.core.api.admission import (
    GENERATIONS_PER_ROTATION,
    KEYS,
    KeysResponse,
)
from discovery.rpc import Empty
from discovery.wording import counted, some_names, span_text
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.send_op import needs_confirmation, print_failure, require_yes, send_op
from tui.exit_codes import FAILED, OK, TIMED_OUT, USAGE, Fail, error_line
from tui.ops.scope import Scope, print_notice, require_mesh

if TYPE_CHECKING:
    from agent.core.api.nodes import AwaySummary
    from tui.client.client import Client

logger = logging.getLogger(__name__)


POLL_INTERVAL_S = 0.2
DEAD_RETENTION_MS = 60_000
"""Time for which a dead node stays in the other members' views."""
VIEW_LAG_S = 2.0
"""Maximum delay between two members detecting the same dead node."""


@click.command("rotate-key", cls=QdCommand)
@scoped("retire", "yes", "timeout")
def rotate_key(scope: Scope) -> int:
    """Give all running nodes a new mesh key. The old key expires after --retire.

    A node that is offline during the rotation can rejoin as long as the old key works; later it needs a new
    invitation. To lock out a host that was stolen or copied, use `qd forget HOST --stolen` instead.

    \b
    Example:
      qd rotate-key
    """
    return run_async(_rotate(choose_mesh(scope)))


async def _rotate(scope: Scope) -> int:
    from tui.client.all_nodes import all_nodes
    from tui.ops.mesh_keys import fetch_rotated_key
    from tui.ops.sender import Target

    retire_ms = scope.options["retire"]
    _check_retire(retire_ms)
    loop = asyncio.get_running_loop()
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "rotate-key")
        before = await client.ask(KEYS, Empty())
        signer = await scope.signer()
        away = _away_names((await all_nodes(client, client.mesh, away=False))["away"])
        if away:
            print_notice(
                f"away: {away}; they can rejoin within {span_text(retire_ms)}, after which they need a new `qd invite`"
            )
        if needs_confirmation(scope):
            others = sum(row["state"] != "dead" for row in before["members"])
            effect = f"mesh {client.mesh}: {client.name} and {others} other nodes get a new key"
            require_yes("rotate-key", "replace the key?", f"{effect}; signed as {signer.fingerprint}")
        if retire_ms < DEAD_RETENTION_MS:
            before = await _wait_for_dead_to_expire(client, before)

        started_s = loop.time()
        (result,) = await send_op(scope, "rotate_key", [(Target.agent(client), {"retire_ms": retire_ms})])
        after = before
        if result["result"] == "accepted":
            generation = before["generation"] + GENERATIONS_PER_ROTATION
            after = await _wait_for_switch(client, generation, started_s + scope.timeout_s)
            await fetch_rotated_key(scope, client)
        result["took_ms"] = round((loop.time() - started_s) * 1000, 1)

    if scope.json:
        print_json([{**result, "keys": after}])
    failure_status = print_failure("rotate-key", client.name, result)
    return failure_status or _report_rotation(scope, client.mesh, after, before, retire_ms)


async def _wait_for_dead_to_expire(client: Client, keys: KeysResponse) -> KeysResponse:
    """Waits until all members have evicted the dead nodes, and returns the refreshed `keys` response.

    Until its eviction, a dead node can still log in with its node key, and would receive the rotated mesh key. Raises
    Fail if a dead node comes back during the wait.
    """
    dead = {row["id"]: row["name"] for row in keys["members"] if row["state"] == "dead"}
    if not dead:
        return keys
    names = ", ".join(dead.values())
    print_notice(
        f"{names}: stopped less than a minute ago, and could still get the new key; waiting for the minute to pass"
    )
    while dead.keys() & {row["id"] for row in keys["members"]}:
        await asyncio.sleep(POLL_INTERVAL_S)
        keys = await client.ask(KEYS, Empty())
        returned = [row["name"] for row in keys["members"] if row["id"] in dead and row["state"] != "dead"]
        if returned:
            reason = "is back, and would get the new key; stop its agent and run the command again: nothing was sent"
            raise Fail(FAILED, f"{', '.join(returned)}: {reason}")
    await asyncio.sleep(VIEW_LAG_S)
    return keys


def _away_names(summary: AwaySummary) -> str:
    """Returns the names of the offline nodes, which may miss the new key."""
    return some_names((name for name, _ in summary["named"]), total=summary["count"])


def _check_retire(retire_ms: int) -> None:
    from agent.core.ops.op_args import RETIRE_MIN_MS
    from agent.core.quantities import DEADLINE_MAX_MS

    if not RETIRE_MIN_MS <= retire_ms <= DEADLINE_MAX_MS:
        raise Fail(
            USAGE, "rotate-key: the old key's grace period must be from 1 s to 7 days; change --retire"
        )


async def _wait_for_switch(client: Client, generation: int, deadline_s: float) -> KeysResponse:
    """Polls until every online member uses the new key or the deadline passes, and returns the last key state."""
    loop = asyncio.get_running_loop()
    while True:
        keys = await client.ask(KEYS, Empty())
        switched = keys["generation"] >= generation and keys["stage"] != "spreading"
        if (switched and not keys["waiting_for"]) or loop.time() >= deadline_s:
            return keys
        await asyncio.sleep(POLL_INTERVAL_S)


def _report_rotation(
    scope: Scope, mesh: str, keys: KeysResponse, before: KeysResponse, retire_ms: int
) -> int:
    """Prints the result of the rotation. Returns TIMED_OUT if a node still lacks the new key, and otherwise OK."""
    waiting = keys["waiting_for"]
    is_spreading = keys["generation"] < before["generation"] + GENERATIONS_PER_ROTATION
    if is_spreading or waiting:
        reasons = {row["name"]: row["reason"] for row in keys["members"]}
        labels = [f"{name} ({reasons[name]})" if reasons.get(name) else name for name in waiting]
        names = ", ".join(labels) or "the node that distributes it"
        if is_spreading:
            progress = "all nodes still use the old one, and switch automatically once it arrives"
        else:
            progress = "all other nodes already use it"
        text = f"mesh {mesh}: the new key has not reached {names} yet; {progress}"
        click.echo(error_line(text, TIMED_OUT, "rotate-key"), err=True)
        return TIMED_OUT
    if not scope.json:
        count = sum(row["state"] not in ("dead", "leaving") for row in keys["members"]) + 1
        print_text(
            f"mesh {mesh}: key rotated, generation {keys['generation']}; "
            f"{counted(count, 'node')} {'uses' if count == 1 else 'use'} it, "
            f"the old one still works for {span_text(retire_ms)}"
        )
    return OK
