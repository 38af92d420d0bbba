"""Formats the lines that a notification adds about an alert's likely cause. Pure."""

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from agent.alerts.records.alert_record import Alert
from agent.host.changes.hint import likely_cause
from agent.host.disks.space import FULL_UNTIL
from agent.protocol.api.node_page import LastSeen
from agent.protocol.lists.changes import KINDS, ListedChange, RelatedChange
from agent.protocol.lists.checks import CHECKS, DISABLED, DOWN, ListedCheck
from agent.protocol.lists.disks import DELETED, DISKS, STATE_PHRASES, ListedDisk, ListedEntry
from agent.protocol.lists.failures import FAILED, ListedFailure
from agent.protocol.lists.hardware import FAILING
from agent.protocol.lists.problem import DAEMON
from agent.protocol.lists.processes import PROCESSES
from agent.protocol.lists.unconfirmed import ListedUnconfirmed
from agent.text import formatting
from agent.text.formatting import finite_number, mappings
from agent.text.quantities import size_text
from agent.text.safe_text import shorten
from agent.views.lists.checks import CheckRow
from discovery.text import clean
from discovery.wording import some_names, span_text

LAST_LINE_MS = 900_000
KILLED_BEFORE_MS = 180_000
MEMORY_TIGHT = 0.8
LARGEST_NAMED = 3
ABSOLUTE_PATH = re.compile(r"(?<![\w/.:])/[\w/.@+-]*")


def is_about_service(alert: Alert) -> bool:
    return alert.subject != alert.node and (alert.cause == DAEMON or alert.state == FAILED)


def change_lines(changes: Sequence[ListedChange], alert: Alert, *, is_guest: bool = False) -> list[str]:
    """Returns a notification line that names the recent change on the host that most likely caused the alert, if any."""
    if alert.worse_ms is not None:
        return []  # The first notification has named it, and it doesn't explain why the problem got worse.
    rows = (RelatedChange.decode(row, clean_text=False) for row in changes if _can_cause(row, alert))
    service = alert.subject if is_about_service(alert) else ""
    error = alert.text if alert.state not in STATE_PHRASES else ""
    hint = likely_cause(
        rows, alert.began_ms, service, error, is_hardware=alert.state == FAILING, is_guest=is_guest
    )
    return [f"Changed: {hint}"] if hint else []


def _can_cause(change: ListedChange, alert: Alert) -> bool:
    if alert.state in STATE_PHRASES:
        # No setting or package fills a disk. Timing proves nothing either, because a disk is read only now and then.
        paths = map(PurePosixPath, ABSOLUTE_PATH.findall(change.text or ""))
        is_on_disk = any(path.is_relative_to(alert.subject) for path in paths)
        return is_on_disk and change.kind in ("command", "copy")
    if alert.state == FAILING:
        return change.kind in ("disk", "kernel")  # Nothing else wears out a drive.
    if change.kind == "spec":
        return alert.cause == DAEMON  # A new spec can only break a service.
    if change.kind == "disk":
        return not alert.is_event
    return change.kind in KINDS and change.kind != "boot"  # A boot explains nothing.


def undo_lines(unconfirmed: Sequence[ListedUnconfirmed], node_id: str) -> list[str]:
    """Returns a line about the pending rollback of an unconfirmed change, either on this node or in the spec."""
    rows = (row for row in unconfirmed if row.node_id == node_id or row.op == "apply")
    return [_undo_line(row.op, row.what, row.by, row.left_ms or 0) for row in rows][:1]


def _undo_line(op: object, what: object, by: object, left_ms: float) -> str:
    if left_ms > 0:
        when = f"will be rolled back in {span_text(left_ms)}"
    else:
        when = "should have been rolled back by now"
    change = " ".join(filter(None, (clean(op), shorten(clean(what), 80))))
    return f"Unconfirmed change: {change} by {by} {when}"


def kill_lines(failures: Sequence[ListedFailure], alert: Alert, now_ms: int) -> list[str]:
    """Returns a line about the latest out-of-memory kill in the alert's service, if there was a recent kill."""
    since_ms = now_ms - alert.began_ms + KILLED_BEFORE_MS
    rows = [
        row
        for row in failures
        if (row.source, row.node_id, row.target) == ("oom", alert.node_id, alert.subject)
        and (row.age_ms or 0) <= since_ms
    ]
    return [f"Out of memory: {rows[-1].reason}"] if rows and not alert.is_event else []


def report_lines(last_seen: LastSeen, now_ms: int) -> list[str]:
    """Returns lines about a dead host's last known load, largest process, log line and pending rollback."""
    return [
        *_load_lines(last_seen),
        *_largest_process_lines(last_seen),
        *_log_lines(last_seen, now_ms),
        *_rollback_lines(last_seen, now_ms),
    ]


def _load_lines(last_seen: LastSeen) -> list[str]:
    metrics = []
    shares = {"memory": last_seen.get("mem"), "CPU": last_seen.get("cpu"), "disk": last_seen.get("disk")}
    for label, share in shares.items():
        value = finite_number(share)
        if value is not None:
            metrics.append(f"{label} {formatting.load_share(label, value)}")
    if not metrics:
        return []
    age = span_text(finite_number(last_seen.get("age_ms")) or 0)
    return [f"Last report, {age} ago: {', '.join(metrics)}"]


def _largest_process_lines(last_seen: LastSeen) -> list[str]:
    processes = PROCESSES.decode(mappings(last_seen.get("processes")))
    is_memory_tight = (finite_number(last_seen.get("mem")) or 0.0) >= MEMORY_TIGHT
    if not processes or not is_memory_tight:
        return []
    largest = max(processes, key=lambda row: row.mem_bytes or 0)
    name = largest.service or (largest.command or "").partition(" ")[0]
    return [f"Largest process: {name}, {size_text(largest.mem_bytes or 0)}"]


def _log_lines(last_seen: LastSeen, now_ms: int) -> list[str]:
    log = mappings(last_seen.get("lines"))
    if not log or now_ms - (finite_number(log[-1].get("at_ms")) or 0) > LAST_LINE_MS:
        return []
    return [f"Last log line of {log[-1].get('source')}: {log[-1].get('text')}"]


def _rollback_lines(last_seen: LastSeen, now_ms: int) -> list[str]:
    unconfirmed = [
        each for each in mappings(last_seen.get("commands")) if finite_number(each.get("undo_at_ms"))
    ]
    if not unconfirmed:
        return []
    command = unconfirmed[-1]
    left_ms = (command["undo_at_ms"] or 0) - now_ms
    if left_ms < -KILLED_BEFORE_MS:
        return []
    return [_undo_line("", command.get("text"), command.get("by"), left_ms)]


def largest_lines(entries: Sequence[ListedEntry]) -> list[str]:
    """Returns notification lines that name what takes the most space on a file system.

    `entries` are its rows from `qd du`. A large file that is deleted, but still open, gets a separate line.
    """

    def sized(row: ListedEntry) -> str:
        size = size_text(row.size_bytes or 0)
        if row.partial:
            size = f"over {size}"
        # `row.mostly` is the subfolder that takes most of the entry's space, if there is one.
        if row.container:
            share = "mostly " if row.mostly else ""
            return f"{row.path} {size} ({share}container {row.container})"
        return f"{row.path} {size}" + (f" (mostly {row.mostly})" if row.mostly else "")

    rows = [row for row in entries if row.size_bytes]
    largest = [row for row in rows if row.kind != DELETED][:LARGEST_NAMED]
    deleted = [row for row in rows[:LARGEST_NAMED] if row.kind == DELETED][:1]
    lines = [f"Largest: {', '.join(map(sized, largest))}"] if largest else []
    return lines + [f"Deleted, but still open in {row.held_by}: {sized(row)}" for row in deleted]


def inode_lines(entries: Sequence[ListedEntry], disks: Sequence[ListedDisk], alert: Alert) -> list[str]:
    """Returns a line that names the folder with the most files, if the alert's file system is short of inodes."""
    is_short = any(row.mount == alert.subject and (row.inodes_used or 0) >= FULL_UNTIL for row in disks)
    most = max((row for row in entries if row.files), key=lambda row: row.files or 0, default=None)
    return [f"Most files: {most.path} has {most.files:,}"] if is_short and most else []


def sharing_lines(disks: Sequence[ListedDisk], alert: Alert) -> list[str]:
    """Returns a line that names the other hosts with the same problem on a network share."""
    grouped = (disk for disk in disks if DISKS.problems(disk.data)[0].group == alert.row)
    sharing = (disk.node for disk in grouped if disk.share and disk.node)
    others = sorted(set(sharing) - {alert.node})
    return [f"Also on {some_names(others)}"] if others else []


def owned_lines(rows: Sequence[ListedCheck], node_id: str) -> list[str]:
    """Returns notification lines that name the checks affected by the dead host `node_id`.

    One line lists the checks that belong to the host. Another lists the heartbeat checks whose pings the host would
    receive.
    """
    parts = (CheckRow(part, 0.0) for part in CHECKS.split_rows([row.data for row in rows]))
    found = sorted(
        (row for row in parts if row.state != DISABLED), key=lambda row: (row.state != DOWN, row.name)
    )
    names = [
        f"{row.name} (down)" if row.state == DOWN else row.name for row in found if row.belongs_to(node_id)
    ]
    lines = [f"Checks on this host: {some_names(names)}"] if names else []
    pinging = [row.name for row in found if row.fields.ping_host and row.fields.ping_host.node_id == node_id]
    if pinging:
        lines.append(f"Can't receive pings for: {some_names(pinging)}")
    return lines


def unchecked_lines(rows: Sequence[ListedCheck]) -> list[str]:
    """Returns a line that names the checks which can't run, because all hosts able to probe them are absent."""
    names = [row.name for row in rows if row.away]
    return [f"No other host can probe: {some_names(names)}"] if names else []
