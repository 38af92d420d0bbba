"""`qd history`: the load of a node over hours and days, even if the node is gone."""

from __future__ import annotations

import shutil
import sys
import time
from typing import TYPE_CHECKING

import click

from discovery.errors import Refused
from tui.cli.common import document, node_names, out, run, scoped
from tui.cli.help_layout import QdCommand
from tui.client.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, say

if TYPE_CHECKING:
    from agent.core.api.history import History
    from tui.ops.sender import Target

DAY = "24h"
MINUTE_MS = 60_000
STEPS = 288
"""Steps in `--json`: five minutes each in a day."""
LEAST_MS = 5 * MINUTE_MS
CELLS, CELLS_MOST, LINES = 80, 160, 9


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE", shell_complete=node_names)
@click.option(
    "--for",
    "span",
    metavar="DURATION",
    default=DAY,
    help="How far back, such as 90m, 24h or 7d. Default: 24h.",
)
@scoped()
def history(scope: Scope, node: str, span: str) -> None:
    """Show CPU, memory, disk, load, swap, pressure, temperature and traffic of the host of NODE over time, even if the
    node is gone.

    \b
    Example:
      qd history web-1 --for 7d
    """
    from agent.core.quantities import duration_ms

    try:
        span_ms = duration_ms(span)
    except ValueError as error:
        raise Fail(USAGE, f"history: --for {span!r}: {error}") from error
    if span_ms < LEAST_MS:
        raise Fail(USAGE, f"history: --for {span!r}: too short; use at least 5m")
    run(_history(scope, node, span_ms))


@retry_on_lost_link
async def _history(scope: Scope, text: str, span_ms: int) -> None:
    from tui.ops.sender import TargetResolver, unlisted_target

    cells = min(CELLS_MOST, shutil.get_terminal_size((CELLS, LINES)).columns)
    steps = min(STEPS if scope.json else 2 * cells, span_ms // MINUTE_MS)
    async with TargetResolver(scope.home, scope.via, scope.mesh, scope.operator_key, say) as resolver:
        try:
            target = await resolver.resolve(text)
        except Refused as error:
            if error.code != "gone":
                raise
            client, missing = await resolver.missing(text)
            target = unlisted_target(missing, client)
        now_ms = round(time.time() * 1000)
        response = await target.client.history(target.id, now_ms - span_ms, now_ms, now_ms, steps)
    if scope.json:
        document(document_of(target, response))
    else:
        out("\n".join(page(target, response, cells)))


def document_of(target: Target, response: History) -> dict[str, object]:
    """Returns the response for scripts: a sample for each step, dated by the step's end."""
    from agent.core.host_figures import FIGURES, figure_keys
    from agent.views.graph import read_figure, read_shares

    series = response["course"]
    columns = {
        "cpu": read_shares(series.get("cpu")),
        "cpu_most": read_shares(series.get("cpu_most")),
        "mem": read_shares(series.get("mem")),
        "mem_most": read_shares(series.get("mem_most")),
        "disk": read_shares(series.get("disk")),
    }
    count = min(map(len, columns.values()))
    figures = [read_figure(series, figure) for figure in FIGURES]
    step_ms = (series["to_ms"] - series["from_ms"]) / max(1, count)
    samples = [
        {
            "at_ms": round(series["from_ms"] + (at + 1) * step_ms),
            **{name: of[at] for name, of in columns.items()},
            **figure_keys([of[at] if at < len(of) else None for of in figures]),
        }
        for at in range(count)
    ]
    return {
        "id": target.id,
        "name": target.name,
        "mesh": target.mesh,
        "from_replica": response.get("from_replica"),
        "last_ms": response.get("last_ms"),
        "step_ms": round(step_ms),
        "samples": samples,
    }


def page(target: Target, response: History, cells: int) -> list[str]:
    """Returns the graphs for people."""
    from agent.core import formatting
    from agent.views.glyphs import GLYPH_SETS
    from agent.views.graph import load_graphs
    from agent.views.spans import line_text

    holder = response.get("from_replica")
    whose = f"from the copy of its log on {holder}" if holder else "reported by the node"
    last = f", last recorded {formatting.date(formatting.number(response.get('last_ms')))}"
    lines = load_graphs(
        response["course"], cells, LINES, glyphs=GLYPH_SETS["unicode" if _has_dots() else "ascii"]
    )
    return [
        f"{target.name} of {target.mesh}, {whose}{last}",
        *(line_text(line).rstrip() for line in lines),
    ]


def _has_dots() -> bool:
    """Returns True if the output's encoding has the characters that graphs are drawn with."""
    try:
        "⣿╰".encode(getattr(sys.stdout, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return False
    return True
