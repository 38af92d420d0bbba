"""`qd checks` and `qd check`: list, change and inspect the checks of the spec."""

from collections.abc import Mapping, Sequence

import click

from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.secrets import SECRETS
from discovery.errors import Refused
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.completion import check_names
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list, report_missing
from tui.cli.mesh_choice import choose_mesh, mesh_choices
from tui.cli.row_selection import ListArguments, RowSelection
from tui.exit_codes import OK, USAGE, Fail, closest_match
from tui.ops.scope import Scope, print_notice
lazy from agent.views.drawing.spans import line_text
lazy from tui.cli.commands.alerting.check_uptime import parse_range, uptime_output, with_period
lazy from tui.cli.commands.spec.edit import apply_edit
lazy from tui.cli.text_table import PAGE_CELLS
lazy from tui.model.alerting.check_page import check_page
lazy from tui.model.alerting.uptime_report import start_ms
lazy from tui.model.spec.check_entries import Entry
lazy from tui.model.spec.spec_edits import (
    AddChecks,
    RemoveCheck,
    SetCheckEnabled,
    SpecEdit,
    parse_check,
    split_url_keys,
    with_stored_keys,
)


class ChecksGroup(ListGroup):
    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return check if cmd_name == "show" else super().get_command(ctx, cmd_name)

    def names_subcommand(self, ctx: click.Context, positional: Sequence[str], args: Sequence[str]) -> bool:
        """Returns True if the first positional argument of `qd checks` is a subcommand rather than a host name.

        A subcommand's name without further arguments or --help is treated as a host name.
        """
        wants_help = ctx.resilient_parsing or not set(ctx.help_option_names).isdisjoint(args)
        is_subcommand = bool(positional) and self.get_command(ctx, positional[0]) is not None
        return is_subcommand and (len(positional) > 1 or wants_help)


since_option = click.option(
    "--since",
    "first_day",
    metavar="DATE",
    help="Calculate uptime from this day (UTC), such as 2026-01-01, or 90d for 90 days ago.",
)
until_option = click.option(
    "--until", metavar="DATE", help="With --since: the last day to include. Default: today."
)


@click.group(cls=ChecksGroup)
@since_option
@until_option
@scoped()
@list_arguments(ListArguments(CHECKS.name, prefers_rows=True))
def checks(scope: Scope, selection: RowSelection, first_day: str | None, until: str | None) -> int:
    """List the checks of web sites, ports, certificates and scheduled jobs, with their state and its reason.

    A host selects the checks that it probes, and those that belong to it.

    \b
    Example:
      qd checks state:down
      qd checks --since 2026-01-01 --until 2026-01-31
    """
    if click.get_current_context().invoked_subcommand is not None:
        return OK
    nodes = selection.hosts
    days = parse_range(first_day, until)
    period = {} if days is None else {"since_ms": days.since_ms, "at_ms": start_ms(days.last_day)}
    try:
        listing = run_async(read_list(scope, CHECKS, nodes, **period))
    except Refused as error:
        if error.code != "unknown" or len(nodes) != 1:
            raise
        # The only argument isn't a host, so it may have been meant as a subcommand or a check.
        (name,) = nodes
        if name in checks.commands:
            arguments = "NAME URL" if name == "add" else "NAME"
            raise Fail(USAGE, f"checks {name}: no check given; use `qd checks {name} {arguments}`") from error
        if run_async(read_list(scope, CHECKS, name=name)).rows:
            raise Fail(USAGE, f"{name}: this is a check, not a node; use `qd check {name}`") from error
        raise
    if days is not None:
        listing.rows = [with_period(check, days) for check in listing.rows]
        if not scope.json:
            print_notice(f"uptime from {days.since} through {days.last_day} (UTC)")
    return print_list(scope, CHECKS, listing, selection)


existing_check = click.argument("name", shell_complete=check_names)
changes_spec = scoped("dry_run", "yes", "timeout")


@checks.command()
@click.argument("name")
@click.argument("url")
@click.option("--contains", metavar="TEXT", help="Text that the response must contain.")
@click.option("--every", metavar="DURATION", help="Time between probes. Default: 1m.")
@click.option("--on", metavar="SELECTOR", help="The hosts that may probe, such as node=web-1. Default: any.")
@changes_spec
def add(scope: Scope, name: str, url: str, contains: str | None, every: str | None, on: str | None) -> int:
    """Add a check to the active spec. For more options, use `qd edit`.

    URL: https://…, http://…, tcp://HOST:PORT, tls://HOST:PORT, dns://NAME or ping://HOST. A key in its query, such as
    ?apikey=…, is stored as a secret.

    \b
    Example:
      qd checks add shop https://shop.example.org
    """
    keys = {"url": url, "contains": contains, "every": every, "on": on}
    entry = Entry(name, {key: value for key, value in keys.items() if value is not None})
    parse_check(entry)
    _, url_keys = split_url_keys(url)
    if not url_keys:
        return _edit_spec(scope, "checks add", AddChecks([entry]))
    scope = choose_mesh(scope)
    stored = run_async(read_list(scope, SECRETS)).rows
    entry, secrets = with_stored_keys(entry, (secret.name for secret in stored))
    return _edit_spec(scope, "checks add", AddChecks([entry]), secrets)


@checks.command()
@existing_check
@changes_spec
def remove(scope: Scope, name: str) -> int:
    """Remove a check from the active spec. Its history is kept for 30 days.

    \b
    Example:
      qd checks remove shop
    """
    return _edit_spec(scope, "checks remove", RemoveCheck(name))


@checks.command()
@existing_check
@changes_spec
def pause(scope: Scope, name: str) -> int:
    """Disable a check until you resume it. A paused check runs no probes and raises no alerts.

    \b
    Example:
      qd checks pause shop
    """
    return _edit_spec(scope, "checks pause", SetCheckEnabled(name, enabled=False))


@checks.command()
@existing_check
@changes_spec
def resume(scope: Scope, name: str) -> int:
    """Enable a paused check again.

    \b
    Example:
      qd checks resume shop
    """
    return _edit_spec(scope, "checks resume", SetCheckEnabled(name, enabled=True))


def _edit_spec(scope: Scope, command: str, change: SpecEdit, secrets: Mapping[str, bytes] = {}) -> int:
    return run_async(apply_edit(choose_mesh(scope), command, change, secrets))


@click.command(cls=QdCommand)
@existing_check
@since_option
@until_option
@scoped()
def check(scope: Scope, name: str, first_day: str | None, until: str | None) -> int:
    """Show details of the check NAME: the result from each host, its 30-day history, and its outages.

    \b
    Example:
      qd check shop
      qd check shop --since 2026-01-01 --until 2026-01-31
    """
    days = parse_range(first_day, until)
    listing = run_async(read_list(scope, CHECKS, name=name, since_ms=days.since_ms if days else None))
    if not listing.rows:
        names = [row.name for row in run_async(read_list(scope, CHECKS)).rows]
        report_missing(listing)
        similar = closest_match(name, names)
        hint = f"did you mean {similar}?" if similar else "`qd checks` lists them"
        raise Fail(USAGE, f"{name}: no such check; {hint}")
    if len(listing.rows) > 1:
        meshes = ", ".join(sorted(str(row.mesh) for row in listing.rows))
        raise Fail(USAGE, f"{name}: this check exists in meshes {meshes}; select one with --mesh")

    if days is None:
        row = listing.rows[0].data
        page = check_page(listing.rows[0], 0.0, PAGE_CELLS)
    else:
        row, page = uptime_output(listing, days, PAGE_CELLS)
    if scope.json:
        print_json(row)
    else:
        if mesh_choices(scope):
            print_notice(f"check {name} of mesh {listing.rows[0].mesh}:")
        print_text("\n".join(line_text(line).removeprefix(" ").rstrip() for line in page))
    return report_missing(listing)
