"""Words the alerts about file systems. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from agent.alerts.alert_record import Alert, Match
from agent.alerts.causes import KEY_CHARS, same_row
from agent.core.lists.disks import DELETED, DISKS, FILLING, FULL, HANGING, READ_ONLY
from agent.core.lists.list_spec import Row
from agent.core.quantities import size_text
from agent.host.disks.space import FULL_UNTIL
from agent.views.disks import DiskRow
from discovery.wording import some_names

DISK_ENDS = {
    FULL: "is no longer full,",
    FILLING: "is no longer filling up,",
    READ_ONLY: "is no longer read-only,",
    HANGING: "no longer hangs,",
}
"""The words about the end of each state."""
LARGEST_NAMED = 3
OTHER_TROUBLE_S = 60.0
_TITLES = {READ_ONLY: " is read-only", HANGING: " hangs"}
"""Words for the states that the name of the built-in alert doesn't say."""


def disk_match(row: DiskRow) -> Match:
    """Returns the match of a file system. All hosts that have a network share, and all nodes of one machine, have one
    alert."""
    group, is_ailing = _group(row), row.state in DISK_ENDS
    looks_inside = row.state not in (READ_ONLY, HANGING) and row.is_mounted
    return Match(
        row.name,
        row.node,
        row.node_id,
        row.sentence,
        max(0.0, (row.figure("since_ms") or 0.0) / 1000),
        state=row.state if is_ailing else "",
        title=f"{row.name} on {row.node}{_TITLES.get(row.state, '')}",
        details=(
            f'If it doesn\'t matter: ignore_disks = ["{row.name}"] in config.toml on {row.node}'[:1024],
        ),
        more=f"qd du {shlex.quote(f'{row.node}:{row.name}')}" if looks_inside else f"qd disks {row.node}",
        causes=(disk_cause(group, row.state),) if is_ailing else (),
        group=group,
    )


def has_other_trouble(alert: Alert, match: Match) -> bool:
    """Returns True if the file system of an alert is in another bad state now: one that was full has turned read-only."""
    return (
        match.since_s >= OTHER_TROUBLE_S and len({alert.state, match.state} & {FULL, READ_ONLY, HANGING}) == 2
    )


def disk_cause(group: str, state: str = FULL) -> str:
    return same_row(DISKS.name, group, state)


def _group(row: DiskRow) -> str:
    if row.data.get("share") is not True:
        return f"{row.text('machine') or row.node_id}/{row.name}"[:KEY_CHARS]
    server, colon, folder = row.text("device").partition(":")
    return f"share {server.rpartition('@')[2]}{colon}{folder}".rstrip("/")[:KEY_CHARS]


def largest_lines(entries: Sequence[Row]) -> list[str]:
    """Returns the lines about what fills a file system, from its rows in `qd du`."""

    def sized(row: Row) -> str:
        size = f"{'over ' * bool(row['partial'])}{size_text(row['size_bytes'])}"
        return f"{row['path']} {size}" + (f" (mostly {row['mostly']})" if row["mostly"] else "")

    rows = [row for row in entries if row["size_bytes"]]
    there = [row for row in rows if row["kind"] != DELETED][:LARGEST_NAMED]
    deleted = [row for row in rows[:LARGEST_NAMED] if row["kind"] == DELETED][:1]
    return [f"Largest: {', '.join(map(sized, there))}"] * bool(there) + [
        f"Deleted, but still open in {row['held_by']}: {sized(row)}" for row in deleted
    ]


def inode_lines(entries: Sequence[Row], disks: Sequence[Row], alert: Alert) -> list[str]:
    """Returns the line about the folder with the most files, if the file system of an alert is short of inodes."""
    is_short = any(row["mount"] == alert.subject and (row["inodes_used"] or 0) >= FULL_UNTIL for row in disks)
    most = max((row for row in entries if row["files"]), key=lambda row: row["files"], default=None)
    return [f"Most files: {most['path']} has {most['files']:,}"] if is_short and most else []


def sharing_lines(disks: Sequence[Row], alert: Alert) -> list[str]:
    """Returns the line about the other hosts that have the same trouble with a network share."""
    rows = (DiskRow(DISKS, row, 0.0) for row in disks if row["share"])
    others = sorted({row.node for row in rows if _group(row) == alert.row} - {alert.node})
    return [f"Also on {some_names(others)}"] if others else []
