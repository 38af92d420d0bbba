"""Commands that only fetch and print a list, such as `qd daemons` and `qd hardware`."""

import click

from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.hardware import HARDWARE
from agent.protocol.lists.host_details import PORTS, TIMERS
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import ROWS_PER_NODE
from agent.protocol.lists.unwatched import UNWATCHED
from tui.cli.common import run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_choice import is_for_script
from tui.cli.row_selection import ListArguments, RowSelection, own_node, whole_mesh
from tui.ops.scope import Scope


def list_command(
    spec: ListSpec, about: str = "", *, refresh: str = "", arguments: ListArguments | None = None
) -> click.Command:
    """Builds the click command for a simple list. A non-empty `refresh` adds a `--refresh` flag with that help text."""
    hosts_of = whole_mesh if spec.fan_out == "none" else None
    time_key = "at_ms" if "at_ms" in spec.fields else ""
    noun = spec.name if spec.name.endswith("s") else "rows"
    arguments = arguments or ListArguments(spec.name, hosts_of, time_key, noun=noun)

    def command(scope: Scope, selection: RowSelection, refresh: bool = False) -> int:
        limit = ROWS_PER_NODE if selection.is_filtered else None
        listing = run_async(read_list(scope, spec, selection.hosts, refresh=refresh, limit=limit))
        return print_list(scope, spec, listing, selection)

    command.__doc__ = f"{about or f'List {spec.about}.'}\n\n\b\nExample:\n  qd {spec.command_name}"
    decorated = scoped()(list_arguments(arguments)(command))
    if refresh:
        decorated = click.option("--refresh", is_flag=True, help=refresh)(decorated)
    return click.command(spec.command_name, cls=QdCommand)(decorated)


hardware = list_command(
    HARDWARE,
    "Show the health of drives (SMART), RAID arrays, pools and temperature sensors. Problems come first.",
    refresh="Take new readings now, without waking sleeping disks.",
)

unwatched = list_command(
    UNWATCHED,
    "List gaps in monitoring, such as an unresponsive container engine, a check without a result, or an unreachable"
    " contact. The LOST column marks items that were monitored before. After 15 minutes, a lost item counts as a "
    "problem, and the `not watched` alert fires.",
)

ports = list_command(
    PORTS,
    "List the TCP and UDP ports on which hosts listen, with their services and checks.\n\nA port is exposed unless "
    "it listens only on a loopback address. Firewalls aren't considered; `qd reach` tests a port from other hosts.",
)

timers = list_command(
    TIMERS,
    "List the systemd timers and cron jobs of hosts. Failed ones come first, and then the next to run.\n\n"
    "Command lines need the role `operate`.",
)

chains = list_command(
    CHAINS,
    "List the chains and stored files of a mesh, and which nodes have copies.\n\nA chain is a log that is "
    "replicated on several nodes. `qd put` stores files.",
    arguments=ListArguments(CHAINS.name, lambda row: row.get("holders") or ()),
)


@click.command(cls=QdCommand)
@scoped(
    "all",
    all="With --json: also list daemons that no live node runs. Their `state` is null.",
)
@list_arguments(ListArguments(DAEMONS.name, own_node))
def daemons(scope: Scope, selection: RowSelection) -> int:
    """List all daemons: the programs that the spec runs, with their state and health.

    \b
    Example:
      qd daemons
    """
    listing = run_async(read_list(scope, DAEMONS, all=scope.options["all"] or not scope.json))
    return print_list(scope, DAEMONS, listing, selection)


@click.command(cls=QdCommand)
@click.option(
    "--skip",
    type=click.IntRange(0, 10**6),
    default=0,
    metavar="N",
    help="Skip the newest N changes of each host, to see older ones. A host lists up to 2,000 at a time.",
)
@scoped()
@list_arguments(ListArguments(CHANGES.name, time_key="at_ms", default_since="24h"))
def changes(scope: Scope, selection: RowSelection, skip: int) -> int:
    """Show what changed on hosts, oldest first: packages, files in /etc, systemd units, and what operators did.

    It also shows new kernels, network addresses, disks, and images of containers. Changes are kept for 30 days, also those
    of dead hosts.

    \b
    Example:
      qd changes web-1 --since 2h
    """
    since_ms = selection.since_ms and max(0, selection.since_ms)
    listing = run_async(read_list(scope, CHANGES, selection.hosts, since_ms=since_ms, skip=skip))
    listing.rows.sort(key=lambda change: change.at_ms)
    return print_list(scope, CHANGES, listing, selection, by_name=False)


@click.command(cls=QdCommand)
@scoped(
    "all",
    all="Include guest failures, check outages and recovered services. Needed only for piped or JSON output.",
)
@list_arguments(ListArguments(FAILURES.name, time_key="at_ms"))
def failures(scope: Scope, selection: RowSelection) -> int:
    """List recent failures on all nodes, including dead ones.

    \b
    Example:
      qd failures --since 1h
    """
    with_history = scope.options["all"] or not is_for_script(scope)
    listing = run_async(read_list(scope, FAILURES, selection.hosts, recovered=with_history))
    return print_list(scope, FAILURES, listing, selection)
