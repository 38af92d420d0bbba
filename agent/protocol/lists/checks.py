"""Declares the list `checks`: its row types, and the problems that alerts derive from a row."""

import re
from collections.abc import Iterable, Iterator
from math import inf
from typing import Annotated, Final, Protocol

import msgspec

from agent.protocol.api.lists import ListExtras
from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Row
from agent.protocol.lists.problem import (
    BuiltinAlert,
    Problem,
    Rank,
    Watch,
    failing_host_marker,
    last_lines,
    port_key,
    same_row_key,
    with_reason,
)
from agent.protocol.ops.check_kinds import CHECK_KINDS
from agent.protocol.ops.endpoint import parse_check_url
from agent.text import formatting
from agent.text.safe_text import shorten
from discovery.errors import QuarterdeckError
from discovery.time_units import DAY_MS, HOUR_MS
from discovery.wording import counted, some_names, span_text

STATES = ("down", "partial", "unknown", "warning", "pending", "up", "disabled")
"""The states of a check, worst first."""
DOWN, PARTIAL, UNKNOWN, WARNING, PENDING, UP, DISABLED = STATES
COMMAND = "command"
KINDS = (*dict.fromkeys(kind.name for kind in CHECK_KINDS.values()), "heartbeat", COMMAND)
_TCP_KINDS = frozenset(kind.name for kind in CHECK_KINDS.values() if kind.transport == "tcp")
# The steps at which a probe can fail before it sends a request. NAME is the DNS lookup.
CONNECT = "connect"
TLS = "tls"
NAME = "name"
ANSWERED = "answered"
"""Marks a failing target that is reachable, because it sent a bad response or certificate."""
REFUSED = "refused"
"""Marks a failing target whose host is reachable, because it refused the connection."""
REFUSED_COUNTS_MS = 180_000
"""Time for which a host may refuse connections while it shuts down or starts."""
LINE_DOWN: Final = "line_down"
"""The key under which a response with the list of checks reports an uplink outage (a `LineDown`)."""
LINE_DOWN_PREFIX = "the internet line is probably down: "
LINE = "(line)"
"""Kind and id of the synthetic row that represents an uplink outage. No real check can have this name."""
LINE_STATE = "line down"
"""The `Problem.state` of an uplink outage."""
PINGS_LOST = "pings lost"
"""The `Problem.state` of heartbeats that are late because the host that receives their pings is off as planned."""
EXPIRING = "expiring"
"""The `Problem.state` of a certificate that expires soon."""
LAG_PERIODS = 3
"""Number of probe intervals that a check may need to show a change: an outage takes two failed probes, and a new
certificate three probes."""
SLOW_PROBES_MS = 300_000
"""Probe interval above which a passing `partial` state could last long enough to fire `check warning`."""
RETENTION_DAYS = 400
"""Number of completed days for which a check's daily summaries are kept."""
_RANKS = {DOWN: Rank.FAILING, PARTIAL: Rank.WARNING, WARNING: Rank.WARNING}
CHECK_WARNING = "check warning"
NO_AGGREGATOR = "no host that keeps the checks answers"


class HostResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a check's latest probe or job run on one host."""

    node: str
    ok: bool
    took_ms: float | None = None
    age_ms: int | None = None
    detail: str | None = None
    node_id: str | None = None
    address: str | None = None
    state: str | None = None
    """The state of a command check on this host."""
    since_ms: int | None = None


class CheckHost(msgspec.Struct, frozen=True):
    """A host named in a check's row, such as the host on which the target or job runs."""

    node: str
    node_id: str
    absent: bool = False
    """True if the host is unresponsive, or has only just come back online."""


class PingHost(CheckHost, frozen=True):
    """The host that received a heartbeat's last ping."""

    planned: bool = False
    """True if the host is offline as planned, so that no `host down` reports the cause."""


class LastFailure(msgspec.Struct, frozen=True):
    """A heartbeat's latest failed run, and the host to which it was reported."""

    at_ms: int
    reason: str
    node: str
    node_id: str


class Fault(msgspec.Struct, frozen=True):
    """A connection or TLS failure. It occurs before any request is sent, so other checks of the address may share
    it."""

    step: str
    """The step that failed: CONNECT or TLS."""
    address: str
    """The address that the probes connect to, including the port."""
    on: str = ""
    """The selector of the probing hosts. Needed because one private address is a different machine in each network."""
    checks: list[str] = []
    """Names of the first few checks that probe the failing address."""
    count: int = 0
    """Total number of checks that probe the failing address."""


class Period(msgspec.Struct, frozen=True):
    """A check's time in each state, and its mean response time, during one half hour or day."""

    at_ms: int
    up_ms: int
    partial_ms: int
    down_ms: int
    took_ms: float | None

    @property
    def monitored_ms(self) -> int:
        return self.up_ms + self.partial_ms + self.down_ms


class MonitoredTime(Protocol):
    @property
    def monitored_ms(self) -> int: ...

    @property
    def down_ms(self) -> int: ...


def uptime_of(periods: Iterable[MonitoredTime]) -> float | None:
    """Returns the fraction of the monitored time in which a check wasn't down; None without data."""
    monitored_ms = 0
    down_ms = 0
    for period in periods:
        monitored_ms += period.monitored_ms
        down_ms += period.down_ms
    return (monitored_ms - down_ms) / monitored_ms if monitored_ms else None


class StateChange(msgspec.Struct, frozen=True):
    at_ms: int
    state: str
    reason: str


class CheckHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    """A check's uptime summaries and state changes, oldest first."""

    half_hours: list[Period]
    days: list[Period]
    changes: list[StateChange]
    now_ms: int | None = None
    """With `Query.recovered` or `since_ms`: the aggregator's time, because the viewer's clock may be wrong."""


class LineDown(msgspec.Struct, frozen=True):
    """An uplink outage: the hosts on which all probes of public addresses fail, and the affected checks."""

    hosts: list[CheckHost]
    checks: list[str]
    detail: str = ""
    """The most frequent error message of the failed probes."""
    mesh: str = ""
    paused: bool = False
    """True if all checks affected by the uplink outage are in a scheduled pause."""


class ListedCheck(Listed, frozen=True, kw_only=True):
    name: Annotated[str, Doc("name in the spec")]
    mesh: Mesh = None
    kind: Annotated[str, Doc("kind", choices=KINDS)]
    target: Annotated[str, Doc("the masked URL, a heartbeat's schedule, or a command's program")]
    state: Annotated[str, Doc("state", choices=STATES)]
    since_ms: Annotated[int | None, Doc("time in the current state")] = None
    reason: Annotated[str | None, Doc("how the check fails, and from which hosts")] = None
    cert_expires_at_ms: Annotated[int | None, Doc("earliest expiry in the certificate chain")] = None
    uptime: Annotated[
        float | None,
        Doc(
            "availability over the last 30 days; time without a result is excluded",
            kind="share",
        ),
    ] = None
    results: Annotated[
        list[HostResult],
        Doc(
            "each host's last result. Keys: `node`, `node_id`, `ok`, `took_ms`, `age_ms`, `detail`, `address`. Command "
            "checks add `state` and `since_ms`"
        ),
    ] = msgspec.field(default_factory=list)
    took_ms: Annotated[float | None, Doc("the median duration of successful probes")] = None
    cert_left_ms: Annotated[int | None, Doc("time until the certificate expires; negative afterwards")] = None
    expiring: Annotated[
        bool, Doc("true if a certificate expires within 14 days and is in the last sixth of its lifetime")
    ] = False
    recent: Annotated[
        str,
        Doc(
            "the last 12 hours, oldest first. Each character is a half hour's worst state: `u` (up), `p` (partial), `d` "
            "(down) or `-`"
        ),
    ] = ""
    hosts: Annotated[
        list[CheckHost],
        Doc("the hosts that run the checked service or job. Keys: `node`, `node_id`, `absent`"),
    ] = msgspec.field(default_factory=list)
    every_ms: Annotated[int | None, Doc("the probe interval on each host")] = None
    fault: Annotated[
        Fault | None,
        Doc("details of a connection failure (see below)"),
    ] = None
    on: Annotated[str | None, Doc("selector for the probing hosts")] = None
    answer: Annotated[
        str | None,
        Doc("whether a failed probe got a bad response or was refused", choices=(ANSWERED, REFUSED)),
    ] = None
    answer_ms: Annotated[
        int | None, Doc("how long the target has been sending bad responses or refusing connections")
    ] = None
    up_ms: Annotated[int | None, Doc("time since the last successful probe, if the check is down")] = None
    group: Annotated[
        str | None,
        Doc("identifier by which the alerts of related checks are grouped"),
    ] = None
    group_size: Annotated[int | None, Doc("number of checks in the group")] = None
    away: Annotated[list[CheckHost], Doc("the check's hosts, if all of them are offline")] = msgspec.field(
        default_factory=list
    )
    lost: Annotated[
        bool | None,
        Doc("true if the state has unexpectedly become `unknown`"),
    ] = None
    cert_name: Annotated[
        str | None,
        Doc("name of the CA certificate that expires first; null if the server's certificate expires first"),
    ] = None
    failures: Annotated[int | None, Doc("the check's `failures` setting in the spec")] = None
    paused: Annotated[bool, Doc("true during a scheduled `pause`")] = False
    last_lines: Annotated[list[str] | None, Doc("the last output of a heartbeat's job", "operate")] = None
    history: Annotated[
        CheckHistory | None,
        Doc("past results (see below). Only in `qd check`"),
    ] = None
    in_doubt: Annotated[
        bool,
        Doc("true if the hosts that reported the failure are now offline. The alert stays open"),
    ] = False
    last_failure: Annotated[
        LastFailure | None,
        Doc("a heartbeat's latest failure in the past 12 hours. Keys: `at_ms`, `reason`, `node`, `node_id`"),
    ] = None
    failure_lines: Annotated[list[str] | None, Doc("the last output of the failed run", "operate")] = None
    ping_host: Annotated[
        PingHost | None,
        Doc(
            "the host that received a heartbeat's last HTTP report. Keys: `node`, `node_id`, `absent`, "
            "`planned` (true for planned downtime)"
        ),
    ] = None
    host_header: Annotated[str | None, Doc("the check's `Host` header")] = None


def expiry_text(check: ListedCheck) -> str:
    """Returns a sentence that says which certificate of a check expires first, and when."""
    return f"{check.cert_name or 'the certificate'} {validity(check)}"


def validity(check: ListedCheck) -> str:
    """Returns `expires in …` or `has expired on …` for a check's certificate."""
    left_ms = check.cert_left_ms or 0
    expiry_date = formatting.date(check.cert_expires_at_ms)[:16]
    for unit_ms in (DAY_MS, HOUR_MS):  # rounded down, as in the column
        if left_ms >= 2 * unit_ms:
            left_ms -= left_ms % unit_ms
    return (
        f"expires in {span_text(left_ms)}, on {expiry_date}"
        if left_ms > 0
        else f"has expired on {expiry_date}"
    )


def check_problems(check: ListedCheck) -> Iterator[Problem]:
    """Yields one `Problem` for a check's state, and another for its certificate if it has one. Either may be healthy."""
    base = _base_problem(check)
    if check.kind == LINE:
        yield base._replace(
            title=f"{check.name} is down",
            reason=(check.reason or "").removeprefix(LINE_DOWN_PREFIX),
            text=check.reason or "",
            more="qd checks",
            state=LINE_STATE,
            replaced_checks=tuple(check.fault.checks) if check.fault else (),
        )
        return
    lag_periods = max(LAG_PERIODS, (check.failures or 0) + 1)
    base = base._replace(
        title=check.name,
        check=check.name,
        more=f"qd check {check.name}",
        is_current=check.state not in (PENDING, UNKNOWN) and not check.in_doubt,
        lag_ms=lag_periods * (check.every_ms or 0),
        prolongs=CHECK_WARNING if check.state == DOWN else "",
    )
    if check.state == DISABLED:
        yield base._replace(is_ignored=True, may_fire=False, state=DISABLED)
        return
    if check.kind == COMMAND:
        yield _command_problem(check, base)
        return
    yield _with_ping_host(check, _state_problem(check, base))
    if check.cert_left_ms is not None:
        yield _certificate_problem(check, base)


def _base_problem(check: ListedCheck) -> Problem:
    """Returns a `Problem` with the fields that all problems of a check share, for the caller to complete.

    It is attributed to the first responsive host in `check.hosts`, or else to the first host.
    """
    host = min(check.hosts, key=lambda host: host.absent, default=None)
    state_text = "partly down" if check.state == PARTIAL else check.state
    is_note = check.state in (UP, PENDING) and check.reason
    return Problem(
        check.name,
        host.node if host else None,
        host.node_id if host else None,
        rank=Rank.NOTE if is_note else _RANKS.get(check.state, Rank.HEALTHY),
        status=state_text,
        reason=(check.reason or "").removeprefix(f"{state_text} "),
        hosts=tuple(host.node_id for host in check.hosts),
        is_paused=check.paused,
    )


def _state_problem(check: ListedCheck, base: Problem) -> Problem:
    """Returns the `Problem` that says whether a check is up or down."""
    # `causes` has deduplication keys: alerts that share a key send one notification.
    causes, other_checks = _port_causes_and_details(check)
    if check.fault is not None and check.fault.step == TLS and _has_expired(check):
        causes = _certificate_causes(check)  # one notification covers the expiry and the outage
    reason = check.reason or ""
    description = reason if reason.startswith(check.state) else with_reason(base.status, reason)
    are_hosts_absent = all(host.absent for host in check.hosts)
    is_heartbeat = check.kind == "heartbeat"
    every_ms = check.every_ms or 0
    return base._replace(
        since_ms=check.since_ms,
        text=f"{_display_name(check)} is {description}",
        state=check.state,
        details=other_checks or _output_details(check),
        end=_recovery_text(check),
        causes=causes,
        # The hosts whose outage would explain the failure.
        missing=base.hosts if are_hosts_absent else (),
        answers_ms=_reachable_ms(check),
        is_failed_run=is_heartbeat and not all(result.ok for result in check.results),
        # After an acknowledgement, notify again if the job or the local service fails on a further host.
        worse=tuple(map(failing_host_marker, base.hosts)) if is_heartbeat or _loopback_hosts(check) else (),
        # Each host probes at its own time, so a check is partial for up to an interval around an outage.
        wait_s=every_ms / 1000 if check.state == PARTIAL and every_ms > SLOW_PROBES_MS else 0.0,
        last_healthy_ms=check.up_ms,
        # An alert about a failed service on one of these ports covers this check.
        needs=ports_of(check),
        batch_key=check.group or "",
        batch_size=check.group_size or 1,
    )


def _with_ping_host(check: ListedCheck, problem: Problem) -> Problem:
    """Adjusts the problem of a late heartbeat if the host that receives the job's reports is, or just was, offline.

    The job may have run and been unable to report, so the problem is attributed to that host's outage.
    """
    host = check.ping_host
    is_late = check.state == DOWN and all(result.ok for result in check.results)
    if host is None or not is_late:
        return problem
    shared_key = f"pings to {host.node_id}"
    if host.planned:
        return problem._replace(
            title=f"heartbeats via {host.node}",
            text=f"{host.node} is offline and can't receive pings",
            details=(
                f"{check.name} is late. Other heartbeats that ping {host.node} won't notify separately.",
            ),
            more="qd checks",
            state=PINGS_LOST,
            group=shared_key,
        )
    return problem._replace(missing=(host.node_id,) if host.absent else (), batch_key=shared_key)


def _command_problem(check: ListedCheck, base: Problem) -> Problem:
    """Returns the `Problem` of a check that runs a command. `check` may be one host's row from `rows_per_host`."""
    title = check.name
    output = check.reason or ""
    if len(check.hosts) == 1:
        title = f"{check.name} on {base.node}"
        output = output.removeprefix(f"{base.node}: ")
    summary = f"{title} has a warning" if check.state == WARNING else f"{title} is {check.state}"
    suffix = f": {output}" if output else ""
    are_hosts_absent = all(host.absent for host in check.hosts)
    return base._replace(
        rank=_RANKS.get(check.state, Rank.HEALTHY),  # the output of a healthy command is no note
        title=title,
        since_ms=check.since_ms,
        text=summary + suffix,
        state=check.state,
        end=(summary, suffix),
        missing=base.hosts if are_hosts_absent else (),
        lag_ms=0,
    )


def rows_per_host(row: Row) -> list[Row]:
    """Splits a command check into one row per host, so that each host alerts separately. Other rows stay whole."""
    check = CHECKS.parse_one(row) if row.get("kind") == COMMAND else None
    if check is None or not check.hosts:
        return [row]
    results = {result.node_id: result for result in check.results}
    rows = []
    for host in check.hosts:
        fields: Row = {"id": f"{check.name}/{host.node_id}", "hosts": [host], "in_doubt": False}
        result = results.get(host.node_id)
        if result is not None:
            fields |= {
                "state": result.state,
                "since_ms": result.since_ms,
                "reason": f"{host.node}: {result.detail}",
                "results": [result],
                "took_ms": result.took_ms,
                "lost": result.state == UNKNOWN,
            }
        elif check.state != DISABLED:
            # `ago_ms` marks the row as stale: a host without a result neither fires nor resolves an alert.
            fields |= {"state": UNKNOWN, "reason": None, "results": [], "ago_ms": 1}
        rows.append(row | msgspec.to_builtins(fields))
    return rows


def _certificate_problem(check: ListedCheck, base: Problem) -> Problem:
    """Returns the `Problem` that says whether a check's certificate expires soon."""
    expiry = expiry_text(check)
    # With an expired certificate a pending check will soon be down, and that alert is more useful.
    is_about_to_fail = check.state == PENDING and _has_expired(check)
    return base._replace(
        node=None,  # a host's outage can't explain an expiring certificate
        node_id=None,
        rank=Rank.FAILING if check.expiring else Rank.HEALTHY,
        status=EXPIRING,
        reason=expiry,
        text=f"{_display_name(check)}: {expiry}",
        state=EXPIRING,
        end=(f"{check.name}: resolved", f"; {expiry}"),
        causes=_certificate_causes(check),
        answers_ms=inf,
        columns=("expiring", "cert_left", "cert_expires"),
        may_fire=not is_about_to_fail,
    )


def _display_name(check: ListedCheck) -> str:
    if check.kind == "heartbeat":
        return check.name
    target = check.target
    url = re.fullmatch(r"(https?://)([^/?]+)(.*)", target)
    if check.host_header and url:
        # Link to the site, because the probed address, such as 127.0.0.1, is useless on a phone.
        scheme, address, path = url.groups()
        target = f"{scheme}{check.host_header}{path} at {address}"
    return f"{check.name} ({shorten(target, 200)})"


def _has_expired(check: ListedCheck) -> bool:
    return check.cert_left_ms is not None and check.cert_left_ms <= 0


def _certificate_causes(check: ListedCheck) -> tuple[str, ...]:
    """Returns the deduplication key shared by all checks whose certificate expires at the same moment."""
    return (same_row_key("checks", EXPIRING, str(check.cert_expires_at_ms)),)


def _recovery_text(check: ListedCheck) -> tuple[str, str]:
    """Returns the text of a check's recovery notification, as the parts before and after the outage's duration."""
    name = check.name
    reason = check.reason or ""
    if check.state != PARTIAL:
        return f"{name} is {check.state}", f": {reason}" if reason else ""
    # A recovering check is partial for one interval, until each host has probed again. Only later failures count.
    recent_ms = (check.since_ms or 0) - (check.every_ms or 0)
    if any(not result.ok and (result.age_ms or 0) < recent_ms for result in check.results):
        return f"{name} is still partly down", f", but {reason}"
    return f"{name} works again", f"; the last probes failed {reason}"


def _reachable_ms(check: ListedCheck) -> float | None:
    """Returns how long a failing check's target has been responding with errors, which rules out a dead host.

    Returns None if a host or network outage could explain the failure, and infinity for a heartbeat whose job has
    itself reported a failure.
    """
    if check.kind == "heartbeat":
        return None if all(result.ok for result in check.results) else inf
    is_early = check.answer == REFUSED and (check.answer_ms or 0) < REFUSED_COUNTS_MS
    return None if is_early else check.answer_ms


def ports_of(check: ListedCheck) -> tuple[str, ...]:
    """Returns `NODE_ID:PORT` for each TCP port on a mesh host that a check connects to.

    If the check selects its probing hosts with `on`, a loopback address stands for each of those hosts.
    """
    if check.kind not in _TCP_KINDS or check.state == DISABLED:
        return ()
    hosts = [host.node_id for host in check.hosts] or _loopback_hosts(check)
    origin = "/".join(check.target.partition("?")[0].split("/")[:3])  # the rest may be masked
    try:
        return tuple(port_key(host, parse_check_url(origin).port) for host in hosts)
    except QuarterdeckError, ValueError:
        return ()


def _loopback_hosts(check: ListedCheck) -> list[str]:
    """Returns the ids of the hosts on which a check probes a loopback address, as selected by the check's `on`."""
    results = check.results if check.on else []
    return [result.node_id or "" for result in results if (result.address or "").startswith(("127.", "::1"))]


def _output_details(check: ListedCheck) -> tuple[str, ...]:
    """Returns the last output lines of a heartbeat's job under a heading, while the heartbeat is down."""
    heading = (
        "Last lines of the last good run:" if all(result.ok for result in check.results) else "Last lines:"
    )
    lines = check.last_lines or []
    is_in_reason = len(lines) == 1 and (check.reason or "").endswith(f": {lines[0].strip()}")
    return last_lines(heading, lines) if check.state == DOWN and not is_in_reason else ()


def _port_causes_and_details(check: ListedCheck) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns (causes, details) for a check that can't connect to its port. Both are empty for other failures.

    `causes` has the port's deduplication key, and `details` has a line that names the port's other checks. HTTP errors are
    excluded: they concern only one URL, because a proxy may serve several programs.
    """
    fault = check.fault
    if fault is None or fault.step != CONNECT:
        return (), ()
    others = [name for name in fault.checks if name != check.name]
    more = fault.count - 1 - len(others)
    names = ", ".join(others)
    if more > 0:
        names += f" and {more} more"
    line = shorten(f"Also at {fault.address}, not notified separately: {names}", 1000)
    return (same_row_key("checks", fault.address, fault.on),), (line,) if others else ()


def _uplink_rows(extras: ListExtras) -> list[Row]:
    """Returns one synthetic check row for all hosts whose uplink is down, so that the outage alerts like a failed
    check."""
    try:
        outage = msgspec.convert(extras.get(LINE_DOWN), LineDown)
    except msgspec.ValidationError:
        return []
    hosts = some_names((host.node for host in outage.hosts), 3)
    reason = (
        f"{LINE_DOWN_PREFIX}all checks of public addresses fail on {hosts} ({outage.detail}); "
        f"this affects {counted(len(outage.checks), 'check')}: {some_names(outage.checks)}"
    )
    row: Row = {
        "id": LINE,
        "kind": LINE,
        "name": f"line of {hosts}",
        "mesh": outage.mesh,
        "target": "",
        "state": DOWN,
        "paused": outage.paused,
        "fault": {"step": CONNECT, "address": "", "checks": outage.checks},
        "reason": reason,
        "hosts": msgspec.to_builtins(outage.hosts),
    }
    return [row]


CHECKS = ListSpec(
    "checks",
    ListedCheck,
    "checks of web sites, ports, certificates and scheduled jobs",
    identity=("mesh", "name"),
    fan_out="none",
    for_alerts=True,
    watch=Watch(
        check_problems,
        (
            BuiltinAlert("check failed", "checks state:down"),
            BuiltinAlert(CHECK_WARNING, "checks state:warning,partial", "10m"),
            BuiltinAlert("certificate expires", "checks expiring:yes"),
        ),
        ends={
            LINE_STATE: "the {subject} is back {after}",
            PINGS_LOST: "{title} can report again {after}",
        },
        split_row=rows_per_host,
        more_rows=_uplink_rows,
        ends_unlisted=lambda state: state in (LINE_STATE, PINGS_LOST),
    ),
)
