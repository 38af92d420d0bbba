"""The list of monitoring gaps: data sources, checks and contacts that currently can't raise or deliver alerts."""

import re
from collections.abc import Iterator
from math import inf
from typing import Annotated

from agent.protocol.failure_record import AGENT_SOURCE
from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row
from agent.protocol.lists.problem import (
    BuiltinAlert,
    Problem,
    Rank,
    Watch,
    ignore_advice,
    same_row_key,
    subject_on_node,
    with_reason,
)
from discovery.time_units import MINUTE_MS
from discovery.wording import some_names

SOURCE = "source"
CHECK = "check"
CONTACT = "contact"
TWINS = "twins"
"""The kind of gap in which two hosts use the same node key."""
KINDS = (SOURCE, CHECK, CONTACT, TWINS)
UNSEEN = "unwatched"
SEEN = "watched"
IGNORED = "ignored"
STATES = (UNSEEN, SEEN, IGNORED)
LONG_GAP_MS = 15 * MINUTE_MS
"""Duration after which a gap in previously working monitoring rises from the rank NOTE to FAILING."""
SAME_CAUSE_MS = 200_000
"""Gaps on one host that start within this time are assumed to share a cause, because detection delays differ."""
NOT_ROOT = "root"
"""Subject of the gap that every agent without root has."""
NOT_ROOT_LABEL = "root-only data"
"""Name of that gap in lists of problems, where "root on web-2" would read as a user or a file system."""
SERVICE_SOURCES = ("systemd", "docker", "podman", "containers", "proxmox", "libvirt", "lxc")
"""Prefixes of the subjects whose gaps hide units, containers or guests."""
DELIVERY_FAILED = "its last delivery failed"


def _is_contact(row: Row) -> bool:
    return row.get("kind") == CONTACT


def _hide_exception_messages(row: Row) -> Row:
    """Redacts a row that reports failing agent components: keeps the exception types, and drops their messages."""
    if row.get("subject") != AGENT_SOURCE:
        return row
    failing_parts = re.findall(r"its part [^:;]{1,64} keeps failing: \w+", str(row.get("reason")))
    if not failing_parts:
        return row
    return row | {"reason": "; ".join(failing_parts)}


class ListedUnwatched(Listed, frozen=True, kw_only=True):
    node: Annotated[
        str | None, Doc("the host with the monitoring gap; null for a contact, URL check or heartbeat")
    ] = None
    mesh: Mesh = None
    subject: Annotated[str, Doc("name of the gap, as used in `ignore_unwatched`")]
    reason: Annotated[str, Doc("why monitoring fails", "operate", _is_contact, instead=DELIVERY_FAILED)] = ""
    since_ms: Annotated[int | None, Doc("duration of the gap")] = None
    lost: Annotated[bool, Doc("true if monitoring worked before the gap")] = False
    kind: Annotated[
        str,
        Doc(
            "kind; a `source` supplies data, as Docker does. `twins` means that two hosts have the same node key",
            choices=KINDS,
        ),
    ] = SOURCE
    state: Annotated[str, Doc("state; commands list only `unwatched` rows", choices=STATES)] = UNSEEN
    explained: Annotated[bool, Doc("true if another alert reports the cause, such as a dead host")] = False
    others: Annotated[tuple[str, ...], Doc("other gaps on the host that began at about the same time")] = ()
    node_id: NodeId = None


def unwatched_problems(row: ListedUnwatched) -> Iterator[Problem]:
    """Yields the `Problem` for a data source, check or contact that currently can't raise or deliver alerts.

    A row of the kind TWINS reports two hosts that use the same node key. The notification about a contact omits the
    delivery error, which may contain a URL.
    """
    if row.kind != SOURCE:
        label = f"{row.kind} {row.subject}"
    else:
        label = NOT_ROOT_LABEL if row.subject == NOT_ROOT else row.subject
    title = subject_on_node(label, row.node)
    reason = row.reason.removeprefix(f"{row.subject}: ")
    status = {CONTACT: "failing", TWINS: "on two hosts"}.get(row.kind, "not watched")
    problem = Problem(
        row.subject,
        row.node,
        row.node_id,
        rank=_rank(row),
        status=status,
        reason=reason,
        since_ms=row.since_ms,
        title=title,
        text=with_reason(f"{title} is {status}", DELIVERY_FAILED if row.kind == CONTACT else reason),
        more="qd unwatched",
        label=label,
        state=row.kind,
        # Infinity rules out a dead host as the cause, for a row that belongs to no host.
        answers_ms=None if row.node else inf,
        # `lost` means that it was monitored before. The state UNSEEN means that it isn't monitored now.
        is_blind_spot=row.lost,
        # While unmonitored, only a data source that was never monitored may end an alert.
        is_current=row.state != UNSEEN or (row.kind == SOURCE and not row.lost),
        is_ignored=row.state == IGNORED or (row.state == UNSEEN and not row.lost),
        is_urgent=row.kind == TWINS,
        # `explained` means that another alert already reports the cause.
        may_fire=not row.explained,
        check=row.subject if row.kind == CHECK else "",
        # Don't notify a failing contact about its own failure.
        not_to=row.subject if row.kind == CONTACT else "",
    )
    if row.kind == SOURCE:
        # Data sources that stop working together on one host share a notification.
        others = [f"Also not watched there: {some_names(row.others)}"] if row.others else []
        problem = problem._replace(
            details=(*others, ignore_advice("ignore_unwatched", row.subject, row.node)),
            causes=(same_row_key("unwatched", str(row.node_id)),) if row.lost else (),
            lag_ms=SAME_CAUSE_MS,
        )
    yield problem


def is_lasting_gap_shown(label: str, *, is_read_only: bool) -> bool:
    """Returns True if problem lists should show a monitoring gap that a host has always had.

    That applies only to a read-only host, whose gaps may hide a full disk or a failed container. The general note that the
    agent isn't root is never shown.
    """
    return is_read_only and label != NOT_ROOT_LABEL


def _rank(row: ListedUnwatched) -> Rank:
    if row.state != UNSEEN:
        return Rank.HEALTHY
    is_serious = row.kind == TWINS or (row.since_ms or 0) >= LONG_GAP_MS
    # A subject that was never monitored stays a note.
    return Rank.FAILING if row.lost and is_serious else Rank.NOTE


UNWATCHED = ListSpec(
    "unwatched",
    ListedUnwatched,
    "monitoring gaps: what can't be monitored now, and so can't alert",
    identity=("mesh", "node_id", "kind", "subject"),
    other_meshes="observe",
    redact=_hide_exception_messages,
    for_alerts=True,
    watch=Watch(
        unwatched_problems,
        (BuiltinAlert("not watched", "unwatched lost:yes", "15m"),),
        "things",
        {
            **dict.fromkeys((SOURCE, CHECK), "{title} is watched again {after}"),
            CONTACT: "{title} accepts notifications again {after}",
            TWINS: "only one host has the key of {subject} now, {after}",
        },
        ends_unlisted=lambda state: state == TWINS,
        every_s=15,
    ),
)
