"""`qd disks` and `qd du`: list the file systems of hosts, and the largest entries of a folder."""

import click

from agent.protocol.lists.disks import DISKS, DU, ENTRIES, ENTRIES_MAX, ListedEntry
from agent.protocol.lists.listing import Listing
from discovery.errors import Refused
from discovery.text import os_text
from discovery.versions import other_version
from tui.cli.commands.monitor.simple_lists import list_command
from tui.cli.common import run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.lists import print_list, read_list
from tui.cli.row_selection import RowSelection
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope

disks = list_command(
    DISKS,
    "List the file systems of hosts: how full they are, when they will be full, and which hang or have turned read-only.",
)


@click.command(cls=QdCommand)
@click.argument("place", metavar="NODE:/PATH")
@scoped("limit", limit=f"How many entries to show, up to {ENTRIES_MAX}. Default: {ENTRIES}.")
def du(scope: Scope, place: str) -> int:
    """List the largest folders and files in a folder of a host, and deleted files that are still open.

    The scan stays on the file system of PATH, runs at idle priority, and stops after 20 s.

    \b
    Example:
      qd du web-1:/var
    """
    node, colon, rest = place.partition(":/")
    if not node or not colon:
        raise Fail(USAGE, f"du {place!r}: specify a node and an absolute path, such as web-1:/var")
    limit = min(ENTRIES_MAX, scope.options["limit"] or ENTRIES)
    listing = run_async(read_list(scope, DU, [node], path=os_text(f"/{rest}"), limit=limit))
    _raise_refusal(listing)
    listing.rows.sort(key=lambda entry: -(entry.size_bytes or 0))
    if listing.missing.names and not listing.rows and not scope.json:
        return print_list(scope, DU, listing, RowSelection(hosts=(node,)), empty="du: no response")
    return print_list(scope, DU, listing, RowSelection(hosts=(node,)))


def _raise_refusal(listing: Listing[ListedEntry]) -> None:
    """Raises the error of the only queried node if that node refused, so that the error's code sets the exit status."""
    if listing.rows or len(listing.missing.names) != 1:
        return
    (name,) = listing.missing.names
    if name in listing.missing.old:
        raise Refused("old_build", other_version(name))
    refusal = listing.missing.refused.get(name)
    if refusal is not None:
        raise refusal
