"""`qd history`: the load of a node or of one of its services over hours and days, even if the node is gone."""

import shutil
import sys
import time

import click
lazy from msgspec.structs import asdict

from discovery.errors import Refused, Unreachable
from discovery.time_units import DAY_MS, MINUTE_MS
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.completion import service_names
from tui.cli.help_layout import QdCommand
from tui.client.dial.reconnect import retry_on_lost_link
from tui.exit_codes import USAGE, Fail, as_usage_error
from tui.ops.scope import Scope
lazy from agent.protocol.api.history import (
    SERVICE_HISTORY,
    SERVICE_HISTORY_DAYS,
    SERVICE_STEP_MS,
    History,
    ServiceHistory,
    ServiceHistoryQuery,
    ServiceHour,
)
lazy from agent.protocol.host_metrics import HOST_METRICS, metric_fields
lazy from agent.text.formatting import date, finite_number
lazy from agent.text.quantities import duration_ms
lazy from agent.views.drawing.glyphs import ASCII, UNICODE, Glyphs
lazy from agent.views.drawing.graph import load_graphs, read_metric, read_shares
lazy from agent.views.drawing.service_graph import service_graphs
lazy from agent.views.drawing.spans import Line, line_text
lazy from discovery.text import clean
lazy from tui.model.ops.service_ref import parse_service_ref
lazy from tui.ops.containers import plain_service_name
lazy from tui.ops.sender import Target, TargetResolver

DEFAULT_SPAN = "24h"
JSON_STEPS = 288
"""Maximum number of samples in the output of `--json`. For one day, each sample covers five minutes."""
SPAN_MIN_MS = 5 * MINUTE_MS
DEFAULT_WIDTH = 80
WIDTH_MAX = 160
GRAPH_HEIGHT = 9


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE[/NAME]", shell_complete=service_names)
@click.option(
    "--for",
    "span",
    metavar="DURATION",
    default=DEFAULT_SPAN,
    help="How far back, such as 90m, 24h or 7d. Default: 24h.",
)
@scoped()
def history(scope: Scope, node: str, span: str) -> None:
    """Show a host's past CPU, memory, disk and other metrics, even if the host is down. With NODE/NAME, show a service's
    hourly CPU and memory usage for up to 30 days.

    \b
    Examples:
      qd history web-1 --for 7d
      qd history web-1/nginx --for 30d
    """
    with as_usage_error(f"history: --for {span!r}"):
        span_ms = duration_ms(span)
    if span_ms < SPAN_MIN_MS:
        raise Fail(USAGE, f"history: --for {span!r}: too short; use at least 5m")
    if "/" in node:  # no node's name contains a slash
        run_async(_service_history(scope, node, span_ms))
    else:
        run_async(_host_history(scope, node, span_ms))


@retry_on_lost_link
async def _host_history(scope: Scope, text: str, span_ms: int) -> None:
    cells = _graph_width()
    steps = min(JSON_STEPS if scope.json else 2 * cells, span_ms // MINUTE_MS)
    async with scope.resolver() as resolver:
        target = await _resolve(resolver, text)
        now_ms = round(time.time() * 1000)
        response = await target.client.history(target.id, now_ms - span_ms, now_ms, now_ms, steps)
    if scope.json:
        print_json(host_document(target, response))
    else:
        print_text("\n".join(host_page(target, response, cells)))


@retry_on_lost_link
async def _service_history(scope: Scope, text: str, span_ms: int) -> None:
    reference = parse_service_ref(text)
    if reference.name.startswith("project:"):
        raise Fail(USAGE, f"{text}: a project has no history of its own; name one of its services")
    if span_ms > SERVICE_HISTORY_DAYS * DAY_MS:
        raise Fail(USAGE, f"history: --for: too long for a service; use at most {SERVICE_HISTORY_DAYS}d")
    async with scope.resolver() as resolver:
        target = await resolver.via_own_mesh(await _resolve(resolver, reference.node))
        now_ms = round(time.time() * 1000)
        try:
            name = await plain_service_name(target.client, target.id, reference.name)
        except (Refused, Unreachable) as error:
            if isinstance(error, Refused) and error.code == "ambiguous":
                raise
            # The history outlasts the container and its host. Compose names a service's container like this.
            name = f"container:{reference.name.replace('/', '-')}-1"
        query = ServiceHistoryQuery(target.id, name, now_ms - span_ms, now_ms, now_ms)
        response = await target.client.ask(SERVICE_HISTORY, query)
    if scope.json:
        print_json(service_document(target, response))
    else:
        print_text("\n".join(service_page(target, response, _graph_width())))


async def _resolve(resolver: TargetResolver, text: str) -> Target:
    """Returns the node that `text` names, even if the node is offline."""
    try:
        return await resolver.resolve(text)
    except Refused as error:
        if error.code != "gone":
            raise
        return await resolver.offline_target(text)


def service_document(target: Target, response: ServiceHistory) -> dict[str, object]:
    """Returns the `--json` output for a service, which has the same structure as `host_document`."""
    samples = []
    for count, hour in enumerate(response.hours, start=1):
        values = dict.fromkeys(ServiceHour.__struct_fields__) if hour is None else asdict(hour)
        samples.append({"at_ms": response.from_ms + count * SERVICE_STEP_MS, **values})
    return {
        "id": target.id,
        "name": target.name,
        "mesh": target.mesh,
        "service": response.name,
        "kind": response.kind,
        "from_replica": response.from_replica,
        "last_ms": response.last_ms,
        "step_ms": SERVICE_STEP_MS,
        "samples": samples,
    }


def host_document(target: Target, response: History) -> dict[str, object]:
    """Returns the `--json` output for a host: one sample per interval, with the interval's end as its time."""
    series = response["course"]
    columns = {
        "cpu": read_shares(series.get("cpu")),
        "cpu_most": read_shares(series.get("cpu_most")),
        "mem": read_shares(series.get("mem")),
        "mem_most": read_shares(series.get("mem_most")),
        "disk": read_shares(series.get("disk")),
    }
    count = min(map(len, columns.values()))
    metrics = [read_metric(series, metric) for metric in HOST_METRICS]
    step_ms = (series["to_ms"] - series["from_ms"]) / max(1, count)

    samples = []
    for index in range(count):
        at_ms = round(series["from_ms"] + (index + 1) * step_ms)
        usage = {name: values[index] for name, values in columns.items()}
        metric_values = [values[index] if index < len(values) else None for values in metrics]
        samples.append({"at_ms": at_ms, **usage, **metric_fields(metric_values)})
    return {
        "id": target.id,
        "name": target.name,
        "mesh": target.mesh,
        "from_replica": response.get("from_replica"),
        "last_ms": response.get("last_ms"),
        "step_ms": round(step_ms),
        "samples": samples,
    }


def host_page(target: Target, response: History, cells: int) -> list[str]:
    """Returns a heading and the graphs of a host's past load, as lines for a width of `cells` columns."""
    graphs = load_graphs(response["course"], cells, GRAPH_HEIGHT, glyphs=_glyphs())
    subject = f"{target.name} of {target.mesh}"
    return _with_heading(
        subject, response.get("from_replica"), finite_number(response.get("last_ms")), graphs
    )


def service_page(target: Target, response: ServiceHistory, cells: int) -> list[str]:
    """Returns a heading and the graphs of a service's past load, as lines for a width of `cells` columns."""
    graphs = service_graphs(response, cells, GRAPH_HEIGHT, _glyphs())
    subject = f"{target.name}/{response.name} of {target.mesh}"
    lines = _with_heading(subject, response.from_replica, response.last_ms, graphs)
    if response.last_ms is None:
        lines.append("Only a service with processes of its own is recorded, from a minute after its start.")
    return lines


def _with_heading(
    subject: str, replica_node: str | None, last_ms: float | None, graphs: list[Line]
) -> list[str]:
    source = f"from the copy of its log on {replica_node}" if replica_node else "reported by the node"
    heading = f"{subject}, {source}"
    if last_ms is not None:
        heading += f", last recorded {date(last_ms)}"
    return [clean(heading), *(line_text(line).rstrip() for line in graphs)]


def _graph_width() -> int:
    return min(WIDTH_MAX, shutil.get_terminal_size((DEFAULT_WIDTH, GRAPH_HEIGHT)).columns)


def _glyphs() -> Glyphs:
    """Returns ASCII glyphs if the output's encoding lacks the characters that graphs are drawn with."""
    try:
        "⣿╰".encode(getattr(sys.stdout, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return ASCII
    return UNICODE
