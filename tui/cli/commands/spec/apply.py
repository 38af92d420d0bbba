"""`qd apply`: previews what a spec file changes, then commits it to the mesh's admin chain by a signed op."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field

import click
import msgspec

from agent.spec.spec_file import FleetSpec
from agent.text.suggested_commands import with_mesh_option
from discovery.errors import LocalError, Refused
from discovery.text import clean
from discovery.wording import counted
from tui.cli.commands.operate.confirm import confirm_option, remind_to_confirm
from tui.cli.commands.spec.specs import print_spec
from tui.cli.common import needs_confirmation, print_json, print_text, read_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh, report_omitted_meshes
from tui.cli.mesh_client import connect_to_mesh, default_mesh, warn_of_partition
from tui.cli.send_op import print_failure, require_yes, warn_of_clock_skew
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import FAILED, OK, USAGE, Fail
from tui.ops.apply_spec import (
    ApplyResult,
    CurrentSpec,
    SpecTarget,
    blank_apply,
    describe_spec,
    find_target,
    read_current,
    send_spec,
    spec_error,
)
from tui.ops.condition import Condition, new_condition
from tui.ops.op_result import SUCCESS_RESULTS
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.api.specs import UnconfirmedChange
lazy from agent.spec.json_schema import spec_schema
lazy from agent.spec.parser import SPEC_MAX_BYTES, read_spec
lazy from agent.text.formatting import countdown, elapsed
lazy from tui.cli.commands.spec.validate_spec import validate
lazy from tui.keys.signers import allowed_roles, choose_signer
lazy from tui.ops.prepare.confirmations import spec_confirmation
lazy from tui.ops.route_preview import route_refusal
lazy from tui.ops.sender import TargetResolver
lazy from tui.ops.spec_coordinator import send_in_order
lazy from tui.ops.spec_files import save_copy
lazy from tui.ops.spec_history import read_history
lazy from tui.ops.spec_preview import SpecPreview, prepare_spec
lazy from tui.ops.stale_spec import is_active, revert_warnings
lazy from tui.ops.store_value import store_value

logger = logging.getLogger(__name__)

LINES_SHOWN = 200
"""Maximum number of preview lines before a spec is applied. `--dry-run` and `--json` print all changes."""


@dataclass(frozen=True)
class Proposal:
    """A valid spec that a command wants to apply."""

    source: str
    """The origin of the text, such as a path, for error messages."""
    text: str
    spec: FleetSpec
    condition: Condition | None = None
    base: str | None = None
    """If set, the proposal is refused unless the spec with this id is still active."""
    command: str = "apply"
    is_earlier: bool = False
    """True for a spec from the history, which the mesh has accepted before."""
    is_edit: bool = False
    """True if the text was made from the active spec."""
    secrets: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """The values of new secrets that are stored first, by name."""


@click.command(cls=QdCommand)
@click.argument("spec", required=False, metavar="SPEC.toml")
@click.option(
    "--restore",
    metavar="ID",
    help="Roll back to an earlier spec: an id from `qd specs`, or `previous`.",
)
@click.option(
    "--base",
    metavar="ID",
    help="Apply only if spec ID is still active, to avoid overwriting someone else's change.",
)
@click.option(
    "--check", is_flag=True, help="Only validate the file, without keys or a mesh. Exits with 2 if invalid."
)
@click.option("--schema", is_flag=True, help="Print the JSON Schema of spec files, for editors.")
@confirm_option(
    "Roll back to the previous spec after this time, such as 5m, unless you run `qd confirm` first."
)
@scoped("dry_run", "yes", "show", "timeout")
def apply(
    scope: Scope,
    spec: str | None,
    restore: str | None,
    base: str | None,
    confirm: int | None,
    check: bool,
    schema: bool,
) -> int:
    """Configure the checks, alerts, patch windows and daemons of a mesh from SPEC.toml. Shows the changes and asks
    for confirmation first.

    SPEC.toml: the spec file; - reads standard input. The file replaces the whole spec: entries that it omits are
    removed, and their daemons are stopped. With several meshes, name one with --mesh.

    \b
    Example:
      qd apply fleet.toml --dry-run
    """
    # --check and --schema work offline, and --show only reads. The remaining modes change the spec.
    if check or schema:
        if (check and schema) or scope.options["show"] or restore is not None:
            raise Fail(USAGE, "apply: use only one of --check, --schema, --show and --restore")
        if base is not None:
            raise Fail(USAGE, "apply: --base needs a mesh; use it with --dry-run instead")
        return _validate_file(scope, spec) if check else _print_schema(spec)
    if scope.options["show"]:
        if spec is not None:
            raise Fail(USAGE, "apply: --show prints the active spec; omit SPEC.toml")
        if restore is not None:
            raise Fail(USAGE, "apply: --show prints the active spec; `qd specs show ID` prints another one")
        if base is not None:
            raise Fail(USAGE, "apply: --show prints the active spec; omit --base")
        return run_async(_show(scope))

    # With --confirm, the change is rolled back unless `qd confirm` follows within that many milliseconds.
    condition = None if confirm is None else new_condition(confirm)
    if restore is not None:
        if spec is not None:
            raise Fail(USAGE, "apply: specify either SPEC.toml or --restore ID")
        return run_async(_restore(choose_mesh(scope), restore, condition, base))
    if spec is None:
        raise Fail(USAGE, "apply: no file given; use `qd apply SPEC.toml`, or `qd apply --show`")
    text = read_spec_file(spec)
    proposal = Proposal(spec, text, parse_spec(spec, text), condition, base)
    return run_async(_apply(choose_mesh(scope), proposal))


def _validate_file(scope: Scope, path: str | None) -> int:
    if path is None:
        raise Fail(USAGE, "apply: no file given; use `qd apply --check SPEC.toml`")
    text = read_spec_file(path)
    return validate(path, text, parse_spec(path, text), as_json=scope.json)


def _print_schema(path: str | None) -> int:
    if path is not None:
        raise Fail(USAGE, "apply: --schema takes no file; use `qd apply --schema >spec.schema.json`")
    print_json(spec_schema())
    return OK


async def _restore(scope: Scope, name: str, condition: Condition | None, base: str | None) -> int:
    """Applies an earlier spec, as if its text were in a file."""
    async with await connect_to_mesh(scope) as client:
        history = await read_history(client, client.mesh)
        earlier = history.find(name)
        text = await history.text(earlier)
    spec = parse_spec(earlier.id, text, f"; correct it in a file: `qd specs show {earlier.id} >fleet.toml`")
    return await _apply(scope, Proposal(earlier.id, text, spec, condition, base, is_earlier=True))


async def _apply(scope: Scope, proposal: Proposal) -> int:
    async with scope.resolver() as resolver:
        target = await _find_spec_target(resolver, scope.mesh)
        current = await read_current(target, scope.timeout_s)
        result = await review_and_send(scope, target, current, proposal)
    if result is None:
        return OK
    status = print_result(scope, "apply", result)
    remind_to_confirm(proposal.condition, result["confirm_id"] is not None)
    return status


async def review_and_send(
    scope: Scope, target: SpecTarget, current: CurrentSpec, proposal: Proposal
) -> ApplyResult | None:
    """Shows what a proposed spec changes, asks for confirmation, and sends the spec to the mesh.

    Returns the result, or None after a dry run. Refuses without sending if the proposal is based on a spec that is no
    longer active, if a script would undo another key's change, if an earlier change still awaits `qd confirm`, or if
    an upgrade is unfinished.
    """

    def refused(code: str, reason: str) -> ApplyResult:
        logger.debug("mesh %s: not sending the spec: %s", target.mesh, code)
        blank = blank_apply(target, current)
        return blank | {"result": "refused", "code": code, "reason": reason, "took_ms": 0.0}

    def superseded(reason: str) -> ApplyResult:
        return refused("superseded", with_mesh_option(reason, scope.mesh) if scope.mesh else reason)

    if proposal.base is not None and not await is_active(target, current, proposal.base):
        return superseded(_superseded_reason(current, proposal))
    if current.unconfirmed is not None and not scope.options["dry_run"]:
        return refused("unconfirmed", _unconfirmed_reason(current.unconfirmed))
    await _require_acceptable(target, current, proposal)
    try:
        preview = await prepare_spec(target, current, proposal.spec, proposal.text, is_edit=proposal.is_edit)
    except Refused as error:
        return refused(error.code, error.sentence)

    # A file that isn't known to derive from the active spec may undo other operators' changes.
    has_known_base = proposal.base is not None or proposal.is_edit
    reverts = [] if has_known_base else await revert_warnings(target, current, proposal.spec, scope.signer)
    preview.warnings.extend(revert.text for revert in reverts)
    preview.warnings.extend(f"secret {name}: added, with the key from the URL" for name in proposal.secrets)
    if scope.options["dry_run"]:
        _print_dry_run(scope, target, preview)
        return None
    undoes_others = not proposal.is_earlier and any(not revert.is_own_change for revert in reverts)
    if undoes_others and not needs_confirmation(scope) and await _is_admin(scope, target):
        for revert in reverts:
            print_notice(revert.text)
        return superseded(
            "this file may undo another key's change; merge `qd apply --show` into it, or add "
            f"--base {current.op_id} to apply it as it is"
        )

    signer = await choose_signer(await scope.signer(), target.client, target.target, "apply")
    _print_preview(scope, preview)
    if needs_confirmation(scope):
        require_yes(spec_confirmation(proposal.command, signer.fingerprint))

    for name, value in proposal.secrets.items():
        fields = {"name": name}
        stored = await store_value(
            target.client, signer, "set_secret", fields, value, scope.timeout_s, print_notice
        )
        if stored["result"] not in SUCCESS_RESULTS:
            return refused(stored["code"] or "failed", f"secret {name}: {stored['reason']}")

    # `send_in_order` goes through the one host that serializes concurrent changes.
    send = send_in_order if has_known_base else send_spec
    result = await send(
        target, current, proposal.text, signer, scope.timeout_s, proposal.condition, is_edit=proposal.is_edit
    )
    result["diff"] = None if preview.diff is None else preview.diff.document()
    # A spec that may still be rolled back is saved by `qd confirm`.
    if result["result"] in SUCCESS_RESULTS and proposal.condition is None:
        save_local_copy(scope, target.mesh, proposal.text)
    return result


async def _is_admin(scope: Scope, target: SpecTarget) -> bool:
    """Returns False if the operator's key is known not to be an admin. The mesh should then refuse and audit the change."""
    roles = await allowed_roles(await scope.signer(), target.client, target.target)
    return roles is None or roles[1] == "admin"


async def _require_acceptable(target: SpecTarget, current: CurrentSpec, proposal: Proposal) -> None:
    """Raises a usage error if the proposed spec adds an invalid entry or notification route.

    A rollback to an earlier spec is always accepted.
    """
    if proposal.is_earlier:
        return
    refusal = spec_error(proposal.spec, current, target.rows)
    # A route to a contact that has since been removed must not block an unrelated edit, which only gets a warning.
    if not refusal and not proposal.is_edit and proposal.spec.route:
        refusal = await route_refusal(target.client, target.mesh, proposal.spec)
    if refusal:
        raise Fail(USAGE, f"{proposal.source}: {refusal}")


def _print_preview(scope: Scope, preview: SpecPreview) -> None:
    """Prints the changes on stderr. The warnings are always printed in full, even with --json."""
    if not scope.json:
        lines = [preview.heading(), *(f"  {line}" for line in preview.lines(with_warnings=False))]
        for line in lines[:LINES_SHOWN]:
            print_notice(line)
        if len(lines) > LINES_SHOWN:
            print_notice(f"  … and {len(lines) - LINES_SHOWN} more lines; --dry-run shows all")
    for line in preview.warnings:
        print_notice(f"  {line}")


def _print_dry_run(scope: Scope, target: SpecTarget, preview: SpecPreview) -> None:
    if scope.json:
        _print_preview(scope, preview)
        diff = None if preview.diff is None else preview.diff.document()
        print_json([{**blank_apply(target, preview.current), "dry_run": True, "diff": diff}])
    else:
        lines = [preview.heading(), *(f"  {line}" for line in preview.lines()), "nothing was sent"]
        print_text("\n".join(clean(line, escape=True) for line in lines))


def save_local_copy(scope: Scope, mesh: str, text: str) -> None:
    """Saves the text of the active spec on this machine. Prints a warning if that fails."""
    warning = save_copy(scope.home, mesh, text)
    if warning:
        print_notice(warning)


def _superseded_reason(current: CurrentSpec, proposal: Proposal) -> str:
    if proposal.is_edit:
        return f"the spec was changed while you were editing ({describe_spec(current)}); run `qd edit` again"
    if not current.op_id:
        return "the mesh has no active spec; omit --base"
    return (
        f"the active spec is {current.op_id} ({describe_spec(current)}), not {proposal.base!r}; "
        "merge `qd apply --show` into your file, and pass the new id to --base"
    )


def _unconfirmed_reason(change: UnconfirmedChange) -> str:
    return (
        f"a spec by {change['by']} is awaiting confirmation; run `qd confirm {change['id']}`, or wait "
        f"{countdown(change['left_ms'] or 0)} until it is rolled back"
    )


async def _find_spec_target(resolver: TargetResolver, mesh: str | None) -> SpecTarget:
    client = await resolver.primary_client()
    return await find_target(client, await resolver.rows(client), mesh or await default_mesh(client, "apply"))


@retry_on_lost_link
async def _show(scope: Scope) -> int:
    async with scope.resolver() as resolver:
        target = await _find_spec_target(resolver, scope.mesh)
        current = await read_current(target, scope.options["timeout"] / 1000)
        report_omitted_meshes(scope, target.mesh)
        await warn_of_partition(scope, target.client, target.mesh)
    if current.unread is not None and current.text is None:
        raise Fail(FAILED, f"apply --show: {current.unread}; ask a node of mesh {target.mesh} with --via")
    if scope.json:
        print_json(
            {
                "mesh": target.mesh,
                "op_id": current.op_id or None,
                "by": current.by,
                "at_ms": current.at_ms,
                "spec": None if current.text is None else msgspec.to_builtins(current.spec),
                "text": current.stored_text,
            }
        )
    elif current.stored_text is None:
        print_notice(f"mesh {target.mesh}: no active spec")
    else:
        print_notice(f"mesh {target.mesh}: {describe_spec(current)}")
        print_spec(current.stored_text)
    return OK


def read_spec_file(path: str) -> str:
    return read_text(path, SPEC_MAX_BYTES, "spec file", "; remove what the mesh doesn't need")


def parse_spec(path: str, text: str, advice: str = "") -> FleetSpec:
    try:
        return read_spec(text)
    except LocalError as error:
        raise Fail(USAGE, f"{path}: {error}{advice}") from error


def print_result(scope: Scope, command: str, result: ApplyResult) -> int:
    if scope.json:
        print_json([result])
    warn_of_clock_skew(f"mesh {result['mesh']}", result["skew_ms"])
    status = print_failure(command, result["target"], result)
    if status:
        return status
    if result["result"] == "accepted":
        print_notice(str(result["reason"]))
    for name in result["nodes"]["missed"]:
        print_notice(f"{name} did not respond; it will get the spec when it returns")
    if not scope.json:
        hosts = counted(len(result["nodes"]["reached"]), "host")
        print_text(f"{command} {result['mesh']}: {result['result']}, {hosts}, {elapsed(result['took_ms'])}")
    return OK
