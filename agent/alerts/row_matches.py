"""Says what is wrong with a row that an alert matches, and how that ended: in words, and as causes. Pure."""

from __future__ import annotations

import shlex
from typing import Any

from agent.alerts.alert_record import CUT_OFF, DAEMON, DAEMONS_MAX, DEAD, PAUSED, REPORT, Alert, Match
from agent.alerts.causes import ailment, death, same_row
from agent.alerts.check_matches import end_of_check, match_of_check
from agent.alerts.disk_alerts import DISK_ENDS, disk_match
from agent.core.formatting import mappings
from agent.core.lists.hardware import FAILING
from agent.core.safe_text import clean, shorten
from agent.host.memory_kills import MemoryKill
from agent.views.checks import CheckRow
from agent.views.daemons import DaemonRow
from agent.views.disks import DiskRow
from agent.views.failures import FailureRow
from agent.views.fleet import NodeRow
from agent.views.hardware import HardwareRow
from agent.views.jobs import JobRow, host_outcome
from agent.views.meshes import MeshRow
from agent.views.node_causes import DAEMON_CODES, ailments
from discovery.lifecycle import CauseCode
from discovery.wording import counted, some_names, span_text

COMMAND_CHARS = 120
OUTPUT_LINES, OUTPUT_CHARS = 6, 140
"""Output of a failed job that fits into a message beside its text."""
REPORT_LINES, REPORT_CHARS = 7, 240
FAILED = "failed"
"""`Alert.state` of a unit or container among the failures."""


def make_match(row: Any, now: float) -> Match:
    """Returns the match of a row."""
    if isinstance(row, NodeRow):
        match = _of_node(row, now)
    elif isinstance(row, DaemonRow):
        match = _of_daemon(row, now)
    elif isinstance(row, FailureRow):
        match = _of_failure(row, now)
    elif isinstance(row, JobRow):
        match = _of_window(row, now) if row.is_report else _of_job(row, now)
    elif isinstance(row, DiskRow):
        match = disk_match(row)
    elif isinstance(row, CheckRow):
        match = match_of_check(row, now)
    elif isinstance(row, HardwareRow):
        match = _of_hardware(row, now)
    elif isinstance(row, MeshRow):
        text = _with_reason(f"mesh {row.name}: {row.lease_text(now)}", row.detail(now))
        match = Match(row.name, None, None, text, _seconds(row.expired_ms(now)), more="qd meshes")
    else:
        match = _match(row, getattr(row, "name", "") or row.id, row.paragraph(now), now)
    return match._replace(
        subject=match.subject[:256],
        text=match.text[:900],
        title=(match.title or match.subject)[:256],
        more=match.more if len(match.more) <= 256 else "",
    )


def _match(row: Any, subject: str, text: str, now: float) -> Match:
    """Returns the match of a row of any list."""
    node, node_id = getattr(row, "node", "") or None, getattr(row, "node_id", "") or None
    title = subject if node in (None, subject) else f"{subject} on {node}"
    age_ms = row.age_ms(now) if hasattr(row, "age_ms") else None
    return Match(subject, node, node_id, text, _seconds(age_ms), title=title)


def _with_reason(trouble: str, why: str) -> str:
    return f"{trouble}: {why}" if why and why not in trouble else trouble


def _seconds(ms: float | None) -> float:
    return max(0.0, (ms or 0.0) / 1000)


def _failing(name: str, is_unhealthy: bool = False) -> str:
    """Returns what fails, so that alerts from different views agree: `api down` or `api unhealthy`."""
    return f"{name} {'unhealthy' if is_unhealthy else 'down'}"[:256]


def _logs(node: str, name: str) -> str:
    return f"qd logs {shlex.quote(f'{node}/{name}')}"


def _of_node(row: NodeRow, now: float) -> Match:
    text = _with_reason(f"{row.name} is {row.word}", row.reason)
    match = Match(
        row.name,
        row.name,
        row.id,
        text,
        _seconds(row.since_ms(now)),
        state=row.word,
        more=f"qd node {row.name}",
    )
    if row.state == "dead":
        return match._replace(missing=(row.id,))
    causes = ailments(row.causes) if row.state == "degraded" else []
    if causes and all(cause.code in DAEMON_CODES for cause in causes):
        failing = (_failing(name, code == CauseCode.DAEMON_UNHEALTHY) for code, name in causes)
        return match._replace(cause=DAEMON, daemons=tuple(failing))
    return match


def _restarts(row: DaemonRow) -> int:
    return int(row.figure("restarts") or 0)


def _daemon_trouble(row: DaemonRow) -> str:
    """Returns the words that follow the name of a service."""
    if row.wanted is not None:
        return f" runs on only {row.word} nodes" if row.figure("placed") else " runs nowhere"
    if row.is_unhealthy and not (row.is_failing and row.health != "unhealthy"):
        return f" is {row.health}"
    is_again = row.state in ("running", "starting") or (row.state == "restarting" and _restarts(row) > 1)
    if row.state in ("crash_looping", "backing_off") or (row.is_failing and is_again):
        return " has crashed" if row.state == "backing_off" else " is in a crash loop"
    return {"failed": " has failed", "restarting": " has ended"}.get(row.state) or (
        f" {row.word}" if row.is_lost else f" is {row.word}"
    )


def _of_daemon(row: DaemonRow, now: float) -> Match:
    match = _match(row, row.name, "", now)
    why = row.held_back if row.is_waiting and row.held_back else row.reason or row.last_error
    match = match._replace(text=_with_reason(match.title + _daemon_trouble(row), why))
    nowhere = (same_row("daemons", f"{row.mesh}/{row.name}"),)
    if row.missing_nodes or not row.node_id:
        return match._replace(missing=row.missing_nodes, causes=nowhere, more="qd daemons")
    if row.is_failing and _restarts(row) and row.health != "unhealthy":
        match = match._replace(details=(f"It was restarted {counted(_restarts(row), 'time')}",))
    if row.is_failing and row.kind != "daemon":
        setting = f'ignore_services = ["{row.name.removesuffix(".service")}"]'
        advice = f"If it doesn't matter: {setting} in config.toml on {row.node}"
        match = match._replace(details=(*match.details, advice))
    return match._replace(
        cause=DAEMON,
        daemons=(_failing(row.name, row.is_unhealthy and row.kind == "daemon"),),
        causes=nowhere if row.runs_nowhere else (),
        more="qd daemons" if row.is_waiting else _logs(row.node, row.name),
    )


def _of_failure(row: FailureRow, now: float) -> Match:
    if row.source == "boot":
        return _of_boot(row, now)
    match = _match(row, row.target or row.node or row.id, "", now)
    down = _failing(row.target)
    if row.source == "oom":
        causes = (ailment(row.node_id, down),) if row.target else (same_row("failures", row.id),)
        text = f"{match.title}: {row.reason or MemoryKill(0).text()}"  # a host at `observe` gives no reason
        return match._replace(text=text, is_event=True, causes=causes, more=f"qd top {row.node} --by mem")
    if row.source in ("unit", "container"):
        return match._replace(
            text=_with_reason(f"{match.title} failed", row.reason),
            state=FAILED,
            causes=(ailment(row.node_id, down),),
            more=_logs(row.node, row.target),
        )
    match = match._replace(text=row.paragraph(now), more="qd failures")
    if row.source == "daemon":
        return match._replace(cause=DAEMON, daemons=(down,), more=_logs(row.node, row.target))
    # the target of a change that could not be undone is a command line
    title = f"a change on {row.node}" if row.source == "unconfirmed" else match.title
    return match._replace(title=title, causes=(same_row("failures", row.id),))


def _of_boot(row: FailureRow, now: float) -> Match:
    """Returns the match of a reboot, or that of the outage of all hosts to which it belongs."""
    hosts = mappings(row.data.get("outage")) or [row.data]
    names = sorted(clean(host.get("node")) for host in hosts)
    causes = tuple(death(clean(host.get("node_id"))) for host in hosts[:DAEMONS_MAX])
    down_ms = row.figure("down_ms")
    lasted = "" if down_ms is None else f" for about {span_text(down_ms)}"
    match = _match(row, row.node, f"{row.node} {row.reason}", now)
    match = match._replace(is_event=True, causes=causes, more=f"qd changes {row.node}")
    if len(hosts) == 1:
        return match._replace(text=match.text + (f"; it was down{lasted}" if lasted else ""))
    text = f"All hosts were down{lasted}. {some_names(names)} {row.reason}"
    if not lasted:
        text += ". How long is not known, because no clock was synchronised"
    title = f"all hosts were down ({some_names(names, 3)})"
    return match._replace(
        subject=some_names(names), node=None, node_id=None, title=title, text=text, more="qd nodes"
    )


def _of_job(row: JobRow, now: float) -> Match:
    """The title has no command line, because everybody may read it."""
    failed = [clean(host.get("node")) for host in row.hosts if host.get("stage") == "failed"]
    waiting = [clean(host.get("node")) for host in row.hosts if host.get("stage") != "done"]
    names = some_names(failed or waiting or (clean(host.get("node")) for host in row.hosts), 3)
    where = f"paused before {names}" if row.state == "paused" and not failed else f"on {names}"
    text = row.paragraph(now, last_line=False).replace(row.command, shorten(row.command, COMMAND_CHARS), 1)
    details: list[str] = []
    for node, lines in row.failed_output[:1]:
        details = [f"Last lines on {node}:", *(shorten(line, OUTPUT_CHARS) for line in lines[-OUTPUT_LINES:])]
    return _match(row, row.name or row.id, text, now)._replace(
        details=tuple(details),
        title=f"{row.text('op')} {where}",
        cause=PAUSED if row.data.get("no_majority") is True else "",
        causes=(same_row("jobs", row.id, row.state),),
        more=f"qd jobs show {row.id}",
    )


def _of_window(row: JobRow, now: float) -> Match:
    """Returns the report of a window that has ended well."""
    changed = [host for host in row.hosts if host.get("upgraded") or host.get("rebooted")]
    rebooted = sum(host.get("rebooted") is True for host in changed)
    counts = f"{counted(len(changed), 'host')} patched, {rebooted} rebooted"
    same = [clean(host.get("node")) for host in row.hosts if host.get("stage") and host not in changed]
    lines = [
        f"{clean(host.get('node'))}{', rebooted' * bool(host.get('rebooted'))}: {host_outcome(host) or 'no upgrade'}"
        for host in row.hosts
        if host in changed or (host.get("stage") and host.get("status") != 0)
    ]
    if len(lines) > REPORT_LINES:
        lines[REPORT_LINES:] = [f"and {len(lines) - REPORT_LINES} more"]
    parts = (f"{row.text('window')}: {counts}", same and f"unchanged: {some_names(same)}", row.reason)
    return Match(
        row.text("window"),
        None,
        None,
        "; ".join(part for part in parts if part),
        _seconds(row.age_ms(now)),
        state=REPORT,
        title=f"{row.text('window')}, {counts}",
        details=tuple(shorten(line, REPORT_CHARS) for line in lines),
        causes=(same_row("jobs", row.id, row.state),),
        more=f"qd jobs show {row.id}",
        is_event=True,
    )


def _of_hardware(row: HardwareRow, now: float) -> Match:
    """All nodes of one machine have one alert. A drive goes by its serial number: a boot may give it another name."""
    serial = row.text("serial")
    which = f"{serial} {row.text('model')}" if serial else row.subject
    group = f"{row.text('machine') or row.node_id}/{which}"[:256]
    setting = f'ignore_hardware = ["{serial or row.name}"]'
    return _match(row, row.name, row.paragraph(now), now)._replace(
        since_s=_seconds(row.figure("since_ms")),
        state=row.text("state"),
        title=f"{row.subject} on {row.node}",
        details=(f"If it doesn't matter: {setting} in config.toml on {row.node}"[:1024],),
        more=f"qd hardware {row.node}",
        causes=(same_row("hardware", group, row.text("state")),),
        group=group,
    )


def end_text(alert: Alert, row: Any) -> str:
    """Returns the sentence about the end of an alert. `row` is its row now, or that of its node; None if it has gone."""
    after, place = f"after {lasted_text(alert)}", alert.title or alert.subject
    if alert.cause == CUT_OFF:
        return f"{alert.subject} sees its mesh again {after}"
    if alert.cause == DEAD:
        here = isinstance(row, NodeRow) and row.present
        return f"{alert.subject} is back {after}" if here else f"{alert.subject} is no longer missed, {after}"
    if text := end_of_check(alert, row, after):
        return text
    if isinstance(row, MeshRow) and not row.expired:
        return f"mesh {row.name} is back {after}"
    if isinstance(row, NodeRow) and alert.state not in ("", FAILED, row.word):
        return f"{row.name} is {row.word} again {after}"
    if alert.state == FAILED:
        return f"{alert.subject} on {alert.node} is well again {after}"
    if isinstance(row, DaemonRow) and row.state == "running" and row.health != "unhealthy":
        return f"{row.name} on {row.node} runs again {after}"
    if isinstance(row, DaemonRow) and row.state == "stopped":
        return f"{place} is stopped now, {after}"
    if alert.state == FAILING:  # it may have been replaced
        return (
            f"{place} is no longer listed as failing, {after}; `qd hardware` shows whether it is still there"
        )
    if alert.state in DISK_ENDS:
        return f"{alert.subject} on {alert.node} {DISK_ENDS[alert.state]} {after}"
    if isinstance(row, JobRow):
        return f"job {row.id} is {row.state} now, {after}; {row.progress} hosts done"
    return f"{place} no longer fails, {after}" if alert.cause == DAEMON else f"{place}: over {after}"


def lasted_text(alert: Alert) -> str:
    return span_text((alert.over_ms or alert.began_ms) - alert.began_ms)
