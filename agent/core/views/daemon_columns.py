"""Defines the columns of the daemons view."""

from __future__ import annotations

from collections.abc import Callable

from agent.core.quantities import size_text
from agent.core.views import formatting
from agent.core.views.daemons import STATE_ROLES, DaemonRow, saturation
from agent.core.views.fleet_columns import load_role
from agent.core.views.glyphs import Glyphs
from agent.core.views.safe_text import elide, shorten_reason, width
from agent.core.views.spans import Line
from agent.core.views.table import CellContext, Column, hidden, text_cell

Cell = Callable[[DaemonRow, CellContext, int], Line]


def daemon_lead(daemon: DaemonRow, glyphs: Glyphs) -> Line:
    """Sign before a daemon, which shows its state without colour too."""
    if daemon.is_unhealthy:
        return [(glyphs.state("degraded") if daemon.health == "degraded" else "!", daemon.role)]
    if daemon.last_error:
        return [(glyphs.state("degraded"), daemon.role)]
    return [("!" if daemon.wanted is not None else glyphs.daemon(daemon.state), daemon.role)]


def _name(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    return [(elide(daemon.name, cells, context.glyphs.ellipsis), "name")]


def _state(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    return [(elide(daemon.word, cells, context.glyphs.ellipsis), STATE_ROLES.get(daemon.state, daemon.role))]


def _age(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(daemon.age_ms(context.now)), "text")]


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
    value = daemon.figure("restarts")
    return [(formatting.UNKNOWN if value is None else f"{value:.0f}", "hot" if value else "text")]


def _errors(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.figure("errors_per_min")
    role = "soft" if value is None else "hot" if daemon.last_error else "text"
    return [(formatting.UNKNOWN if value is None else f"{value:.0f}", role)]


def _full(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = saturation(daemon)
    return [(formatting.share(value), load_role(value))]


def _cpu(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.figure("cpu")
    return [(formatting.share(value), load_role(value))]


def _memory(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.figure("mem_bytes")
    return [(formatting.UNKNOWN if value is None else size_text(int(value)), "text")]


def _pid(daemon: DaemonRow, context: CellContext, cells: int) -> Line:
    value = daemon.figure("pid")
    return [(formatting.UNKNOWN if value is None else f"{value:.0f}", "soft" if value is None else "text")]


def _note(daemon: DaemonRow) -> str:
    return daemon.status or ("" if daemon.detail(daemon.received) else daemon.reason)


DAEMONS: tuple[Column[DaemonRow], ...] = (
    Column(
        "name", "SERVICE", "text", (10, 24, 32), 0, _name, lambda d, now: d.name,
        "the name of the daemon, unit or container", ideal=lambda d, s: width(d.name), grows=(1, 3),
    ),
    Column("state", "STATE", "word", (13,), 0, _state, lambda d, now: d.state or None,
        "running, starting, stopping, stopped, backing_off, crash_looping; units and containers also failed, restarting; "
        "`0 of 1` if no node can run it; sorts the worst first",
        weight=lambda d: d.rank,
    ),
    Column("age", "FOR", "duration", (4,), 3, _age, lambda d, now: d.age_ms(now),
        "how long it has been in its state", right=True,
    ),
    Column("health", "HEALTH", "word", (9,), 2, _health, lambda d, now: d.health or None,
        "healthy, degraded or unhealthy, by its own report or its health check",
    ),
    Column("next", "RETRY IN", "duration", (8,), 1, _next, lambda d, now: d.left_ms(now),
        "time until it is started again after a crash; longer in a crash loop", needs="next",
    ),
    Column("restarts", "RESTARTS", "number", (8,), 4, _restarts, lambda d, now: d.figure("restarts"),
        "restarts after crashes", right=True,
    ),
    Column("errors", "ERR/MIN", "number", (7,), 3, _errors, lambda d, now: d.figure("errors_per_min"),
        "errors a minute in its log; unknown for units, containers and older agents", right=True, needs="errors",
    ),
    Column("cpu", "CPU", "share", (4,), 2, _cpu, lambda d, now: d.figure("cpu"),
        "CPU that it uses, as a share of its host", right=True, needs="usage",
    ),
    Column("mem", "MEM", "number", (5,), 3, _memory, lambda d, now: d.figure("mem_bytes"),
        "memory that it uses, in bytes", right=True, needs="usage",
    ),
    Column("saturation", "LOAD", "share", (4,), 4, _full, lambda d, now: saturation(d),
        "how busy it is, by its own report", right=True, needs="saturation",
    ),
    Column(
        "node", "NODE", "text", (8, 16, 40), 1, text_cell(lambda d: d.node), lambda d, now: d.node or None,
        "the node that runs it", ideal=lambda d, s: width(d.node), grows=(1, 3),
    ),
    Column(
        "mesh", "MESH", "word", (5, 16), 6, text_cell(lambda d: d.mesh), lambda d, now: d.mesh or None,
        "the mesh it is in", needs="meshes", ideal=lambda d, s: width(d.mesh),
    ),
    Column("pid", "PID", "number", (7,), 7, _pid, lambda d, now: d.figure("pid"), "its process id", right=True),
    Column(
        "status", "STATUS", "text", (12, 200), 5, text_cell(_note, cut=shorten_reason), lambda d, now: _note(d) or None,
        "its last status message, or the reason for its state", ideal=lambda d, s: width(_note(d)),
        needs="status",
    ),
)  # fmt: skip


DAEMONS_HIDDEN: tuple[Column[DaemonRow], ...] = (
    hidden("daemon", "text", "the name of the daemon, unit or container", lambda d, now: d.name),
    hidden("kind", "word", "daemon, unit (a systemd service) or container", lambda d, now: d.kind),
    hidden("id", "word", "the id of its node", lambda d, now: d.node_id or None),
    hidden("reason", "text", "why it is in its state", lambda d, now: d.reason or None),
    hidden("held_back", "text", "what keeps it from running", lambda d, now: d.held_back or None),
    hidden(
        "intent", "word", "run or stop: what its spec or a command asks for", lambda d, now: d.intent or None
    ),
    hidden("trouble", "flag", "whether it is in trouble", lambda d, now: d.rank <= 3),
)


def daemon_facts(rows: list[DaemonRow]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    facts = {"meshes"} if len({daemon.mesh for daemon in rows}) > 1 else set()
    tests: dict[str, Callable[[DaemonRow], object]] = {
        "next": lambda daemon: daemon.left_ms(daemon.received) is not None,
        "saturation": lambda daemon: saturation(daemon) is not None,
        "status": _note,
        "errors": lambda daemon: daemon.figure("errors_per_min"),
        "usage": lambda daemon: daemon.figure("cpu") is not None,
    }
    return frozenset(facts | {fact for fact, test in tests.items() if any(map(test, rows))})
