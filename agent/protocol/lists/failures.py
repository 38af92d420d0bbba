"""The list of recent failures of nodes, and of services that are failed now."""

from collections.abc import Iterator
from math import inf
from typing import Annotated

import msgspec

from agent.protocol.failure_record import AGENT_SOURCE
from agent.protocol.lists.daemons import guests_command, logs_command
from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row
from agent.protocol.lists.problem import (
    CAUSES_MAX,
    DAEMON,
    BuiltinAlert,
    Problem,
    Rank,
    Watch,
    failing_daemon_key,
    failing_daemon_text,
    host_down_key,
    same_row_key,
    subject_on_node,
    with_reason,
)
from agent.text.exception_summary import without_message
from discovery.wording import some_names, span_text


def _may_quote_command(row: Row) -> bool:
    """Returns True if a failure's row may reveal a command line or a process name, as for a failed undo or an OOM kill."""
    return row.get("source") in ("unconfirmed", "oom")


def _hide_exception_message(row: Row) -> Row:
    """Returns the row with only the type and location of its exception, if the row reports one."""
    reason = row.get("reason")
    if not isinstance(reason, str):
        return row
    is_internal = row.get("source") in (AGENT_SOURCE, "loop", "probe")
    # Most failed actions have an ordinary reason, which may also start with a word and a colon.
    action_raised = row.get("source") == "action" and reason.partition(": ")[0].endswith(
        ("Error", "Exception")
    )
    if is_internal or action_raised:
        return row | {"reason": without_message(reason)}
    return row


class ListedFailure(Listed, frozen=True, kw_only=True):
    at_ms: Annotated[int, Doc("time of the failure, by the host's clock")]
    age_ms: Annotated[int | None, Doc("time since the failure")] = None
    node: Annotated[str | None, Doc("name of the host")] = None
    mesh: Mesh = None
    source: Annotated[
        str | None,
        Doc(
            "what failed: `action`, `daemon`, `probe`, `unit`, `container`, `guest`, `check`, `boot`, `oom` …",
            kind="word",
        ),
    ] = None
    action: Annotated[str | None, Doc("what the host tried to do", kind="word")] = None
    target: Annotated[
        str | None, Doc("the affected service, file or host", "operate", _may_quote_command)
    ] = None
    reason: Annotated[str | None, Doc("cause of the failure", "operate", _may_quote_command)] = None
    retry_after_ms: Annotated[int | None, Doc("total delay from the failure to the retry")] = None
    from_replica: Annotated[
        str | None, Doc("the host that reported the failure on behalf of a dead host")
    ] = None
    until_ms: Annotated[int | None, Doc("time left until a retry is allowed")] = None
    node_id: NodeId = None
    changed: Annotated[str | None, Doc("the host's last change before the failure", "operate")] = None
    down_ms: Annotated[int | None, Doc("approximate downtime, if `source` is `boot`")] = None
    first_up: Annotated[
        bool | None,
        Doc("true if this host was among the first to boot after an outage"),
    ] = None


class AnyFailure(ListedFailure, frozen=True, kw_only=True):
    outage: list[dict[str, str]] = msgspec.field(default_factory=list)
    """For a boot after an outage of all hosts: the `node` and `node_id` of each host."""


EVENT_SOURCES = ("boot", "oom", "unconfirmed")
"""Sources of one-time failures, which never resolve: an unplanned reboot, an OOM kill and a failed undo."""
FAILED = "failed"
"""`Problem.state` of a unit or container."""
KILLED = "the kernel killed a process because memory ran out"
CRASH_LISTED_MS = 7_000
"""Delay until the list `daemons` shows a crash too. Its alerts are preferred: they have more detail, and resolve."""


def failure_problems(row: AnyFailure) -> Iterator[Problem]:
    """Converts a row of the list `failures` to one `Problem` for alerts, according to what has failed.

    If the problem has no `text`, its notification lists all fields of the row. `more` is the command that shows
    details.

    Two fields have similar names. `causes` has deduplication keys: a receiver is notified once per key, even if
    several alerts have it. `cause` is a category, such as DAEMON for a failed daemon.
    """
    subject = row.target or row.node or ""
    title = subject_on_node(subject, row.node)
    node_and_time = f"{row.node_id or row.node}/{float(row.at_ms)}"
    daemon_down = failing_daemon_text(row.target)
    base = Problem(subject, row.node, row.node_id, Rank.NOTE, since_ms=row.age_ms, more="qd failures")
    if row.source in EVENT_SOURCES:
        # A one-time event, such as a reboot, never resolves. Its row must not resolve an alert either: after an
        # outage of all hosts, each host's reboot row gets the same row id (`event_rows.OUTAGE`), so a row that
        # doesn't match a rule would resolve the alert that another host's row has fired.
        base = base._replace(rank=Rank.FAILING, is_event=True, is_current=False)

    match row.source:
        case "boot":
            yield _boot_problem(row, base)
        case "oom":
            yield _oom_problem(row, base, title)
        case "unconfirmed":
            title = f"a change on {row.node}"  # All roles can read titles, so omit the command line.
            yield base._replace(
                title=title,
                text=with_reason(f"{title} could not be undone", row.reason),
                details=(f"The change: {row.target}",) if row.target else (),
                causes=(same_row_key("failures", node_and_time),),
            )
        case "unit" | "container" | "guest":
            yield base._replace(
                text=with_reason(f"{title} failed", row.reason),
                more=guests_command(row.node)
                if row.source == "guest"
                else logs_command(row.node, row.target),
                state=FAILED,
                causes=(failing_daemon_key(row.node_id, daemon_down),),
            )
        case "daemon":
            yield base._replace(
                more=logs_command(row.node, row.target),
                cause=DAEMON,
                daemons=(daemon_down,),
                # Wait until the list `daemons` shows the crash too, because its alert has more detail.
                wait_s=inf if (row.age_ms or 0) < CRASH_LISTED_MS else 0.0,
            )
        case _:
            yield base._replace(
                title=title,
                causes=(same_row_key("failures", f"{node_and_time}/{row.action or ''}/{row.target or ''}"),),
                may_fire=row.source != "alert",  # Alerts about failed notifications would never stop.
            )


def _oom_problem(row: AnyFailure, base: Problem, title: str) -> Problem:
    if row.target:
        dedup_key = failing_daemon_key(row.node_id, failing_daemon_text(row.target))
    else:
        dedup_key = same_row_key("failures", f"{row.node_id}/oom/")
    text = f"{title}: {row.reason or KILLED}"  # A host whose `max_role` is `observe` omits the reason.
    return base._replace(text=text, more=f"qd top {row.node} --by mem", causes=(dedup_key,))


def _boot_problem(row: AnyFailure, problem: Problem) -> Problem:
    """Completes `problem` for a host's unplanned reboot. If all hosts were down, describes that outage instead."""
    hosts = row.outage or [{"node": row.node or "", "node_id": row.node_id or ""}]
    names = sorted(host["node"] for host in hosts)
    reason = row.reason or ""
    duration = "" if row.down_ms is None else f" for about {span_text(row.down_ms)}"
    problem = problem._replace(causes=tuple(host_down_key(host["node_id"]) for host in hosts[:CAUSES_MAX]))
    problem = problem._replace(hosts=tuple(host["node_id"] for host in hosts))
    if len(hosts) == 1:
        text = f"{row.node} {reason}"
        if duration:
            text += f"; it was down{duration}"
        return problem._replace(subject=names[0], text=text, more=f"qd changes {row.node}")

    text = f"All hosts were down{duration}. {some_names(names)} {reason}"
    if not duration:
        text += ". The duration is unknown, because no clock was synchronised"
    title = f"all hosts were down ({some_names(names, 3)})"
    return problem._replace(
        subject=some_names(names), node=None, node_id=None, title=title, text=text, more="qd nodes"
    )


FAILURES = ListSpec(
    "failures",
    ListedFailure,
    "recent failures, including those of dead hosts",
    identity=("node_id", "at_ms", "source", "action", "target", "reason"),
    fan_out="nodes",
    other_meshes="observe",
    redact=_hide_exception_message,
    timeout_s=1.0,
    for_alerts=True,
    reports_recovery=False,
    may_quote_commands=True,
    watch=Watch(
        failure_problems,
        (
            BuiltinAlert("unplanned reboot", "failures source:boot"),
            BuiltinAlert("out of memory", "failures source:oom"),
            BuiltinAlert("undo failed", "failures source:unconfirmed"),
        ),
        ends={FAILED: "{subject} on {node} has recovered {after}"},
        row=AnyFailure,
        ends_unlisted=lambda state: True,
        is_shown=False,
    ),
)
