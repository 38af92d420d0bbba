"""`qd apply`: previews what a spec file changes, then commits it to the mesh's admin chain by a signed op."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from discovery.errors import LocalError
from discovery.wording import counted
from tui.cli.common import document, out, read_text, run, scoped
from tui.cli.confirm import confirm_option, say_unconfirmed
from tui.cli.mesh_choice import choose_mesh, say_omitted
from tui.cli.mesh_client import connect_to_mesh, default_mesh, tell_split
from tui.cli.send_op import asks, print_failure, require_yes, warn_of_clock
from tui.cli.specs import print_spec
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK, USAGE, Fail
from tui.ops.apply_spec import (
    ApplyResult,
    CurrentSpec,
    SpecTarget,
    blank_apply,
    describe_spec,
    diff_with_current,
    find_target,
    preview_lines,
    read_current,
    send_spec,
    spec_warnings,
    why_refused,
    why_routes_refused,
)
from tui.ops.condition import Condition, new_condition
from tui.ops.scope import Scope, say

if TYPE_CHECKING:
    from agent.core.api.specs import UnconfirmedChange
    from agent.spec.diff import SpecDiff
    from agent.spec.spec_file import FleetSpec
    from tui.ops.sender import TargetResolver

LINES_SHOWN = 200
"""Lines of the preview on a terminal; `--json` has all."""


@click.command()
@click.argument("spec", required=False, metavar="SPEC.toml")
@click.option(
    "--restore",
    metavar="ID",
    help="Apply an earlier spec again: one that `qd specs` lists, or `previous` for the one before the present one.",
)
@confirm_option(
    "Go back to the previous spec after this time, such as 5m, unless you run `qd confirm` before."
)
@scoped("dry_run", "yes", "show", "timeout", dry_run="Show what would change, and change nothing.")
def apply(scope: Scope, spec: str | None, restore: str | None, confirm: int | None) -> int:
    """Set up the checks, alerts, patch windows and daemons of a mesh as SPEC.toml says. It shows the changes first, and
    asks.

    SPEC.toml: the spec file; - reads standard input. The file is the whole spec: what it no longer has is removed, and
    such daemons are stopped. With several meshes, name one with --mesh.

    \b
    Example:
      qd apply fleet.toml --dry-run
    """
    if scope.more["show"]:
        if spec is not None:
            raise Fail(USAGE, "apply: --show prints the spec in force; leave out SPEC.toml")
        if restore is not None:
            raise Fail(USAGE, "apply: --show prints the spec in force; `qd specs show ID` prints another one")
        return run(_show(scope))
    condition = None if confirm is None else new_condition(confirm)
    if restore is not None:
        if spec is not None:
            raise Fail(USAGE, "apply: give either SPEC.toml or --restore ID")
        return run(_restore(choose_mesh(scope), restore, condition))
    if spec is None:
        raise Fail(USAGE, "apply: no file given; write `qd apply SPEC.toml`, or `qd apply --show`")
    text = _read(spec)
    checked = _checked(spec, text)
    return run(_apply(choose_mesh(scope), spec, text, checked, condition))


async def _restore(scope: Scope, name: str, condition: Condition | None) -> int:
    """Applies an earlier spec, as if its text were in a file."""
    from tui.ops.spec_history import read_history

    async with await connect_to_mesh(scope) as client:
        history = await read_history(client, client.mesh)
        earlier = history.find(name)
        text = await history.text(earlier)
    mend = f"; correct it in a file: `qd specs show {earlier.id} >fleet.toml`"
    return await _apply(scope, earlier.id, text, _checked(earlier.id, text, mend), condition, is_earlier=True)


async def _apply(
    scope: Scope,
    path: str,
    text: str,
    spec: FleetSpec,
    condition: Condition | None,
    *,
    is_earlier: bool = False,
) -> int:
    from tui.keys.signers import choose_signer

    timeout_s = scope.timeout_s
    async with scope.resolver() as resolver:
        goal = await _goal(resolver, scope.mesh)
        now = await read_current(goal, timeout_s)
        if now.unconfirmed is not None and not scope.more["dry_run"]:
            return _refuse_unconfirmed(scope, goal, now, now.unconfirmed)
        if not is_earlier and (why := why_refused(spec, now)):
            raise Fail(USAGE, f"{path}: {why}")
        if why := await why_routes_refused(goal, spec):
            raise Fail(USAGE, f"{path}: {why}")
        diff = diff_with_current(now, spec, goal.rows)
        warnings = await spec_warnings(goal, now, spec, text)
        if scope.more["dry_run"]:
            return _show_difference(scope, goal, now, diff, warnings)
        signer = await choose_signer(await scope.signer(), goal.client, goal.target, "apply")
        if not scope.json:
            lines = preview_lines(goal, now, diff)
            for line in lines[:LINES_SHOWN]:
                say(line)
            if len(lines) > LINES_SHOWN:
                say(f"  … and {len(lines) - LINES_SHOWN} more lines; --dry-run shows all")
        for line in warnings:  # also behind a long difference, and beside JSON
            say(f"  {line}")
        if asks(scope):
            require_yes("apply", "apply it?", f"signed as {signer.fingerprint}")
        result = await send_spec(goal, now, text, signer, timeout_s, condition)
    result["diff"] = None if diff is None else diff.document()
    if scope.json:
        document([result])
    status = _tell(scope, result)
    say_unconfirmed(condition, result["confirm_id"] is not None)
    return status


def _refuse_unconfirmed(scope: Scope, goal: SpecTarget, now: CurrentSpec, change: UnconfirmedChange) -> int:
    """Reports that another spec waits to be confirmed."""
    from agent.core.formatting import countdown

    reason = (
        f"a spec by {change['by']} waits to be confirmed; run `qd confirm {change['id']}`, or wait "
        f"{countdown(change['left_ms'] or 0)} until it is undone"
    )
    result = blank_apply(goal, now) | {
        "result": "refused",
        "code": "unconfirmed",
        "reason": reason,
        "took_ms": 0.0,
    }
    if scope.json:
        document([result])
    return _tell(scope, result)


async def _goal(resolver: TargetResolver, mesh: str | None) -> SpecTarget:
    client = await resolver.first()
    return await find_target(client, await resolver.rows(client), mesh or await default_mesh(client, "apply"))


@retry_on_lost_link
async def _show(scope: Scope) -> int:
    async with scope.resolver() as resolver:
        goal = await _goal(resolver, scope.mesh)
        now = await read_current(goal, scope.more["timeout"] / 1000)
        say_omitted(scope, goal.mesh)
        await tell_split(scope, goal.client, goal.mesh)
    if now.unread is not None and now.text is None:
        raise Fail(FAILED, f"apply --show: {now.unread}; ask a node of mesh {goal.mesh} with --via")
    if scope.json:
        import msgspec

        document(
            {
                "mesh": goal.mesh,
                "op_id": now.op_id or None,
                "by": now.by,
                "at_ms": now.at_ms,
                "spec": None if now.text is None else msgspec.to_builtins(now.spec),
                "text": now.text,
            }
        )
    elif now.text is None:
        say(f"mesh {goal.mesh}: no spec is in force")
    else:
        say(f"mesh {goal.mesh}: {describe_spec(now)}")
        print_spec(now.text)
    return OK


def _read(path: str) -> str:
    from agent.spec.parser import SPEC_MAX_BYTES

    return read_text(path, SPEC_MAX_BYTES, "spec file", "; remove what the mesh doesn't need")


def _checked(path: str, text: str, mend: str = "") -> FleetSpec:
    from agent.spec.parser import read_spec

    try:
        return read_spec(text)
    except LocalError as error:
        raise Fail(USAGE, f"{path}: {error}{mend}") from error


def _show_difference(
    scope: Scope, goal: SpecTarget, now: CurrentSpec, diff: SpecDiff | None, warnings: list[str]
) -> int:
    if scope.json:
        row = blank_apply(goal, now)
        document([{**row, "dry_run": True, "diff": None if diff is None else diff.document()}])
    else:
        out("\n".join([*map(_printable, preview_lines(goal, now, diff, warnings)), "nothing was sent"]))
    return OK


def _tell(scope: Scope, result: ApplyResult) -> int:
    """Prints the result for people and returns the exit status."""
    warn_of_clock(f"mesh {result['mesh']}", result["skew_ms"])
    if status := print_failure("apply", result["target"], result):
        return status
    if result["result"] == "accepted":
        say(str(result["reason"]))
    for name in result["nodes"]["missed"]:
        say(f"{name} did not answer; it gets the spec when it is back")
    if not scope.json:
        from agent.core.formatting import elapsed

        nodes = counted(len(result["nodes"]["reached"]), "node")
        out(f"apply {result['mesh']}: {result['result']}, {nodes}, {elapsed(result['took_ms'])}")
    return OK


def _printable(line: str) -> str:
    from agent.core.safe_text import clean

    return clean(line.replace("\t", "    "))
