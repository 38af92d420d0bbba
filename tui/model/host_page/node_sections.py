"""Formats a node's own document as sections of its page.

Countdowns start at the time at which the document arrived.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from agent.core import formatting
from agent.core.api.engine_snapshot import DrainStatus, MaintenanceStatus, RecentFailure
from agent.core.api.node_page import NodePage
from agent.core.formatting import finite_number
from agent.core.lists.failures import FAILURES
from agent.core.safe_text import clean, elide, pad, width, wrap
from agent.views import daemon_columns
from agent.views.daemons import DaemonRow, Daemons, daemon_key, saturation
from agent.views.failures import FailureRow, drop_old_rests
from agent.views.glyphs import Glyphs
from agent.views.spans import Line
from discovery.wording import counted
from tui.model.page_data import rows_of

Item = TypeVar("Item", bound=Mapping[str, object])
ITEMS_MAX = 200
"""Number of items shown in a section; the rest is counted."""
_INDENT = 3


def left_text(value: object, passed_ms: float) -> str:
    """Returns `in 4:20` or `past by 12s`; empty without a figure. `passed_ms`: time since the document arrived."""
    figure = finite_number(value)
    if figure is None:
        return ""
    left = figure - passed_ms
    return f"in {formatting.countdown(left)}" if left > 0 else f"past by {formatting.age(-left)}"


def wrapped(text: str, cells: int, role: str = "text") -> list[Line]:
    parts = wrap(text, max(8, cells - _INDENT - 1))
    return [[(" " if not at else " " * _INDENT, "text"), (part, role)] for at, part in enumerate(parts)]


def _maps(value: list[Item] | None, first: int = 0) -> list[Item]:
    """Returns the items from `first` on; with `-ITEMS_MAX` the last ones."""
    found = value[first:][:ITEMS_MAX] if isinstance(value, list) else []
    return [item for item in found if isinstance(item, Mapping)]


def _rest(value: object) -> list[Line]:
    more = len(value) - ITEMS_MAX if isinstance(value, list) else 0
    return [[(f"   and {more} more", "soft")]] if more > 0 else []


def daemons(doc: NodePage, passed_ms: float, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a row for each daemon, trouble first, with its details below."""
    given = doc.get("daemons")
    found = sorted(Daemons.read(_maps(given)), key=daemon_key)
    now = passed_ms / 1000  # the rows arrived at 0
    name_cells = min(max((width(d.name) for d in found), default=0), max(10, cells // 3))
    lines: list[Line] = []
    for daemon in found:
        line: Line = [(" ", "text"), *daemon_columns.daemon_lead(daemon, glyphs), (" ", "text")]
        line += [(pad(elide(daemon.name, name_cells, glyphs.ellipsis), name_cells), "name")]
        line += [
            (f"  {pad(daemon.word, 13)}", daemon.role),
            (f"{formatting.age(daemon.age_ms(now)):>4}", "text"),
        ]
        line += [
            (
                f"  {pad(daemon.health or formatting.UNKNOWN, 9)}",
                daemon.role if daemon.is_unhealthy else "text",
            )
        ]
        room = cells - sum(width(text) for text, _ in line) - 3
        summary = daemon_summary(daemon)
        if summary and room > 8:
            line.append((f"  {elide(summary, room, glyphs.ellipsis)}", "soft"))
        why = daemon.detail(now)
        more: list[Line] = (
            [[("     ", "text"), (part, "text")] for part in wrap(why, cells - 7)] if why else []
        )
        lines += [line, *more]
    return lines + _rest(given)


def daemon_summary(daemon: DaemonRow) -> str:
    """Returns a daemon's restarts, load, reserved resources and status line."""
    restarts = daemon.fields.restarts
    full = saturation(daemon)
    facts = [
        counted(round(restarts), "restart") if restarts else "",
        f"load {formatting.share(full)}" if full is not None else "",
        f"needs {daemon.resources}" if daemon.resources else "",
        daemon.status,
    ]
    return ", ".join(filter(None, facts))


def maintenance(doc: NodePage, passed_ms: float, cells: int) -> list[Line]:
    """Returns the maintenance or drain under way: since when, by whom, what is left, and the deadline."""
    given = doc.get("local_maintenance")
    document = given if isinstance(given, Mapping) else MaintenanceStatus(state="")
    local = doc.get("local")
    drain = local.get("drain") if isinstance(local, Mapping) else None
    lines: list[Line] = []
    state = clean(document.get("state"))
    if state and state != "active":
        since = finite_number(document.get("since_ms"))
        head = state.replace("_", " ") + (
            f" for {formatting.age(since + passed_ms)}" if since is not None else ""
        )
        role = "dead" if state == "drain_failed" else "draining"
        lines += _progress_lines(head, document, passed_ms, cells, role, clean(document.get("reason")))
    if isinstance(drain, Mapping):
        since = finite_number(drain.get("age_ms"))
        done = drain.get("left") == []
        if done:
            drain = {**drain, "deadline_in_ms": None}
        head = ("drained" if done else "draining") + (
            f" for {formatting.age(since + passed_ms)}" if since is not None else ""
        )
        lines += _progress_lines(head, drain, passed_ms, cells, "draining")
    elif isinstance(local, Mapping) and local.get("cordoned") is True and not lines:
        lines += wrapped("cordoned: takes no new work", cells)
    return lines


def _progress_lines(
    head: str,
    document: MaintenanceStatus | DrainStatus,
    passed_ms: float,
    cells: int,
    role: str,
    reason: str = "",
) -> list[Line]:
    by = clean(document.get("by"))
    line: Line = [(f" {head}", role)]
    due_ms = finite_number(document.get("deadline_in_ms"))
    if due_ms is not None and due_ms > passed_ms:
        line.append((f"  {formatting.countdown(due_ms - passed_ms)} left until its deadline", "hot"))
    elif due_ms is not None:
        line.append((f"  past its deadline by {formatting.age(passed_ms - due_ms)}", "hot"))
    lines = [line]
    if reason:
        lines += wrapped(reason, cells)
    left = document.get("left")
    items = (
        [clean(item) for item in left[:ITEMS_MAX] if not isinstance(item, Mapping)]
        if isinstance(left, list)
        else []
    )
    if items:
        lines += wrapped(f"left to do: {', '.join(items)}", cells)
        lines += _rest(left)
    return lines + (wrapped(f"by {by}", cells, "soft") if by else [])


def wants(doc: NodePage, passed_ms: float, cells: int) -> list[Line]:
    """Returns the actions that the reconciler wants next, and since when."""
    given = doc.get("wants")
    lines: list[Line] = []
    for want in _maps(given):
        what = clean(want.get("kind")).replace("_", " ")
        age = finite_number(want.get("age_ms"))
        since = "" if age is None else f", wanted for {formatting.age(age + passed_ms)}"
        lines += wrapped(f"{what} {clean(want.get('target'))}".strip() + since, cells)
    return lines + _rest(given)


def held_back(doc: NodePage, passed_ms: float, cells: int) -> list[Line]:
    """Returns the actions that the node holds back: why, and for how long."""
    given = doc.get("held_back")
    lines: list[Line] = []
    for held in _maps(given):
        wait = left_text(held.get("in_ms"), passed_ms)
        wait = "now due" if wait.startswith("past") else wait
        what = clean(held.get("what"))
        why = clean(held.get("reason"))
        parts = wrap(f"{what}: {why}" if why else what, max(8, cells - width(wait) - 6))
        lines.append([(f" {parts[0]}", "text"), *([(f"  {wait}", "hot")] if wait else [])])
        lines += [[("   ", "text"), (part, "text")] for part in parts[1:]]
    return lines + _rest(given)


def backpressure(doc: NodePage, cells: int) -> list[Line]:
    """Returns a notice while too much work waits. The node is well, but moves of daemons and data are delayed."""
    local = doc.get("local")
    inside = isinstance(local, Mapping) and local.get("backpressure") is True
    if doc.get("backpressure") is not True and not inside:
        return []
    sentence = "too many changes at once: moves of daemons and copies are delayed"
    parts = wrap(sentence, max(8, cells - 17))
    lines: list[Line] = [[(" BUSY", "hot"), (f"  {parts[0]}", "text")]]
    return lines + [[(" " * 15, "text"), (part, "text")] for part in parts[1:]]


def failure_rows(
    doc: NodePage, received: float = 0.0, received_wall_ms: float | None = None
) -> list[FailureRow]:
    """Returns the node's failure ring, newest first. A live node sends only ages, which `received_wall_ms` dates."""
    rows = []
    last = doc.get("last_seen")
    if isinstance(last, Mapping):
        rows += [FailureRow(data, received) for data in _maps(last.get("failures"))]
    for failure in _maps(doc.get("recent_failures"), -ITEMS_MAX):
        data = {**failure, "until_ms": _rests_ms(failure)}
        age_ms = finite_number(failure.get("age_ms"))
        if received_wall_ms is not None and age_ms is not None:
            data.setdefault("at_ms", round(received_wall_ms - age_ms))
        rows.append(FailureRow(data, received))
    rows.sort(key=lambda failure: failure.fields.age_ms or 0.0)
    drop_old_rests(reversed(rows))
    return rows


def failures(doc: NodePage, passed_ms: float, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns the node's recent failures, newest first. Repeated ones share a line with their number."""
    given = doc.get("recent_failures")
    now = passed_ms / 1000  # the rows arrived at 0
    groups: list[list[FailureRow]] = []
    # The list also has units, containers and checks, which a live node's page lacks.
    listed = sorted((FailureRow(row, 0.0) for row in rows_of(doc, FAILURES)), key=lambda failure: failure.key)
    drop_old_rests(reversed(listed))
    for failure in listed or failure_rows(doc):
        if groups and _same(groups[-1][-1]) == _same(failure):
            groups[-1].append(failure)
        else:
            groups.append([failure])
    lines: list[Line] = []
    for group in groups:
        newest = group[0]
        times = f" ×{len(group)}" if len(group) > 1 else ""
        what = (
            " ".join(part for part in (newest.action.replace("_", " "), newest.target) if part)
            or newest.source
        )
        wait = newest.retry_text(now)
        parts = wrap(
            f"{what}: {newest.reason_text or 'no reason given'}{times}", max(8, cells - width(wait) - 10)
        )
        line: Line = [(f" {formatting.age(newest.age_ms(now)):>4} ", "soft"), (parts[0], "text")]
        lines.append([*line, (f"  {wait}", "hot")] if wait else line)
        lines += [[(" " * 6, "text"), (part, "text")] for part in parts[1:]]
    return lines + _rest(given)


def _rests_ms(data: RecentFailure) -> float | None:
    """Returns the milliseconds until a failed daemon is started again. Replicas of a dead node's record hold
    the time instead."""
    until_ms = finite_number(data.get("until_ms"))
    at_ms = finite_number(data.get("at_ms"))
    age_ms = finite_number(data.get("age_ms"))
    if until_ms is None or at_ms is None or age_ms is None:
        return finite_number(data.get("until_in_ms"))
    return until_ms - at_ms - age_ms


def _same(failure: FailureRow) -> tuple[str, ...]:
    return failure.source, failure.action, failure.target, failure.reason


def replicas(doc: NodePage, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a line for each chain or artifact: its replicas, its leader, and whether it is to be dropped."""
    given = doc.get("replicas")
    lines: list[Line] = []
    found = sorted(_maps(given), key=lambda replica: clean(replica.get("chain")))
    name_cells = min(max((width(clean(r.get("chain"))) for r in found), default=0), max(10, cells // 2))
    for replica in found:
        holders = replica.get("holders")
        desired = finite_number(replica.get("desired"))
        held = finite_number(replica.get("held"))  # agents of 0.2.0 don't count them
        held = len(holders) if held is None and isinstance(holders, list) else held
        counts = "/".join(formatting.UNKNOWN if n is None else f"{n:.0f}" for n in (held, desired))
        lacks = held is not None and desired is not None and held < desired
        leader = clean(replica.get("leader"))
        leader_text = f"leader {leader}" if leader else "no leader"
        line: Line = [
            (" " + pad(elide(clean(replica.get("chain")), name_cells, glyphs.ellipsis), name_cells), "name"),
            (f"  {counts:>5} held", "hot" if lacks else "text"),
        ]
        room = cells - name_cells - 16
        line.append((f"  {elide(leader_text, max(8, room), glyphs.ellipsis)}", "text"))
        if clean(replica.get("intent")) == "drop":
            line.append(("  will be dropped", "draining"))
        if replica.get("eviction_pending") is True:
            line.append(("  will be deleted here", "hot"))
        lines.append(line)
    return lines + _rest(given)


def peers(doc: NodePage, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a line for each peer: round trip, health, and any reason not to rely on it; trouble first."""
    given = doc.get("peers")
    found = []
    for peer in _maps(given):
        name = clean(peer.get("peer"))
        health = clean(peer.get("health"))
        stands = clean(peer.get("maintenance")).replace("_", " ")
        words = [
            health or formatting.UNKNOWN,
            clean(peer.get("reason")),
            "" if stands == "active" else stands,
        ]
        if peer.get("cordoned") is True:
            words.append("cordoned")
        if peer.get("draining") is True:
            words.append("draining")
        role = _HEALTH.get(health, "text")
        found.append(
            (
                role == "text",
                name,
                formatting.rtt(finite_number(peer.get("rtt_ms"))),
                ", ".join(filter(None, words)),
                role,
            )
        )
    name_cells = min(max((width(name) for _, name, *_ in found), default=0), max(10, cells // 2))
    lines: list[Line] = []
    for _, name, far, description, role in sorted(found):
        line: Line = [(" " + pad(elide(name, name_cells, glyphs.ellipsis), name_cells), "name")]
        room = cells - name_cells - 11
        lines.append([*line, (f"  {far:>6}  ", "text"), (elide(description, room, glyphs.ellipsis), role)])
    return lines + _rest(given)


_HEALTH = {"degraded": "degraded", "suspect": "degraded", "unreachable": "dead", "dead": "dead"}


def avoided(doc: NodePage, passed_ms: float, cells: int) -> list[Line]:
    """Returns a line for each node that gets no copies from this one for a while: why, and until when."""
    given = doc.get("avoid_list")
    lines: list[Line] = []
    for entry in _maps(given):
        left_ms = (finite_number(entry.get("expires_in_ms")) or 0.0) - passed_ms
        ends = f"; ends in {formatting.countdown(left_ms)}" if left_ms > 0 else ""
        lines += wrapped(f"{clean(entry.get('peer'))}: {clean(entry.get('reason'))}{ends}", cells)
    return lines + _rest(given)


def stats(doc: NodePage, cells: int) -> list[Line]:
    """Returns a line for each counter. Those at zero are only named."""
    given = doc.get("stats")
    found = {clean(k): v for k, v in given.items()} if isinstance(given, Mapping) else {}
    name_cells = min(28, max((width(name) for name, value in found.items() if value), default=0))
    lines: list[Line] = []
    for name, value in found.items():
        if value:
            figure = finite_number(value)
            text = (
                clean(value)
                if figure is None
                else f"{figure:.0f}"
                if figure == int(figure)
                else f"{figure:.3g}"
            )
            lines.append(
                [(" " + pad(name, name_cells), "soft"), (f"  {elide(text, cells - name_cells - 4)}", "text")]
            )
    none = ", ".join(name for name, value in found.items() if not value)
    return lines + (wrapped(f"0: {none}", cells, "soft") if none else [])
