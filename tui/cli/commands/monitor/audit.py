"""`qd audit`: the signed commands of a mesh."""

from collections.abc import Sequence
from pathlib import Path

import click

from agent.protocol.lists.listing import Listing
from discovery.wording import counted
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.lists import report_missing
from tui.cli.mesh_choice import is_for_script, mesh_choices, report_omitted_meshes
from tui.cli.row_selection import ListArguments, RowSelection
from tui.client.dial.reconnect import retry_on_lost_link
from tui.ops.scope import Scope, print_notice, require_mesh
lazy from agent.chain.admin.audit_rows import COLUMNS, export
lazy from agent.protocol.api.audit import AuditRecord
lazy from agent.text.formatting import UNKNOWN, date
lazy from agent.views.lists.audit import AuditRow, json_status, with_names
lazy from tui.cli.text_table import table
lazy from tui.client.client import Client
lazy from tui.client.meshes.mesh_requests import request_from_meshes


@click.command(cls=QdCommand)
@click.option(
    "--export",
    "place",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write each signed command to this folder, so that ssh-keygen can verify it.",
)
@scoped()
@list_arguments(ListArguments("audit", lambda row: [row.get("target")], "at_ms", noun="records"))
def audit(scope: Scope, selection: RowSelection, place: Path | None) -> None:
    """List the signed commands of a mesh, including refused ones, oldest first.

    \b
    Example:
      qd audit
    """
    run_async(_audit(scope, selection, place))


@retry_on_lost_link
async def _audit(scope: Scope, selection: RowSelection, export_dir: Path | None) -> None:
    """Prints the audit records that match `selection`, and warns of nodes whose records are unavailable.

    With `export_dir`, writes the signed commands to that directory instead of printing the table.
    """
    async with await scope.attach() as client:
        require_mesh(client, scope.mesh, "audit")
        rows, gaps = await read_audit(scope, client, with_bytes=export_dir is not None)
        names = {node.id: node.name for node in await client.nodes()} if selection.is_filtered else {}
    for line in gaps.missing.lines():
        print_notice(f"{line}; what was run, copied or refused there may be missing")
    report_missing(Listing(notes=gaps.notes))
    if selection.is_filtered:
        named = with_names(rows, names)  # Filters use host names, but the records have node ids.
        if selection.print_if_none_match(scope, named):
            return
        rows = [row for row, with_name in zip(rows, named, strict=True) if selection.keep([with_name])]
    if export_dir is not None:
        count = export(rows, export_dir)
        print_notice(
            f"{counted(count, 'signed command')} of {len(rows)} rows written to {export_dir}; see {export_dir / 'README'}"
        )
    if scope.json:
        print_json([_json_row(row) for row in rows])
    elif export_dir is None:
        for_people = not is_for_script(scope)
        print_text(
            audit_table(rows, with_mesh=for_people and bool(mesh_choices(scope)), for_people=for_people)
        )


async def read_audit(
    scope: Scope, client: Client, mesh: str | None = None, *, with_bytes: bool = False
) -> tuple[list[AuditRecord], Listing]:
    """Returns (audit records with the oldest first, a listing of the nodes that didn't respond).

    Without `mesh`, reads all meshes. Only the client's mesh is read if the output is for a script, or if
    `with_bytes` requests the signed bytes for an export.
    """
    meshes = await client.mesh_names()
    covers_several = mesh is None and len(meshes) != 1
    if not covers_several or with_bytes or is_for_script(scope):
        if covers_several:
            report_omitted_meshes(scope, client.mesh)
        log = await client.audit(mesh, with_bytes=with_bytes)
        return log["rows"], Listing.join(log)
    responses = await request_from_meshes(meshes, client.audit)
    gaps = Listing.join(*responses.results.values(), Listing(missing=responses.missing()))
    rows: list[AuditRecord] = []
    for name, log in responses.results.items():
        rows += [{**row, "mesh": name} for row in log["rows"]]
    return sorted(rows, key=lambda row: row.get("at_ms") or 0), gaps


def _json_row(row: AuditRecord) -> dict[str, object]:
    """Returns a record as `--json` prints it: with every documented key, and without the signed bytes."""
    keys = (key for key in (*COLUMNS, *row, "subject") if key not in ("message", "signature", "affects"))
    return {key: row.get(key) for key in keys} | {"status": json_status(row), "affects": row.get("affects")}


def audit_table(rows: Sequence[AuditRecord], with_mesh: bool = False, for_people: bool = False) -> str:
    """Returns the table of `qd audit`. Unless `for_people` is set, TARGET is the node that received the command."""
    if not rows:
        return "nothing recorded"
    titles = ["AT", "OP", "TARGET", "OPERATOR", "RESULT", "SIGNATURE", "REASON"]
    if with_mesh:
        titles.insert(1, "MESH")
    lines = []
    for row in rows:
        entry = AuditRow(row, 0.0)
        record = entry.fields
        target = entry.affects if for_people else entry.target
        result = record.outcome if for_people else record.failure_text or record.result
        cells = [
            date(record.at_ms),
            record.op or UNKNOWN,
            target or UNKNOWN,
            record.operator or UNKNOWN,
            result or UNKNOWN,
            entry.signature,
            entry.reason,
        ]
        if with_mesh:
            cells.insert(1, record.mesh or UNKNOWN)
        lines.append(cells)
    return table(titles, lines)
