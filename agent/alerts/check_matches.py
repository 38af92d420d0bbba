"""Says what is wrong with a check that an alert matches, and how that ended. Pure."""

from __future__ import annotations

import msgspec

from agent.alerts.alert_record import Alert, Match
from agent.alerts.causes import same_row
from agent.core.formatting import list_of, mappings
from agent.core.lists.checks import CHECKS, CONNECT, DOWN, PARTIAL, TLS, Fault
from agent.core.lists.list_spec import Row
from agent.core.safe_text import clean, shorten
from agent.views.checks import LINE, CheckRow
from discovery.wording import some_names

LINE_STATE, EXPIRING = "line down", "expiring"
"""Values of `Alert.state`, beside the states of checks."""
OUTPUT_LINES, OUTPUT_CHARS = 6, 140
LAG_PERIODS = 3
"""Periods of a check within which its row shows a change: two failures in a row, or three sights of a new certificate."""


def match_of_check(row: CheckRow, now: float) -> Match:
    node, node_id, since_s = row.node or None, row.node_id or None, (row.age_ms(now) or 0.0) / 1000
    if row.text("kind") == LINE:
        title = f"{row.name} is down"
        return Match(row.name, node, node_id, row.reason, state=LINE_STATE, title=title, more="qd checks")
    why = row.reason if row.reason.startswith(row.state) else ": ".join(filter(None, (row.state, row.reason)))
    target = "" if row.text("kind") == "heartbeat" else f" ({shorten(row.text('target'), 200)})"
    causes, others = _shared_cause(row)
    return Match(
        row.name,
        node,
        node_id,
        f"{row.name}{target} is {why}",
        since_s,
        missing=tuple(host.node_id for host in row.hosts) if all(host.absent for host in row.hosts) else (),
        state=row.state,
        title=row.name,
        details=others or _output(row),
        more=f"qd check {row.name}",
        causes=causes,
        lag_ms=_lag_ms(row) if causes else 0,
    )


def _output(row: CheckRow) -> tuple[str, ...]:
    """Returns the last lines of a heartbeat's job."""
    lines = list_of(row.data.get("last_lines"))[-OUTPUT_LINES:] if row.state == DOWN else []
    has_failed = any(not result.get("ok") for result in mappings(row.data.get("results")))
    head = "Last lines:" if has_failed else "Last lines of the last good run:"
    return (head, *(shorten(clean(line), OUTPUT_CHARS) for line in lines)) if lines else ()


def _shared_cause(row: CheckRow) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the cause that other checks may have, too, and the line that names them: a port that takes no connection,
    or a certificate that has expired. An HTTP status is about one URL: a proxy has several programs behind it."""
    try:
        fault = msgspec.convert(row.data.get("fault"), Fault)
    except msgspec.ValidationError:
        return (), ()
    if fault.step == TLS and row.has_expired:
        return (_certificate_cause(row),), ()
    if fault.step != CONNECT:
        return (), ()
    others = [name for name in fault.checks if name != row.name]
    more = fault.count - 1 - len(others)
    names = ", ".join(others) + f" and {more} more" * (more > 0)
    line = shorten(clean(f"Also at {fault.address}, with no message of their own: {names}"), 1000)
    return (same_row(CHECKS.name, fault.address, fault.on),), (line,) if others else ()


def _certificate_cause(row: CheckRow) -> str:
    return same_row(CHECKS.name, EXPIRING, str(row.data.get("cert_expires_at_ms")))


def _lag_ms(row: CheckRow) -> int:
    return LAG_PERIODS * round(row.figure("every_ms") or 0)


def match_of_certificate(row: CheckRow) -> Match:
    """Returns the match of a rule on certificates. Checks that see the same end have one cause, and no host's absence
    explains it."""
    text = f"{row.name} ({shorten(row.text('target'), 200)}): {row.expiry}"
    return Match(
        row.name,
        None,
        None,
        text,
        state=EXPIRING,
        title=row.name,
        more=f"qd check {row.name}",
        causes=(_certificate_cause(row),),
        lag_ms=_lag_ms(row),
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
