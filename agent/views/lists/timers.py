"""Lists the systemd timers and cron jobs of all hosts: failed ones first, then by their next run."""

import math
from functools import partial

from agent.protocol.lists.host_details import TIMERS, ListedTimer
from agent.text import formatting
from agent.text.safe_text import shorten
from agent.views.drawing.spans import Line
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.table import CellContext, text_column
from agent.views.tables.view_spec import PolledView
from discovery.time_units import MINUTE_MS

type TimerRow = ListRow[ListedTimer]

RESULT_ROLES = {"failed": "error", "running": "info"}


def variable_names(row: TimerRow) -> str:
    return " ".join(row.fields.environment)


def _time_cell(key: str, row: TimerRow, context: CellContext, cells: int) -> Line:
    at_ms = row.number(key)
    if at_ms is None or context.wall_ms is None:
        return [(formatting.date(at_ms), "soft")]
    wait_ms = at_ms - context.wall_ms
    if wait_ms <= 0:
        return [(f"{formatting.age(-wait_ms)} ago", "text")]
    hours, minutes = divmod(int(wait_ms // MINUTE_MS), 60)
    span = f"{hours}h{minutes:02}m" if 0 < hours < 24 else formatting.age(wait_ms)
    return [(f"in {span}", "text")]


def _result_cell(row: TimerRow, context: CellContext, cells: int) -> Line:
    result = row.fields.result
    return [(result or formatting.UNKNOWN, RESULT_ROLES.get(result or "", "soft"))]


field: Fields[TimerRow] = Fields(TIMERS)
VIEW: PolledView[TimerRow] = list_view(
    TIMERS,
    field("node", "", (6, 40), 0, role="name"),
    field.mesh(),
    field("name", "", (16, 28, 80), 0),
    field("kind", "", (5,), 5),
    field("schedule", "", (12, 24, 60), 2, grows=(3,)),
    field("next_ms", "", (9,), 0, cell=partial(_time_cell, "next_ms")),
    field("last_ms", "", (8,), 1, cell=partial(_time_cell, "last_ms")),
    field("result", "", (9,), 1, cell=_result_cell),
    or_blank(field("command", "", (16, 32, 400), 4, cut=shorten, grows=(4, 7))),
    or_blank(
        text_column("environment", "ENVIRONMENT", (11, 60), 8, variable_names, "the names of its variables")
    ),
    order=lambda row: (row.fields.result != "failed", row.fields.next_ms or math.inf, row.id),
    every_s=30,
    searches_cells=True,
)
