"""`qd rotate-key`: replaces the mesh key."""

import asyncio

import click

from agent.protocol.api.admission import GENERATIONS_PER_ROTATION, KEYS, KeysResponse
from discovery.rpc import Empty
from discovery.wording import counted, span_text
from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.send_op import print_failure, require_yes, send_op
from tui.exit_codes import OK, TIMED_OUT, USAGE, Fail, error_line
from tui.ops.scope import Scope, require_mesh
lazy from agent.protocol.ops.op_args import RETIRE_MIN_MS
lazy from agent.text.quantities import DEADLINE_MAX_MS
lazy from tui.client.client import Client
lazy from tui.ops.mesh_keys import fetch_rotated_key
lazy from tui.ops.prepare.confirmations import rotation_confirmation
lazy from tui.ops.sender import Target

POLL_INTERVAL_S = 0.2


@click.command("rotate-key", cls=QdCommand)
@scoped("retire", "yes", "timeout")
def rotate_key(scope: Scope) -> int:
    """Give all running nodes a new mesh key. The old key expires after --retire.

    A node that is offline during the rotation fetches the new key when it returns. To lock out a host that was
    stolen or copied, use `qd forget HOST --stolen` instead.

    \b
    Example:
      qd rotate-key
    """
    return run_async(_rotate(choose_mesh(scope)))


async def _rotate(scope: Scope) -> int:
    retire_ms = scope.options["retire"]
    if not RETIRE_MIN_MS <= retire_ms <= DEADLINE_MAX_MS:
        raise Fail(
            USAGE, "rotate-key: the old key's grace period must be from 1 s to 7 days; change --retire"
        )
    loop = asyncio.get_running_loop()
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "rotate-key")
        before = await client.ask(KEYS, Empty())
        signer = await scope.signer()
        if needs_confirmation(scope):
            require_yes(rotation_confirmation(client.mesh, client.name, before, signer.fingerprint))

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
