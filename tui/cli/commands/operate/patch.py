"""`qd patches` and `qd patch`: list the pending package upgrades of hosts, and install them in a rolling job."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from functools import partial

import click
import msgspec

from agent.patches.kernels import is_kernel
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.patches import PATCHES, ListedPatches
from discovery.text import clean
from tui.cli.commands.operate.rolling_run import batch_options, run_rolling, settle_option
from tui.cli.common import complete_node_names, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.lists import print_list, read_list, report_missing
from tui.cli.row_selection import ListArguments, RowSelection
from tui.model.ops.job_plan import JobOptions
from tui.ops.scope import Scope, print_notice
lazy from tui.cli.text_table import list_table, table
lazy from tui.ops.prepare import Prepared
lazy from tui.ops.sender import Target

SCAN_TIMEOUT_S = 120.0
"""Maximum wait for hosts to finish scanning their packages."""
POLL_INTERVAL_S = 0.5


@click.command(cls=QdCommand)
@click.option(
    "--refresh",
    is_flag=True,
    help="Refresh the package lists first. Requires the operate role.",
)
@scoped()
@list_arguments(ListArguments(PATCHES.name, noun="hosts"))
def patches(scope: Scope, selection: RowSelection, refresh: bool) -> int:
    """List each host's number of pending upgrades and security fixes, and whether it needs a reboot.

    For one host it also lists the packages. `qd patch` installs them.

    \b
    Example:
      qd patches --refresh
    """
    listing = run_async(read_patches(scope, selection.hosts, refresh=refresh))
    status = print_list(scope, PATCHES, listing, selection)
    hosts = listing.rows
    if selection.hosts and len(hosts) == 1 and hosts[0].packages and not scope.json:
        cells = [
            [package.name, package.before or "", package.to, "yes" if package.security else ""]
            for package in hosts[0].packages
        ]
        print_text("\n" + table(["PACKAGE", "FROM", "TO", "SECURITY"], cells))
    return status


async def read_patches(
    scope: Scope, nodes: Sequence[str], *, refresh: bool = False, forecast: bool = False
) -> Listing[ListedPatches]:
    """Returns the hosts' pending upgrades, after waiting for running package scans.

    With `forecast`, each row also has `restart_forecast`, the services that an upgrade would restart.
    """
    listing = await read_list(scope, PATCHES, nodes, refresh=refresh, all=forecast)
    notes = listing.notes if refresh else []
    deadline_s = time.monotonic() + SCAN_TIMEOUT_S
    while True:
        busy = [str(row.node) for row in listing.rows if row.busy]
        if not busy or time.monotonic() >= deadline_s:
            break
        await asyncio.sleep(POLL_INTERVAL_S)
        listing = await read_list(scope, PATCHES, nodes, all=forecast)
    if busy:
        print_notice(f"{', '.join(busy)}: still reading; these rows may be out of date")
    listing.notes = list(dict.fromkeys([*notes, *listing.notes]))
    return listing


@click.command(cls=QdCommand)
@click.argument(
    "selectors", nargs=-1, required=True, metavar="SELECTOR...", shell_complete=complete_node_names
)
@click.option("--security", is_flag=True, help="Only install security fixes and their dependencies.")
@click.option(
    "--reboot",
    type=click.Choice(["needed", "always", "never"]),
    default="needed",
    help="Whether to reboot a host after its upgrade. The value `never` also disables service restarts. Default: needed.",
)
@batch_options
@settle_option
@scoped("yes", "dry_run")
def patch(
    scope: Scope,
    selectors: tuple[str, ...],
    security: bool,
    reboot: str,
    batch: str | None,
    apart: str | None,
    settle: int | None,
) -> int:
    """Install the pending upgrades of hosts with apt or dnf, one host at a time.

    Each host refreshes its package lists and downloads the packages. If there is anything to do, the host is drained,
    upgraded, rebooted if necessary, and resumed. The next host starts when this one is as healthy as before. A
    failure stops the job. Jobs continue even if you close your laptop; `qd jobs` shows the progress. Requires the
    admin role.

    New dependencies and kernels are installed. Held packages and edited files in /etc are left unchanged, and only
    old kernels are removed. Services that still run a replaced program or library are restarted.

    SELECTOR: the name of a node, `all`, or a filter such as tag.zone=a or security_patches>0.

    \b
    Example:
      qd patch all --dry-run
    """
    options = JobOptions(batch or "1", apart, True, reboot, settle)
    preview = partial(_preview, scope, security, reboot) if scope.options["dry_run"] else None
    return run_async(run_rolling(scope, selectors, {"patch": {"security": security}}, options, preview))


async def _preview(
    scope: Scope, security: bool, reboot: str, prepared: Prepared, batches: list[list[Target]]
) -> int:
    """Prints the dry run of `qd patch`: the plan, and each host's upgrades according to its current package lists."""
    batch_numbers = {target.id: number for number, batch in enumerate(batches, 1) for target in batch}
    listing = await read_patches(scope, list(batch_numbers), forecast=True)
    listing.rows.sort(key=lambda host: list(batch_numbers).index(str(host.node_id)))
    rows = []
    for host in listing.rows:
        overrides = _option_overrides(host, security, reboot)
        rows.append({**host.data, **overrides, "batch": batch_numbers[str(host.node_id)], "dry_run": True})

    if scope.json:
        print_json(rows)
    else:
        hosts = PATCHES.decode(rows)
        lines = [prepared.forecast.order_text, list_table(PATCHES.name, hosts)]
        for host in hosts:
            lines += [clean(f"{host.node}: {effect}") for effect in _effects(host)]
        if any(host.packages for host in hosts):
            lines.append("a package's install script may also restart its own service, even a spared one")
            if reboot == "needed":
                lines.append(
                    "a host that needs a reboot after the upgrade reboots instead of restarting services"
                )
        print_text("\n".join([*lines, "nothing was started; each host refreshes its package lists first"]))
    return report_missing(listing, by_name=True)


def _option_overrides(host: ListedPatches, security: bool, reboot: str) -> Row:
    """Returns the fields to replace in a host's row, so that a dry run reflects --security and --reboot.

    For example, with --security the row lists only security upgrades, and the service restarts that they cause.
    """
    overrides: Row = {}
    if security:
        packages = [package for package in host.packages if package.security]
        overrides["pending"] = host.security
        overrides["packages"] = msgspec.to_builtins(packages)
        if not any(is_kernel(package.name) for package in packages):
            overrides["old_kernels"] = []
        if host.restart_forecast:
            restarts = [restart for restart in host.restart_forecast if restart.security]
            overrides["restart_forecast"] = msgspec.to_builtins(restarts)
    if reboot != "needed" or host.reboot_needed:
        overrides["would_restart"] = []
        overrides["restart_forecast"] = []
    return overrides


def _effects(host: ListedPatches) -> Iterator[str]:
    """Yields a line for each side effect of a host's upgrade. The table shows them too, but may truncate them."""
    if host.would_remove:
        yield f"a full upgrade would fail, because it would remove {', '.join(host.would_remove)}"
    if host.old_kernels:
        yield f"would remove the old kernel packages {', '.join(host.old_kernels)}"
    yield from _restarts(host)
    if host.reason:
        yield host.reason


def _restarts(host: ListedPatches) -> Iterator[str]:
    """Yields lines that name the units which an upgrade would restart, and those which it would skip, with the reason."""
    if host.restart_forecast is None:  # The host's scan failed.
        if host.would_restart:
            yield f"would restart {', '.join(host.would_restart)}"
        if host.pending != 0:
            yield "would restart the services whose code the upgrade replaces; their names are unknown"
        return
    by_reason: dict[str | None, list[str]] = {}
    for planned in host.restart_forecast:
        by_reason.setdefault(planned.spared, []).append(planned.unit)
    if None in by_reason:
        yield f"would restart {', '.join(by_reason.pop(None))}"
    for reason, units in by_reason.items():
        yield f"would spare {', '.join(units)} ({reason})"
