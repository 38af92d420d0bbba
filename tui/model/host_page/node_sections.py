"""Formats a node's maintenance, pending actions, replicas and peers for the panels of its page.

`passed_ms` is the time since the node's response arrived. It is added to ages and subtracted from countdowns.
"""

from collections.abc import Sized

from msgspec.structs import replace

from agent.text import formatting
from agent.text.formatting import finite_number
from agent.text.safe_text import elide, pad, width, wrap
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from discovery.text import clean
from tui.model.host_page.node_details import NodeDetails, Peer, Progress
from tui.model.host_page.selection import ITEMS_MAX
from tui.model.page_parts import column_cells, name_cell, overflow_lines

_PEER_HEALTH_ROLES = {"degraded": "degraded", "suspect": "degraded", "unreachable": "dead", "dead": "dead"}
_INDENT = 3


def wrapped(text: str, cells: int, role: str = "text") -> list[Line]:
    """Returns text as wrapped lines with a hanging indent."""
    parts = wrap(text, max(8, cells - _INDENT - 1))
    return [[(" " if not index else " " * _INDENT, "text"), (part, role)] for index, part in enumerate(parts)]


def _overflow(items: Sized) -> list[Line]:
    return overflow_lines(len(items) - ITEMS_MAX)


def maintenance(page: NodeDetails, passed_ms: float, cells: int) -> list[Line]:
    """Describes a maintenance or drain in progress: its duration, deadline, remaining work and operator."""
    lines: list[Line] = []
    status = page.local_maintenance
    if status.state and status.state != "active":
        headline = status.state.replace("_", " ") + _duration_suffix(status.since_ms, passed_ms)
        role = "dead" if status.state == "drain_failed" else "draining"
        lines += _progress_lines(headline, status, passed_ms, cells, role, status.reason)

    drain = page.local.drain
    if drain is not None:
        headline = "draining"
        if drain.left == []:
            headline = "drained"
            drain = replace(drain, deadline_in_ms=None)
        headline += _duration_suffix(drain.age_ms, passed_ms)
        lines += _progress_lines(headline, drain, passed_ms, cells, "draining")
    elif page.local.cordoned and not lines:
        lines += wrapped("cordoned: takes no new work", cells)
    return lines


def _duration_suffix(age_ms: int | None, passed_ms: float) -> str:
    return "" if age_ms is None else f" for {formatting.age(age_ms + passed_ms)}"


def _progress_lines(
    headline: str, status: Progress, passed_ms: float, cells: int, role: str, reason: str = ""
) -> list[Line]:
    line: Line = [(f" {headline}", role)]
    due_ms = status.deadline_in_ms
    if due_ms is not None and due_ms > passed_ms:
        line.append((f"  {formatting.countdown(due_ms - passed_ms)} left until its deadline", "hot"))
    elif due_ms is not None:
        line.append((f"  past its deadline by {formatting.age(passed_ms - due_ms)}", "hot"))
    lines = [line]
    if reason:
        lines += wrapped(reason, cells)

    if status.left:
        lines += wrapped(f"left to do: {', '.join(status.left[:ITEMS_MAX])}", cells)
        lines += _overflow(status.left)
    return lines + (wrapped(f"by {status.by}", cells, "soft") if status.by else [])


def pending_actions(page: NodeDetails, passed_ms: float, cells: int) -> list[Line]:
    """Returns a line for each action that the agent still has to take, with the time that it has been pending."""
    lines: list[Line] = []
    for action in page.wants[:ITEMS_MAX]:
        kind = action.kind.replace("_", " ")
        since = "" if action.age_ms is None else f", wanted for {formatting.age(action.age_ms + passed_ms)}"
        lines += wrapped(f"{kind} {action.target}".strip() + since, cells)
    return lines + _overflow(page.wants)


def held_back(page: NodeDetails, passed_ms: float, cells: int) -> list[Line]:
    """Returns the actions that the node has postponed, each with the reason and the remaining delay."""
    lines: list[Line] = []
    for held in page.held_back[:ITEMS_MAX]:
        wait = "" if held.in_ms is None else _due_text(held.in_ms - passed_ms)
        text = f"{held.what}: {held.reason}" if held.reason else held.what
        parts = wrap(text, max(8, cells - width(wait) - 6))
        lines.append([(f" {parts[0]}", "text"), *([(f"  {wait}", "hot")] if wait else [])])
        lines += [[("   ", "text"), (part, "text")] for part in parts[1:]]
    return lines + _overflow(page.held_back)


def _due_text(remaining_ms: float) -> str:
    return f"in {formatting.countdown(remaining_ms)}" if remaining_ms > 0 else "now due"


def backpressure(page: NodeDetails, cells: int) -> list[Line]:
    """Returns a notice if the agent has so much queued work that it delays moves of daemons and data."""
    if not page.backpressure and not page.local.backpressure:
        return []
    sentence = "too many changes at once: moves of daemons and copies are delayed"
    parts = wrap(sentence, max(8, cells - 17))
    lines: list[Line] = [[(" BUSY", "hot"), (f"  {parts[0]}", "text")]]
    return lines + [[(" " * 15, "text"), (part, "text")] for part in parts[1:]]


def replicas(page: NodeDetails, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a line for each replicated log or artifact: its replica count, leader and any pending deletion."""
    lines: list[Line] = []
    rows = sorted(page.replicas[:ITEMS_MAX], key=lambda replica: str(replica.chain))
    name_cells = column_cells((str(replica.chain) for replica in rows), max(10, cells // 2))
    for replica in rows:
        held = replica.held
        desired = replica.desired
        counts = "/".join(formatting.UNKNOWN if count is None else str(count) for count in (held, desired))
        has_too_few = held is not None and desired is not None and held < desired
        leader_text = f"leader {replica.leader}" if replica.leader else "no leader"
        line: Line = [
            (" " + name_cell(str(replica.chain), name_cells, glyphs), "name"),
            (f"  {counts:>5} held", "hot" if has_too_few else "text"),
        ]
        room = cells - name_cells - 16
        line.append((f"  {elide(leader_text, max(8, room), glyphs.ellipsis)}", "text"))
        if replica.intent == "drop":
            line.append(("  will be dropped", "draining"))
        if replica.eviction_pending:
            line.append(("  will be deleted here", "hot"))
        lines.append(line)
    return lines + _overflow(page.replicas)


def peers(page: NodeDetails, cells: int, glyphs: Glyphs) -> list[Line]:
    """Returns a line for each peer with its round-trip time and health. Unhealthy peers come first."""
    rows = []
    for peer in page.peers[:ITEMS_MAX]:
        role = _PEER_HEALTH_ROLES.get(peer.health, "text")
        is_healthy = role == "text"
        rows.append((is_healthy, str(peer.peer), formatting.rtt(peer.rtt_ms), _peer_status(peer), role))

    name_cells = column_cells((name for _, name, *_ in rows), max(10, cells // 2))
    room = cells - name_cells - 11
    lines: list[Line] = []
    for _, name, rtt, status, role in sorted(rows):
        lines.append(
            [
                (" " + name_cell(name, name_cells, glyphs), "name"),
                (f"  {rtt:>6}  ", "text"),
                (elide(status, room, glyphs.ellipsis), role),
            ]
        )
    return lines + _overflow(page.peers)


def _peer_status(peer: Peer) -> str:
    phrases = (
        peer.health or formatting.UNKNOWN,
        peer.reason,
        "" if peer.maintenance == "active" else peer.maintenance.replace("_", " "),
        "cordoned" if peer.cordoned else "",
        "draining" if peer.draining else "",
    )
    return ", ".join(filter(None, phrases))


def avoided_peers(page: NodeDetails, passed_ms: float, cells: int) -> list[Line]:
    """Returns a line for each peer on which this node temporarily places no replicas, with the reason and the expiry."""
    lines: list[Line] = []
    for entry in page.avoid_list[:ITEMS_MAX]:
        left_ms = entry.expires_in_ms - passed_ms
        ends = f"; ends in {formatting.countdown(left_ms)}" if left_ms > 0 else ""
        lines += wrapped(f"{entry.peer}: {entry.reason}{ends}", cells)
    return lines + _overflow(page.avoid_list)


def stats(page: NodeDetails, cells: int) -> list[Line]:
    """Returns a line for each non-zero counter, and one line that lists the counters at zero."""
    non_zero = {name: value for name, value in page.stats.items() if value}
    name_cells = column_cells(non_zero, 28)

    lines: list[Line] = []
    for name, value in non_zero.items():
        text = elide(_counter_text(value), cells - name_cells - 4)
        lines.append([(" " + pad(name, name_cells), "soft"), (f"  {text}", "text")])
    zero_names = ", ".join(name for name in page.stats if name not in non_zero)
    if zero_names:
        lines += wrapped(f"0: {zero_names}", cells, "soft")
    return lines


def _counter_text(value: object) -> str:
    number = finite_number(value)
    if number is None:
        return clean(value)
    return f"{number:.0f}" if number == int(number) else f"{number:.3g}"
