"""`qd checks` and `qd check`: list, change and inspect the checks of the spec."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from agent.core.lists.checks import CHECKS
from discovery.errors import Refused
from tui.cli.common import document, node_names, out, run, scoped
from tui.cli.completion import check_names
from tui.cli.help_layout import QdCommand, QdGroup
from tui.cli.lists import print_list, read_list, say_missing
from tui.cli.mesh_choice import choose_mesh, mesh_choices
from tui.exit_codes import OK, USAGE, Fail, nearest
from tui.ops.scope import Scope, say

if TYPE_CHECKING:
    from agent.views.locator import Locator
    from tui.model.spec_edits import SpecEdit

HAS_SUBCOMMAND = "tui.cli.checks.has_subcommand"


class ChecksGroup(QdGroup):
    """Takes either hosts or a subcommand. A subcommand's name without further arguments is a host, as in 0.5.0."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        positional = self._positional(args)
        wants_help = ctx.resilient_parsing or not set(ctx.help_option_names).isdisjoint(args)
        names_subcommand = bool(positional) and positional[0] in self.commands
        has_subcommand = names_subcommand and (len(positional) > 1 or wants_help)
        ctx.meta[HAS_SUBCOMMAND] = has_subcommand
        ctx.allow_interspersed_args = not has_subcommand
        return super().parse_args(ctx, args)

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        params = super().get_params(ctx)
        if ctx.meta.get(HAS_SUBCOMMAND):
            return [param for param in params if isinstance(param, click.Option)]
        return params

    def _positional(self, args: list[str]) -> list[str]:
        """Returns the arguments without the group's own options."""
        options = {
            name: param for param in self.params if isinstance(param, click.Option) for name in param.opts
        }
        positional = []
        remaining = iter(args)
        for argument in remaining:
            option = options.get(argument.partition("=")[0])
            if option is None:
                positional.append(argument)
            elif not option.is_flag and "=" not in argument:
                next(remaining, None)
        return positional


def _nodes_and_subcommands(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    subcommands = [] if ctx.params.get("nodes") else sorted(checks.commands)
    return [name for name in subcommands if name.startswith(incomplete)] + node_names(ctx, param, incomplete)


@click.group(cls=ChecksGroup, invoke_without_command=True, subcommand_metavar="| COMMAND [ARGS]...")
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=_nodes_and_subcommands)
@scoped()
def checks(scope: Scope, nodes: tuple[str, ...] = ()) -> int:
    """List the checks of web sites, ports, certificates and scheduled jobs, with their state and its reason.

    NODE: only the checks that this node probes or that belong to it. It can also be a filter of nodes, such as tag.zone=a,
    or of checks, such as state:down.

    \b
    Example:
      qd checks
    """
    if click.get_current_context().invoked_subcommand is not None:
        return OK
    from agent.views.checks import VIEW

    locator = _filter_of_checks(nodes)
    try:
        found = run(read_list(scope, CHECKS, () if locator else nodes))
    except Refused as error:
        if error.code == "unknown" and len(nodes) == 1 and nodes[0] in checks.commands:
            arguments = "NAME URL" if nodes[0] == "add" else "NAME"
            raise Fail(
                USAGE, f"checks {nodes[0]}: no check given; use `qd checks {nodes[0]} {arguments}`"
            ) from error
        if error.code == "unknown" and len(nodes) == 1 and run(read_list(scope, CHECKS, name=nodes[0])).rows:
            raise Fail(
                USAGE, f"{nodes[0]}: this is a check, not a node; use `qd check {nodes[0]}`"
            ) from error
        raise
    if locator:
        from tui.cli.host_filters import with_hosts

        locator = run(with_hosts(scope, locator))
        found.rows = [dict(row) for row in VIEW.select_documents(found.rows, locator)]
    return print_list(scope, CHECKS, found, by_name=bool(nodes) and not locator)


def _filter_of_checks(words: Sequence[str]) -> Locator | None:
    """Returns the filter that the words are, unless they select nodes."""
    from agent.views.checks import VIEW
    from agent.views.host_terms import needs_hosts
    from agent.views.locator import Locator
    from agent.views.registry import LocatorError, check_values, parse_locator

    if not words:
        return None
    try:
        locator = parse_locator(" ".join((CHECKS.name, *words)))
    except LocatorError:
        return None
    if all(needs_hosts(Locator(locator.view, (term,)), VIEW.schema) for term in locator.terms):
        return None  # Tags and kinds of hosts alone select nodes.
    try:
        check_values(locator)
    except LocatorError as error:
        if _is_filter_of_nodes(words):
            return None
        raise Fail(USAGE, f"checks {' '.join(words)}: {error.text}") from error
    has_tag = any(term.kind == "tag" for term in locator.terms)
    if has_tag and _is_filter_of_nodes(words):
        return None
    return locator if all(term.column for term in locator.terms) else None


def _is_filter_of_nodes(words: Sequence[str]) -> bool:
    from agent.views.registry import LocatorError, check_values, parse_locator

    try:
        check_values(parse_locator(" ".join(("fleet", *words))))
    except LocatorError:
        return False
    return True


existing_check = click.argument("name", shell_complete=check_names)
changes_spec = scoped("dry_run", "yes", "timeout", dry_run="Show what would change, and change nothing.")


@checks.command()
@click.argument("name")
@click.argument("url")
@click.option("--contains", metavar="TEXT", help="Text that the response must contain.")
@click.option("--every", metavar="DURATION", help="Time between probes. Default: 1m.")
@click.option("--on", metavar="SELECTOR", help="The hosts that may probe, such as node=web-1. Default: any.")
@changes_spec
def add(scope: Scope, name: str, url: str, contains: str | None, every: str | None, on: str | None) -> int:
    """Add a check to the active spec. `qd edit` sets its other keys.

    URL: https://…, http://…, tcp://HOST:PORT, tls://HOST:PORT, dns://NAME or ping://HOST.

    \b
    Example:
      qd checks add shop https://shop.example.org
    """
    from tui.model.check_entries import Entry
    from tui.model.spec_edits import AddChecks, parse_check

    keys = {"url": url, "contains": contains, "every": every, "on": on}
    entry = Entry(name, {key: value for key, value in keys.items() if value is not None})
    parse_check(entry)
    return _change(scope, "checks add", AddChecks([entry]))


@checks.command()
@existing_check
@changes_spec
def remove(scope: Scope, name: str) -> int:
    """Remove a check from the active spec. Its history is kept for 30 days.

    \b
    Example:
      qd checks remove shop
    """
    from tui.model.spec_edits import RemoveCheck

    return _change(scope, "checks remove", RemoveCheck(name))


@checks.command()
@existing_check
@changes_spec
def pause(scope: Scope, name: str) -> int:
    """Disable a check until you resume it. A paused check runs no probes and raises no alerts.

    \b
    Example:
      qd checks pause shop
    """
    from tui.model.spec_edits import SetCheckEnabled

    return _change(scope, "checks pause", SetCheckEnabled(name, enabled=False))


@checks.command()
@existing_check
@changes_spec
def resume(scope: Scope, name: str) -> int:
    """Enable a paused check again.

    \b
    Example:
      qd checks resume shop
    """
    from tui.model.spec_edits import SetCheckEnabled

    return _change(scope, "checks resume", SetCheckEnabled(name, enabled=True))


def _change(scope: Scope, command: str, change: SpecEdit) -> int:
    from tui.cli.edit import apply_edit

    return run(apply_edit(choose_mesh(scope), command, change))


@click.command(cls=QdCommand)
@existing_check
@scoped()
def check(scope: Scope, name: str) -> int:
    """Show details of the check NAME: the result from each host, its 30-day history, and its outages.

    \b
    Example:
      qd check shop
    """
    from agent.views.spans import line_text
    from tui.cli.text_table import PAGE_CELLS
    from tui.model.check_page import check_page

    found = run(read_list(scope, CHECKS, name=name))
    if not found.rows:
        names = [row.name for row in run(read_list(scope, CHECKS)).typed_rows()]
        say_missing(found)
        near = nearest(name, names)
        raise Fail(
            USAGE,
            f"{name}: no such check; " + (f"did you mean {near}?" if near else "`qd checks` lists them"),
        )
    if len(found.rows) > 1:
        meshes = ", ".join(sorted(str(row.mesh) for row in found.typed_rows()))
        raise Fail(USAGE, f"{name}: this check exists in meshes {meshes}; select one with --mesh")
    if scope.json:
        document(found.rows[0])
    else:
        if mesh_choices(scope):
            say(f"check {name} of mesh {found.typed_rows()[0].mesh}:")
        out(
            "\n".join(
                line_text(line).removeprefix(" ").rstrip()
                for line in check_page(found.rows[0], 0.0, PAGE_CELLS)
            )
        )
    return say_missing(found)
