"""Builds the rows of `qd checks` from an aggregator's data. No I/O."""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, partial

from msgspec.structs import replace

from agent.checks.aggregator import Aggregator
from agent.checks.check_status import WAITING, CheckStatus, Now
from agent.checks.heartbeat_rows import recent_failure, with_failure, with_ping_host
from agent.checks.probers import Host
from agent.protocol.lists.checks import (
    CONNECT,
    DISABLED,
    DOWN,
    NAME,
    NO_AGGREGATOR,
    TLS,
    UNKNOWN,
    UP,
    CheckHistory,
    CheckHost,
    Fault,
    HostResult,
    LineDown,
    ListedCheck,
    StateChange,
    uptime_of,
)
from agent.protocol.lists.listing import Query
lazy from agent.checks.command_rows import with_command_results

RECENT_RECOVERY_S = 30.0
"""Time for which a recovered check stays in the brief listing, which otherwise omits healthy checks."""
NAMES_MAX = 8
type Place = tuple[str, str]
"""The destination of a check's probes: `address:port`, and the `on` selector of the hosts that probe it."""


def check_rows(
    aggregator: Aggregator, query: Query, is_absent: Callable[[str, CheckStatus], bool], now: Now
) -> list[ListedCheck]:
    """Returns the rows of the checks that `query` selects. A brief query omits uptime data and healthy checks.

    `is_absent(host_id, status)` returns True if that host is unresponsive or has only just returned."""
    # Both scan all checks, so they are computed at most once, and only if a row needs them.
    names_at = cache(partial(_names_by_place, aggregator))
    group_sizes = cache(partial(_group_sizes, aggregator))

    rows = []
    for status, outages in _select_checks(aggregator, query, now):
        failed_run = recent_failure(aggregator, status.check, now)
        has_recent_problem = failed_run is not None or bool(outages)
        if query.brief and not has_recent_problem and _is_steadily_healthy(status, now):
            continue
        results = _results(aggregator, status, now)
        offline_probers = _away_probers(aggregator, status)
        if query.nodes is not None and _involved_hosts(status, results, offline_probers).isdisjoint(
            query.nodes
        ):
            continue

        row = _base_row(
            aggregator, status, results, offline_probers, _hosts(aggregator, status, is_absent), now
        )
        row = _with_certificate(row, status, now)
        row = _with_state_details(row, aggregator, status, is_absent, names_at, now)
        if row.group:
            row = replace(row, group_size=group_sizes()[row.group])
        if failed_run is not None:
            row = with_failure(row, status.check, *failed_run)
        # A heartbeat with a token is reported over HTTP, to any host.
        if status.check.token:
            row = with_ping_host(row, aggregator, status, is_absent)
        rows.append(_with_history(row, aggregator, status, query, outages, now))
    return rows


def _select_checks(
    aggregator: Aggregator, query: Query, now: Now
) -> Iterator[tuple[CheckStatus, list[StateChange]]]:
    """Yields (status, outages) for the check named `query.name`, or for all checks if no name is given.

    `query.recovered` selects only the checks with recent outages. Without it, `outages` is always empty.
    """
    for name, status in aggregator.statuses.items():
        if query.name not in (None, name):
            continue
        outages = status.history.recent_outages(now.ms) if query.recovered else []
        if query.recovered and not outages:
            continue
        yield status, outages


def _with_state_details(
    row: ListedCheck,
    aggregator: Aggregator,
    status: CheckStatus,
    is_absent: Callable[[str, CheckStatus], bool],
    names_at: Callable[[], dict[Place | None, list[str]]],
    now: Now,
) -> ListedCheck:
    """Adds details to a check's row: per-host results for a command check, or else the outage if it is down."""
    if status.check.command and status.check.enabled:
        return with_command_results(row, status, aggregator.roster, is_absent, now)
    if status.verdict.state == DOWN:
        return _with_outage(row, status, _fault(status, names_at), now)
    return row


def _with_history(
    row: ListedCheck,
    aggregator: Aggregator,
    status: CheckStatus,
    query: Query,
    outages: list[StateChange],
    now: Now,
) -> ListedCheck:
    """Adds uptime and history to a check's row.

    The uptime is omitted if `query.brief` is set. A query for one check by name gets the full history, one for a range
    of days gets their sum, and any other query gets only the state changes in `outages`.
    """
    if not query.brief:
        aggregator.count_time(status, now)
        row = replace(row, uptime=status.history.uptime(now.ms), recent=status.history.recent(now.ms))
    if query.name:
        row = replace(row, history=status.history.listed(now.ms, query.since_ms))
    elif query.since_ms is not None and query.at_ms is not None:
        total = status.history.total(query.since_ms, query.at_ms, now.ms)
        row = replace(row, uptime=uptime_of([total]), history=CheckHistory([], [total], [], now.ms))
    elif outages:
        row = replace(row, history=CheckHistory([], [], outages, now.ms))
    return row


def _is_expiring(status: CheckStatus, now: Now) -> bool:
    certificate = status.history.certificate
    return certificate is not None and now.ms >= certificate.expiring_at_ms


def _is_steadily_healthy(status: CheckStatus, now: Now) -> bool:
    """Returns True if a check is up without any warning, and has not just recovered."""
    has_note = bool(status.history.failed if status.check.command else status.verdict.reason)
    if status.verdict.state != UP or has_note or _is_expiring(status, now):
        return False
    return now.s - status.since_s > RECENT_RECOVERY_S


def _involved_hosts(status: CheckStatus, results: list[HostResult], away: list[Host]) -> set[str | None]:
    """Returns the ids of all hosts that are related to a check, for filtering checks by node.

    These are its probing hosts, the offline candidates in `away`, and the hosts that run the monitored service or job.
    """
    hosts = {result.node_id for result in results}
    hosts.update(status.probers, status.owners, status.verdict.hosts)
    hosts.update(host.key for host in away)
    return hosts


def _base_row(
    aggregator: Aggregator,
    status: CheckStatus,
    results: list[HostResult],
    away: list[Host],
    hosts: list[CheckHost],
    now: Now,
) -> ListedCheck:
    """Returns a check's row, without the fields for its certificate, outage and history."""
    target = status.target
    headers = {name.lower(): value for name, value in status.check.headers.items()}
    return ListedCheck(
        name=status.check.name,
        kind=status.kind,
        target=status.target_text,
        state=status.verdict.state,
        since_ms=max(0, _time_in_state_ms(status, now)),
        reason=status.verdict.reason or None,
        results=results,
        took_ms=status.took_ms,
        hosts=hosts,
        every_ms=None if target is None else round(target.every_s * 1000),
        on=status.check.on.strip() or None,
        group=_group(status),
        away=[CheckHost(host.name, host.key, absent=True) for host in away[:NAMES_MAX]],
        lost=_is_monitoring_lost(status, away),
        failures=None if target is None else target.failures,
        paused=status.pause.is_on,
        last_lines=_last_lines(aggregator, status),
        in_doubt=bool(status.awaited),
        host_header=headers.get("host"),
    )


def _with_certificate(row: ListedCheck, status: CheckStatus, now: Now) -> ListedCheck:
    certificate = status.history.certificate
    if certificate is None or not status.check.enabled:
        return row
    return replace(
        row,
        cert_expires_at_ms=certificate.expires_at_ms,
        cert_left_ms=certificate.expires_at_ms - now.ms,
        cert_name=certificate.name or None,
        expiring=_is_expiring(status, now),
    )


def _with_outage(row: ListedCheck, status: CheckStatus, fault: Fault | None, now: Now) -> ListedCheck:
    """Adds to a down check's row how the check fails, and when it last succeeded."""
    row = replace(row, fault=fault, up_ms=_up_ms(status, row.results, now))
    if status.answer:
        row = replace(row, answer=status.answer, answer_ms=round((now.s - status.answer_s) * 1000))
    if _failed_steps(status) == {NAME}:
        row = replace(row, group=NAME)  # failed lookups point to the name server, not to the target's host
    return row


def _failed_steps(status: CheckStatus) -> set[str]:
    return {timed.result.step for timed in status.results if timed.result.is_failing}


def _time_in_state_ms(status: CheckStatus, now: Now) -> int:
    # The history survives restarts, but doesn't record the states pending and unknown.
    if status.verdict.state == status.history.state:
        return round(now.ms - status.history.changed_ms)
    return round((now.s - status.since_s) * 1000)


def _is_monitoring_lost(status: CheckStatus, away: list[Host]) -> bool:
    """Returns True if a check's state is unknown without an expected cause, such as maintenance of its probing hosts."""
    if status.verdict.state != UNKNOWN or status.verdict.reason == WAITING:
        return False
    if status.target is None and not status.history.state:
        return False  # A heartbeat without a first run is down once its grace time has passed.
    # Workstations, and servers in planned maintenance, are expected to be offline.
    is_expected = bool(away) and all(host.planned or not host.is_server for host in away)
    return not is_expected


def _away_probers(aggregator: Aggregator, status: CheckStatus) -> list[Host]:
    """Returns the offline hosts that could probe a check, if no online host can."""
    if status.target is None or status.probers or not status.is_planned:
        return []
    return [host for host in aggregator.roster.matching(status.check.on) if not host.present]


def _up_ms(status: CheckStatus, results: list[HostResult], now: Now) -> int | None:
    """Returns the time since a check last succeeded; None if unknown."""
    if status.target is None:
        return max((result.age_ms or 0 for result in results if result.ok), default=None)
    return None if status.up_s is None else round((now.s - status.up_s) * 1000)


def _group(status: CheckStatus) -> str | None:
    """Returns the key by which the alerts of related checks are grouped: the id of the target's host, or
    `host:port`."""
    target = status.target
    if target is None:
        return None
    hosts = status.verdict.hosts or status.owners
    return hosts[0] if hosts else f"{target.endpoint.host}:{target.endpoint.port}"


def _group_sizes(aggregator: Aggregator) -> Counter[str | None]:
    sizes = Counter(map(_group, aggregator.statuses.values()))
    sizes[NAME] = sum(bool(each.target and each.target.is_name) for each in aggregator.statuses.values())
    return sizes


def _place(status: CheckStatus) -> Place | None:
    """Returns (address, selector): where a check's probes connect to, and the `on` selector of its probing hosts.

    The address is `host:port`, or only the host for ICMP. Returns None if the address is unknown.
    """
    target = status.target
    if target is None or not target.host:
        return None
    addresses = {timed.result.address for timed in status.results}
    if not addresses or "" in addresses:
        return None
    # A hostname with several addresses may resolve to a different address for each probe.
    host = addresses.pop() if len(addresses) == 1 else target.host
    on = status.check.on.strip()
    if target.endpoint.check_kind.transport == "icmp":
        return host, on
    if ":" in host:
        host = f"[{host}]"
    return f"{host}:{target.endpoint.port}", on


def _names_by_place(aggregator: Aggregator) -> dict[Place | None, list[str]]:
    found: dict[Place | None, list[str]] = {}
    for name in sorted(aggregator.statuses):
        found.setdefault(_place(aggregator.statuses[name]), []).append(name)
    return found


def _fault(status: CheckStatus, names_at: Callable[[], dict[Place | None, list[str]]]) -> Fault | None:
    """Returns the connection or TLS failure that all failing probes of a check report; None if they differ."""
    steps = _failed_steps(status)
    if steps not in ({CONNECT}, {TLS}):
        return None
    place = _place(status)
    if place is None:
        return None
    names = names_at()[place]
    return Fault(steps.pop(), *place, names[:NAMES_MAX], len(names))


def unknown_rows(aggregator: Aggregator, query: Query) -> list[ListedCheck]:
    """Returns a row in the state unknown for each selected check. Used when no aggregator responds."""

    rows = []
    for name, status in aggregator.statuses.items():
        if query.name not in (None, name):
            continue
        row = ListedCheck(name=name, kind=status.kind, target=status.target_text, state=DISABLED)
        if status.check.enabled:
            row = replace(row, state=UNKNOWN, reason=NO_AGGREGATOR, lost=True)
        if status.check.command:
            # Without its hosts, the check's per-host alerts would end as removed.
            runners = aggregator.roster.runners(status.check.on)
            row = replace(row, hosts=[CheckHost(host.name, host.key, not host.present) for host in runners])
        rows.append(row)
    return rows


def _hosts(
    aggregator: Aggregator, status: CheckStatus, is_absent: Callable[[str, CheckStatus], bool]
) -> list[CheckHost]:
    """Returns the hosts on which a check's target or job runs. Alerts name the first, so hosts in maintenance come
    last."""
    known = aggregator.roster.hosts
    hosts = sorted(
        (known[key] for key in status.verdict.hosts if key in known), key=lambda h: (h.planned, h.name)
    )
    is_down = status.verdict.state == DOWN
    return [
        CheckHost(host.name, host.key, not host.present or (is_down and is_absent(host.key, status)))
        for host in hosts
    ]


def _results(aggregator: Aggregator, status: CheckStatus, now: Now) -> list[HostResult]:
    """Returns each host's latest probe result or job run for a check, sorted by host name."""
    if not status.check.enabled:
        return []
    if status.target is None:
        found = _run_results(aggregator, status, now)
    else:
        found = _probe_results(aggregator, status, now)
    return sorted(found, key=lambda result: result.node)


def _probe_results(aggregator: Aggregator, status: CheckStatus, now: Now) -> Iterator[HostResult]:
    hosts = aggregator.roster.hosts
    for key, result, at_s in status.results:
        if key not in hosts:
            continue
        detail = result.detail
        if result.line_down:
            detail += "; this host's uplink is down"
        yield HostResult(
            node=hosts[key].name,
            ok=not result.failures,
            took_ms=result.took_ms,
            age_ms=round((now.s - at_s) * 1000),
            detail=detail or None,
            node_id=key,
            address=result.address or None,
        )


def _run_results(aggregator: Aggregator, status: CheckStatus, now: Now) -> Iterator[HostResult]:
    hosts = aggregator.roster.hosts
    for key, runs in aggregator.runs_of(status.check).items():
        if runs.ended_at_ms is None:
            continue
        yield HostResult(
            node=hosts[key].name if key in hosts else "a forgotten host",
            ok=runs.ok,
            took_ms=runs.took_ms,
            age_ms=max(0, now.ms - runs.ended_at_ms),
            detail=runs.detail or None,
            node_id=key,
        )


def _last_lines(aggregator: Aggregator, status: CheckStatus) -> list[str] | None:
    """Returns the output of a heartbeat's latest run. While the heartbeat is down, a failed run is preferred."""
    if status.target is not None:
        return None
    ended = [runs for runs in aggregator.runs_of(status.check).values() if runs.ended_at_ms is not None]
    last = max(
        ended,
        key=lambda runs: (status.verdict.state == DOWN and not runs.ok, runs.ended_at_ms),
        default=None,
    )
    return None if last is None else list(last.lines)


def line_down(aggregator: Aggregator) -> LineDown | None:
    """Returns the online hosts that report their uplink as down, with the affected checks; None if there are none."""
    hosts = aggregator.roster.hosts
    host_ids = set[str]()
    check_names = []
    error_counts = Counter[str]()
    for name, status in aggregator.statuses.items():
        cut_off = [timed for timed in status.results if timed.result.line_down]
        if cut_off:
            host_ids.update(timed.host for timed in cut_off)
            error_counts.update(timed.result.detail for timed in cut_off)
            check_names.append(name)
    online_hosts = sorted((hosts[key].name, key) for key in host_ids if key in hosts and hosts[key].present)
    if not online_hosts:
        return None
    paused = all(aggregator.statuses[name].pause.is_on for name in check_names)
    most_common_error, _ = error_counts.most_common(1)[0]
    return LineDown(
        [CheckHost(*each) for each in online_hosts], check_names, most_common_error, paused=paused
    )
