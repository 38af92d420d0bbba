"""`qd suggest`: proposes checks for the listening ports of hosts."""

import click

from agent.protocol.lists.suggestions import SUGGESTIONS
from discovery.wording import counted, some_names
from tui.cli.common import complete_node_names, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.lists import read_list, report_missing
from tui.cli.mesh_choice import choose_mesh, mesh_choices
from tui.cli.mesh_client import connect_to_mesh
from tui.cli.targets import selects_group
from tui.exit_codes import USAGE, Fail
from tui.model.spec.check_entries import for_mesh, spec_text
from tui.model.spec.suggested_checks import suggested_entries
from tui.ops.scope import Scope, print_notice
lazy from tui.ops.apply_spec import find_target, read_current


@click.command(cls=QdCommand)
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=complete_node_names)
@scoped("timeout", reach=("home", "via", "mesh", "operator_key"))
def suggest(scope: Scope, nodes: tuple[str, ...]) -> int:
    """Find unmonitored TCP ports of services and containers, and print checks to add to your spec.

    Each host probes its own ports, with HTTP(S) or DNS where possible, and otherwise with TCP. Each virtual host of
    nginx, Apache or Caddy gets its own check. Nothing is applied. Requires the operate role.

    NODE: the name of a node, or a filter such as tag.zone=a. Without it, all hosts of your mesh.

    \b
    Example:
      qd suggest web-1
    """
    names_hosts = not all(map(selects_group, nodes))
    names_mesh = any(word.startswith("@") for word in nodes)
    if not names_hosts and not names_mesh:
        scope = choose_mesh(scope, changes=False)  # The output is for the spec of one mesh.
    return run_async(_suggest(scope, nodes))


async def _suggest(scope: Scope, nodes: tuple[str, ...]) -> int:
    listing = await read_list(scope, SUGGESTIONS, nodes, refresh=True, all=bool(nodes))
    rows = SUGGESTIONS.parse(listing.wire_form().rows)  # An invalid row must not become a check.
    meshes = sorted({str(row.mesh) for row in rows})
    if len(meshes) > 1:
        reason = f"the nodes are in the meshes {some_names(meshes)}, and each mesh has its own spec"
        raise Fail(USAGE, f"suggest: {reason}; select nodes from one mesh")
    if rows:
        entries = suggested_entries(rows, await _active_check_names(scope, meshes[0]))
        mesh = meshes[0] if mesh_choices(scope) else scope.mesh
        print_text(for_mesh(spec_text(entries), mesh).rstrip("\n"))
        disabled = sum(bool(entry.off) for entry in entries)
        summary = counted(len(entries) - disabled, "check")
        if disabled:
            summary += f", and {disabled} commented out"
        print_notice(f"{summary}; nothing was applied")
    elif not listing.missing.names:
        print_notice("nothing to suggest: found no unmonitored TCP port of a running service or container")
    return report_missing(listing, by_name=bool(nodes) or not rows)


async def _active_check_names(scope: Scope, mesh: str) -> list[str]:
    async with await connect_to_mesh(scope, mesh) as client:
        current = await read_current(await find_target(client, (), mesh), scope.timeout_s)
    if current.spec is None:
        print_notice("can't read the active spec, so check names may conflict with existing ones")
    return [check.name for check in current.spec.check] if current.spec else []
