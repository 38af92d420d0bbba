"""Selects and orders the fleet's columns for `qd nodes`."""

import shutil
from collections.abc import Callable

from agent.text.formatting import UNKNOWN, age, fill, rtt, share
from agent.text.safe_text import width
from agent.views.drawing.glyphs import UNICODE
from agent.views.drawing.spans import line_text
from agent.views.fleet.fleet_columns import FLEET_BY_KEY, fleet_facts
from agent.views.fleet.node_row import NodeRow
from agent.views.tables.table import UNLIMITED_CELLS, CellContext

PIPED_ORDER = (
    "name", "state", "since", "kind", "cpu", "mem", "disk", "rtt", "addr", "build", "age",
    "load", "swap", "pressure", "temperature", "net_in", "net_out", "read", "write",
    "patches", "security_patches", "reboot_needed", "uptime",
)  # fmt: skip
"""The columns of `qd nodes` in a pipe. Scripts read columns by position, so only append to this list."""
TERMINAL_ORDER = (
    "name", "mesh", "state", "since", "kind", "cpu", "mem", "disk", "rtt", "addr", "build", "age", "uptime",
)  # fmt: skip
"""The columns that a terminal gets at any width. The rest of `PIPED_ORDER` follows as far as it fits."""
PREFERRED_EXTRAS = ("patches", "security_patches", "reboot_needed")
"""The columns that get a terminal's spare width first."""
GAP_CELLS = 2


def _state_text(state: str, label: str) -> str:
    return f"{UNICODE.state(state)} {label}"


def _build_text(row: NodeRow) -> str:
    """Returns the short build id, followed by STALE if a different build is installed on the host."""
    build = (row.fields.build or "")[:12]
    if not build:
        return UNKNOWN
    return f"{build} STALE" if row.fields.fresh is False else build


_OWN_HEADINGS = {"since": "FOR>", "addr": "ADDR"}
_OWN_TEXTS: dict[str, Callable[[NodeRow], str]] = {
    "name": lambda row: row.fields.name,
    "mesh": lambda row: row.mesh,
    "state": lambda row: _state_text(row.state, row.word),
    "since": lambda row: age(row.fields.since_ms),
    "kind": lambda row: row.fields.kind,
    "cpu": lambda row: share(row.fields.cpu),
    "mem": lambda row: share(row.fields.mem),
    "disk": lambda row: fill(row.fields.disk),
    "rtt": lambda row: rtt(row.fields.rtt_ms),
    "addr": lambda row: row.fields.addr or UNKNOWN,
    "build": _build_text,
}
"""Texts in which `qd nodes` differs from the columns' own cells. For example, it prints the last load of
a dead host. New columns need no entry."""


def piped_columns(rows: list[NodeRow]) -> dict[str, list[str]]:
    """Returns the cells of the piped `qd nodes` table, by column heading. A heading that ends in `>` is right-aligned."""
    return {_heading(key): _texts(key, rows) for key in PIPED_ORDER}


def terminal_columns(rows: list[NodeRow]) -> dict[str, list[str]]:
    """Returns the cells of the `qd nodes` table by column heading, for the useful columns that fit the terminal."""
    facts = fleet_facts(rows)
    columns = {_heading(key): _texts(key, rows) for key in _main_keys(rows, facts)}
    # Only a terminal shows `problem` as a state.
    columns[_heading("state")] = [_state_text(row.role, row.label) for row in rows]
    columns[_heading("since")] = [row.label_age(row.received) for row in rows]

    room = shutil.get_terminal_size().columns - len("  you")
    for heading, texts in columns.items():
        room -= max(map(width, (heading.rstrip(">"), *texts))) + GAP_CELLS

    for key in dict.fromkeys((*PREFERRED_EXTRAS, *PIPED_ORDER)):
        if key in TERMINAL_ORDER:
            continue
        column = FLEET_BY_KEY[key]
        if column.needs and column.needs not in facts:
            continue
        room -= column.widths[0] + GAP_CELLS
        if room < 0:
            break
        columns[_heading(key)] = _texts(key, rows)
    return columns


def _main_keys(rows: list[NodeRow], facts: frozenset[str]) -> list[str]:
    """Returns the keys of the columns worth showing on a terminal, in display order.

    For example, `mesh` is omitted if there is only one mesh, and `build` if all hosts run the same, current build.
    """
    hosts = [row for row in rows if row.is_host]
    is_useful = {
        "mesh": "meshes" in facts,
        "kind": any(row.kind != "compute" for row in hosts),
        "rtt": "far" in facts,
        "build": len({row.fields.build for row in hosts}) > 1 or any(row.runs_old_code for row in rows),
    }
    return [key for key in TERMINAL_ORDER if is_useful.get(key, True)]


def _heading(key: str) -> str:
    if key in _OWN_HEADINGS:
        return _OWN_HEADINGS[key]
    column = FLEET_BY_KEY[key]
    return f"{column.title}>" if column.right else column.title


def _texts(key: str, rows: list[NodeRow]) -> list[str]:
    if key in _OWN_TEXTS:
        return [_OWN_TEXTS[key](row) for row in rows]
    cell = FLEET_BY_KEY[key].cell
    return [line_text(cell(row, CellContext(row.received), UNLIMITED_CELLS)) for row in rows]
