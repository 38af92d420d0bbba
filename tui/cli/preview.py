"""Shows a prepared operation on the command line, and asks for its confirmation."""

from collections.abc import Sequence

from tui.cli.common import needs_confirmation, print_json, print_text
from tui.cli.send_op import UnresolvedName, require_yes
from tui.exit_codes import OK
from tui.ops.op_result import blank_result
from tui.ops.scope import Scope, print_notice
lazy from agent.views.filters.locator import Locator
lazy from agent.views.fleet.meshes import MeshRow
lazy from agent.views.fleet.node_row import NodeRow
lazy from tui.cli.mesh_choice import mesh_choices
lazy from tui.cli.targets import Selection
lazy from tui.keys.signers import choose_signer
lazy from tui.model.ops.blast_radius import Forecast
lazy from tui.ops.prepare import (
    CommandOperation,
    Details,
    FleetView,
    HostChoice,
    MeshOperation,
    Operation,
    Prepared,
    prepare,
    read_details,
)
lazy from tui.ops.prepare.confirmations import forecast_confirmation, forecast_lines
lazy from tui.ops.sender import Target, TargetResolver


async def prepare_for(
    resolver: TargetResolver,
    operation: Operation,
    targets: Sequence[Target],
    host_filter: Locator | None = None,
) -> Prepared:
    """Fetches data about the targets, and returns the operation's plan with its predicted effects.

    Doesn't send the operation. Prints a notice about hosts that the operation will skip.
    """
    # Targets can share a connection. Query each connection only once.
    clients = {id(target.client): target.client for target in targets}.values()
    nodes = [row for client in clients for row in await resolver.rows(client)]
    nodes += [target.row for target in targets if target.row is not None]
    meshes = [MeshRow(row, 0.0) for client in clients for row in await client.meshes()]
    # The operation is first sent to a connected agent: one that is itself a target, or else the first target's agent.
    receiver = next((target for target in targets if target.is_agent), next(iter(targets), None))
    view = FleetView(
        {row.id: NodeRow(row, 0.0) for row in nodes},
        meshes,
        receiver_id=receiver.client.id if receiver else "",
    )
    client_by_node = {target.id: target.client for target in targets}
    details = await read_details(operation, view, client_by_node.__getitem__)
    prepared = prepare(operation, view, details, HostChoice(host_filter))
    for sentence in prepared.forecast.left_out:
        print_notice(sentence)
    return prepared


async def confirm_mesh_operation(
    scope: Scope, operation: MeshOperation, receiver: Target, question: str
) -> None:
    """Prompts for confirmation of an operation on alerts or jobs, if needed. Raises Fail if the user declines."""
    if not needs_confirmation(scope):
        return
    view = FleetView({}, has_several_meshes=bool(scope.mesh or mesh_choices(scope)))
    forecast = prepare(operation, view, Details(), HostChoice()).forecast
    await confirm(scope, operation.verb, [receiver], forecast, operation.verb.replace("_", " "), question)


async def confirm_command(
    scope: Scope,
    resolver: TargetResolver,
    verb: str,
    summary: str,
    selection: Selection,
    *,
    in_turn: bool = False,
) -> None:
    """Prompts for confirmation of a `run` or `copy`, if needed. Raises Fail if the user declines."""
    if not selection.targets or not needs_confirmation(scope):
        return

    targets = selection.targets
    operation = CommandOperation(verb, [each.id for each in targets], summary, in_turn)
    prepared = await prepare_for(resolver, operation, targets, selection.host_filter)
    await confirm(scope, verb, targets, prepared.forecast)


def show_forecast(
    verb: str,
    scope: Scope,
    targets: Sequence[Target],
    missed: list[UnresolvedName],
    forecast: Forecast,
) -> int:
    """Prints an operation's predicted effects for `--dry-run`, and returns the exit status.

    With --json, prints one result row per target, with the predicted effect in `blast`.
    """
    if scope.json:
        effects = dict(forecast.lines)
        target_rows = [
            {
                **blank_result(verb, target.name),
                "state": target.state,
                "id": target.id,
                "mesh": target.mesh,
                "dry_run": True,
                "blast": effects.get(target.name),
                "warnings": list(forecast.warnings),
                "data_age_ms": forecast.data_age_ms,
            }
            for target in targets
        ]
        print_json(target_rows + [name.result for name in missed])
    else:
        print_text("\n".join([*forecast_lines(forecast), "nothing was sent"]))
    return max((name.status for name in missed), default=OK)


async def confirm(
    scope: Scope,
    verb: str,
    targets: Sequence[Target],
    forecast: Forecast,
    command: str = "",
    question: str = "continue?",
) -> None:
    """Prints an operation's predicted effects, and prompts for confirmation. Raises Fail if the user declines.

    For a risky operation, the user must type the number of targets. `command` replaces `verb` in the error message.
    """
    signer = await choose_signer(await scope.signer(), targets[0].client, targets[0].id, verb)
    require_yes(forecast_confirmation(command or verb, question, forecast, signer.fingerprint))
