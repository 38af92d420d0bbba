"""`qd config`: lists the effective settings of hosts."""

import json

import click

from agent.protocol.lists.config import CONFIG, JSON_KEYS, ListedSetting
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.list_arguments import list_arguments
from tui.cli.lists import read_list, report_missing
from tui.cli.row_selection import ListArguments, RowSelection
from tui.cli.text_table import table
from tui.ops.scope import Scope


@click.command(cls=QdCommand)
@scoped()
@list_arguments(ListArguments(CONFIG.name, noun="settings"))
def config(scope: Scope, selection: RowSelection) -> int:
    """List the effective settings of hosts, and the source of each: default, spec, file, env or flag.

    To ignore a unit or disk, or to change the disk usage threshold, add an entry to the spec with `qd edit`:

    \b
      [[host]]
      on = "node=db-1"                # default: all hosts
      ignore_services = ["openipmi"]
      disk_full = 97

    \b
    Example:
      qd config web-1
    """
    listing = run_async(read_list(scope, CONFIG, selection.hosts))
    if selection.print_if_none_match(scope, listing.rows):
        return report_missing(listing, by_name=bool(selection.hosts))
    rows = sorted(selection.keep(listing.rows), key=_sort_key)
    if scope.json:
        print_json([{key: getattr(row, key) for key in JSON_KEYS} for row in rows])
    elif rows:
        print_text(table(("NODE", "MESH", "KEY", "SOURCE", "VALUE"), map(_cells, rows)))
    return report_missing(listing, by_name=bool(selection.hosts))


def _sort_key(row: ListedSetting) -> tuple[str, str, bool, str]:
    return row.mesh or "", row.node or "", row.source == "default", row.key


def _cells(row: ListedSetting) -> list[str]:
    source = f"{row.source}+spec" if row.merged else row.source
    return [row.node or "", row.mesh or "", row.key, source, _value_text(row.value)]


def _value_text(value: object) -> str:
    if value in (None, [], {}):
        return "-"
    if isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False)
