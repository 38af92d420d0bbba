"""Defines the daemons view and its columns."""

from collections.abc import Callable

from agent.protocol.lists.daemons import DAEMONS, HEALTHS
from agent.protocol.lists.services import KINDS, SERVICES
from agent.text import formatting
from agent.text.quantities import size_text
from agent.text.safe_text import elide, shorten_reason
from agent.views.drawing.cells import load_role
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from agent.views.lists.daemons import STATE_ROLES, STATES, DaemonRow, Daemons, daemon_key, saturation
from agent.views.tables.list_view import Fields, is_failing, list_view, mesh_facts
from agent.views.tables.table import CellContext, Column, hidden_column, text_column
from agent.views.tables.view_spec import PolledView


def daemon_lead(daemon: DaemonRow, glyphs: Glyphs) -> Line:
    """Returns the icon in front of a service. Its shape shows the state even without colour."""
    if daemon.is_unhealthy:
        return [(glyphs.state("degraded") if daemon.health == "degraded" else "!", daemon.role)]
    if daemon.last_error:
        return [(glyphs.state("degraded"), daemon.role)]
    return [("!" if daemon.fields.wanted is not None else glyphs.daemon(daemon.state), daemon.role)]


def ports_text(service: DaemonRow) -> str:
    return ", ".join(map(str, sorted(set(service.fields.ports or ()))))


def _state(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    return [(elide(daemon.word, cells, context.glyphs.ellipsis), STATE_ROLES.get(daemon.state, daemon.role))]


def _health(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    if not daemon.health:
        return [(formatting.UNKNOWN, "soft")]
    return [
        (elide(daemon.health, cells, context.glyphs.ellipsis), daemon.role if daemon.is_unhealthy else "text")
    ]


def _next(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    left = daemon.left_ms(context.now)
    return [] if left is None else [(formatting.countdown(left) if left > 0 else "now", "hot")]


def _restarts(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.fields.restarts
    return [(formatting.UNKNOWN if value is None else f"{value:.0f}", "hot" if value else "text")]


def _errors(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    count = daemon.fields.errors_per_min
    if count is None:
        return [(formatting.UNKNOWN, "soft")]
    return [(f"{count:.0f}", "hot" if daemon.last_error else "text")]


def _saturation(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = saturation(daemon)
    return [(formatting.share(value), load_role(value))]


def _cpu(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.fields.cpu
    return [(formatting.share(value), load_role(value))]


def _memory(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.fields.mem_bytes
    return [(formatting.UNKNOWN if value is None else size_text(int(value)), "text")]


def _note(daemon: DaemonRow) -> str:
    """Returns the status message that a daemon reported, or else the reason for its state.

    The reason is omitted if an explanation is already shown below the daemon's row.
    """
    return daemon.status or ("" if daemon.detail(daemon.received) else daemon.reason)


def _facts(rows: list[DaemonRow], me: str) -> frozenset[str]:
    """Returns the flags, such as `health`, that enable optional columns for these rows (see `Column.needs`)."""
    facts = mesh_facts(rows)
    tests: dict[str, Callable[[DaemonRow], object]] = {
        "next": lambda daemon: daemon.left_ms(daemon.received) is not None,
        "saturation": lambda daemon: saturation(daemon) is not None,
        "health": lambda daemon: daemon.health,
        "status": _note,
        "errors": lambda daemon: daemon.fields.errors_per_min,
        "usage": lambda daemon: daemon.fields.cpu is not None,
    }
    return frozenset(facts | {fact for fact, test in tests.items() if any(map(test, rows))})


def _text_columns(rows: list[DaemonRow], me: str) -> list[Column[DaemonRow]]:
    """Returns the columns of `qd view`. HEALTH is always included, because scripts read columns by position."""
    facts = _facts(rows, me) | {"health"}
    return [column for column in VIEW.columns if not column.needs or column.needs in facts]


field: Fields[DaemonRow] = Fields(DAEMONS)
service_field: Fields[DaemonRow] = Fields(SERVICES)
VIEW: PolledView[DaemonRow] = list_view(
    DAEMONS,
    service_field("name", "SERVICE", (10, 24, 32), 0, role="name", grows=(1, 3)),
    field(
        "state", "", (13,), 0, cell=_state, weight=lambda row: row.rank,
        about="state as in `qd daemons` or `qd services`, or `0 of 1` if no host can run the daemon",
    ),
    field("age_ms", "FOR", priority=3),
    field("health", "", (9,), cell=_health, needs="health"),
    field("until_ms", "RETRY IN", (8,), 1, key="next", cell=_next, value=DaemonRow.left_ms, needs="next", right=False),
    field("restarts", priority=4, cell=_restarts),
    field("errors_per_min", "ERR/MIN", priority=3, key="errors", cell=_errors, needs="errors"),
    service_field("cpu", cell=_cpu, needs="usage"),
    service_field("mem_bytes", "", (5,), 3, cell=_memory, needs="usage"),
    field("saturation", "LOAD", priority=4, cell=_saturation, value=lambda row, now: saturation(row), needs="saturation"),
    field("node", "", (8, 16, 40), 1, grows=(1, 3)),
    field.mesh(),
    field("pid", priority=7),
    text_column(
        "status", "STATUS", (12, 200), 5, _note, "the last status message, or the reason for the state",
        cut=shorten_reason, needs="status",
    ),
    hidden=(
        service_field.hidden("name", "daemon"),
        service_field.hidden("project"),
        service_field.hidden("image"),
        hidden_column("ports", "text", "the ports that it publishes", lambda row, now: ports_text(row) or None),
        hidden_column("kind", "word", "daemon, unit (a systemd service), container or guest", lambda row, now: row.kind),
        hidden_column("trouble", "flag", "whether the service has a problem", lambda row, now: row.has_problem),
        hidden_column("failing", "flag", "whether the alert `service failed` applies", is_failing),
    ),
    values={"state": (*STATES, "none"), "health": (*HEALTHS, "none"), "kind": KINDS},
    model=Daemons,
    order=daemon_key,
    facts=_facts,
    text_columns=_text_columns,
    detail=DaemonRow.detail,
    lead=lambda daemon, context: daemon_lead(daemon, context.glyphs),
    noun=("service", "services"),
    every_s=1,
)  # fmt: skip
