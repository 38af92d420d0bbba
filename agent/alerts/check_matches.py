"""Says what is wrong with a check that an alert matches, and how that ended. Pure."""

from __future__ import annotations

import msgspec

from agent.alerts.alert_record import Alert, Match
from agent.alerts.causes import same_row
from agent.core.lists.checks import CHECKS, DOWN, LINE_DOWN, PARTIAL, LineDown
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing
from agent.core.views.checks import CheckRow
from agent.core.views.formatting import list_of
from agent.core.views.safe_text import clean, shorten
from discovery.wording import counted, some_names

LINE = "(line)"
"""Kind and id of the row that stands for a line which is down. No check can have this name."""
LINE_STATE, EXPIRING = "line down", "expiring"
"""Values of `Alert.state`, beside the states of checks."""
OUTPUT_LINES, OUTPUT_CHARS = 6, 140


def with_line_row(found: Listing, mesh: str) -> list[Row]:
    """Returns the rows of the checks, and one for all hosts whose line is down, so that the same rules report that."""
    try:
        line = msgspec.convert(found.more.get(LINE_DOWN), LineDown)
    except msgspec.ValidationError:
        return found.rows
    hosts = some_names((host.node for host in line.hosts), 3)
    reason = (
        f"no public address answers on {hosts}, so the line is probably down. "
        f"No verdict from there on {counted(len(line.checks), 'check')}: {some_names(line.checks)}"
    )
    row = {
        "id": LINE,
        "kind": LINE,
        "name": f"line of {hosts}",
        "mesh": mesh,
        "state": DOWN,
        "reason": reason,
    }
    return [*found.rows, {**row, "hosts": msgspec.to_builtins(line.hosts)}]


def match_of_check(row: CheckRow, now: float) -> Match:
    node, node_id, since_s = row.node or None, row.node_id or None, (row.age_ms(now) or 0.0) / 1000
    if row.text("kind") == LINE:
        title = f"{row.name} is down"
        return Match(row.name, node, node_id, row.reason, state=LINE_STATE, title=title, more="qd checks")
    why = row.reason if row.reason.startswith(row.state) else ": ".join(filter(None, (row.state, row.reason)))
    target = "" if row.text("kind") == "heartbeat" else f" ({shorten(row.text('target'), 200)})"
    lines = [
        shorten(clean(line), OUTPUT_CHARS) for line in list_of(row.data.get("last_lines"))[-OUTPUT_LINES:]
    ]
    return Match(
        row.name,
        node,
        node_id,
        f"{row.name}{target} is {why}",
        since_s,
        missing=tuple(host.node_id for host in row.hosts) if all(host.absent for host in row.hosts) else (),
        state=row.state,
        title=row.name,
        details=("Last lines:", *lines) if lines and row.state == DOWN else (),
        more=f"qd check {row.name}",
    )


def match_of_certificate(row: CheckRow) -> Match:
    """Returns the match of a rule on certificates. Checks that see the same end have one cause, and no host's absence
    explains it."""
    text = f"{row.name} ({shorten(row.text('target'), 200)}): {row.expiry}"
    cause = same_row(CHECKS.name, EXPIRING, str(row.data.get("cert_expires_at_ms")))
    return Match(
        row.name,
        None,
        None,
        text,
        state=EXPIRING,
        title=row.name,
        more=f"qd check {row.name}",
        causes=(cause,),
    )


def end_of_check(alert: Alert, row: object, after: str) -> str:
    """Returns the sentence about the end of an alert on a check; empty if there is nothing special to say."""
    if alert.state == LINE_STATE:
        return f"the {alert.subject} is back {after}"
    if not isinstance(row, CheckRow):
        return ""
    if alert.state == EXPIRING:
        return f"{row.name}: over {after}" + f"; {row.expiry}" * (
            row.figure("cert_expires_at_ms") is not None
        )
    if alert.state == DOWN and row.state == PARTIAL:  # mostly, a host just hasn't probed again yet
        return f"{row.name} works again {after}; the last probes failed {row.reason}"
    return f"{row.name} is {row.state} {after}" + f": {row.reason}" * bool(row.reason)


def owned_lines(rows: list[Row], node_id: str) -> list[str]:
    """Returns the line about the checks that belong to a dead host."""
    found = sorted((CheckRow(row, 0.0) for row in rows), key=lambda row: (row.state != DOWN, row.name))
    names = [
        row.name + " (down)" * (row.state == DOWN)
        for row in found
        if any(h.node_id == node_id for h in row.hosts)
    ]
    return [f"Its checks: {some_names(names)}"] if names else []
