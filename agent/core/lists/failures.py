"""The list of recent failures of nodes, and of services that are failed now."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Annotated

import msgspec

from agent.core.exception_summary import without_message
from agent.core.failure_record import AGENT_SOURCE
from agent.core.lists.daemons import logs_command
from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row
from agent.core.lists.problem import (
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
from discovery.wording import some_names, span_text


def _quotes(row: Row) -> bool:
    """A change that could not be undone is named by its command line, and a killed process by its name."""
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
    at_ms: Annotated[int, Doc("time of the failure, by the node's clock")]
    age_ms: Annotated[int | None, Doc("how long ago")] = None
    node: Annotated[str | None, Doc("the node where it failed")] = None
    mesh: Mesh = None
    source: Annotated[
        str | None,
        Doc(
            "what failed: `action`, `daemon`, `probe`, `unit`, `container`, `check`, `boot`, `oom` …",
            kind="word",
        ),
    ] = None
    action: Annotated[str | None, Doc("what the node tried to do", kind="word")] = None
    target: Annotated[str | None, Doc("the service, file or node concerned", "operate", _quotes)] = None
    reason: Annotated[str | None, Doc("why", "operate", _quotes)] = None
    retry_after_ms: Annotated[int | None, Doc("the delay before the next attempt")] = None
    from_replica: Annotated[str | None, Doc("if its node is dead: the node whose copy reported it")] = None
    until_ms: Annotated[int | None, Doc("time until it is allowed again")] = None
    node_id: NodeId = None
    changed: Annotated[
        str | None, Doc("the closest preceding change on the host: a possible cause", "operate")
    ] = None
    down_ms: Annotated[
        int | None, Doc("for a `boot`: about how long the host was down, if its clock is right")
    ] = None
    first_up: Annotated[bool | None, Doc("for a `boot`: true if no other host had been up for longer")] = None


class AnyFailure(ListedFailure, frozen=True, kw_only=True):
    outage: list[dict[str, str]] = msgspec.field(default_factory=list)
    """Of a boot after an outage of all hosts: `node` and `node_id` of each."""


EVENT_SOURCES = ("boot", "oom", "unconfirmed")
"""Sources of failures that happen once and have no end: an unplanned reboot, a kill for want of memory, a failed undo."""
FAILED = "failed"
"""`Problem.state` of a unit or container."""
KILLED = "the kernel killed a process because memory ran out"
LISTED_MS = 7_000
"""Time after which a crash is known to alerts on daemons, too. These say more, and end when all is well."""


def failure_problems(row: AnyFailure) -> Iterator[Problem]:
    """Yields the problem of a failure. Without `text` a message has all fields of its row."""
    subject, down = row.target or row.node or "", failing_daemon_text(row.target)
    title, row_id = subject_on_node(subject, row.node), f"{row.node_id or row.node}/{float(row.at_ms)}"
    found = Problem(subject, row.node, row.node_id, Rank.NOTE, since_ms=row.age_ms, more="qd failures")
    if row.source in EVENT_SOURCES:  # it has no end, and the hosts of an outage share an id
        found = found._replace(rank=Rank.FAILING, is_event=True, is_current=False)
    if row.source == "boot":
        yield _of_boot(row, found)
    elif row.source == "oom":
        cause = (
            failing_daemon_key(row.node_id, down)
            if row.target
            else same_row_key("failures", f"{row.node_id}/oom/")
        )
        text = f"{title}: {row.reason or KILLED}"  # a host at `observe` gives no reason
        yield found._replace(text=text, more=f"qd top {row.node} --by mem", causes=(cause,))
    elif row.source == "unconfirmed":
        title = f"a change on {row.node}"  # not its command line
        text = with_reason(f"{title} was not confirmed, and could not be undone", row.reason)
        details = (f"The change: {row.target}",) if row.target else ()
        yield found._replace(
            title=title, text=text, details=details, causes=(same_row_key("failures", row_id),)
        )
    elif row.source in ("unit", "container"):
        text, more = with_reason(f"{title} failed", row.reason), logs_command(row.node, row.target)
        yield found._replace(
            text=text, more=more, state=FAILED, causes=(failing_daemon_key(row.node_id, down),)
        )
    elif row.source == "daemon":
        more, wait_s = logs_command(row.node, row.target), inf if (row.age_ms or 0) < LISTED_MS else 0.0
        yield found._replace(more=more, cause=DAEMON, daemons=(down,), wait_s=wait_s)
    else:
        yield found._replace(
            title=title,
            causes=(same_row_key("failures", f"{row_id}/{row.action or ''}/{row.target or ''}"),),
            may_fire=row.source != "alert",  # an alert about failed messages could never end
        )


def _of_boot(row: AnyFailure, found: Problem) -> Problem:
    """Returns the problem of a reboot, or that of the outage of all hosts to which it belongs."""
    hosts = row.outage or [{"node": row.node or "", "node_id": row.node_id or ""}]
    names, reason = sorted(host["node"] for host in hosts), row.reason or ""
    lasted = "" if row.down_ms is None else f" for about {span_text(row.down_ms)}"
    found = found._replace(causes=tuple(host_down_key(host["node_id"]) for host in hosts[:CAUSES_MAX]))
    found = found._replace(hosts=tuple(host["node_id"] for host in hosts))
    if len(hosts) == 1:
        text = f"{row.node} {reason}" + (lasted and f"; it was down{lasted}")
        return found._replace(subject=names[0], text=text, more=f"qd changes {row.node}")
    text = f"All hosts were down{lasted}. {some_names(names)} {reason}"
    if not lasted:
        text += ". The duration is unknown, because no clock was synchronised"
    title = f"all hosts were down ({some_names(names, 3)})"
    return found._replace(
        subject=some_names(names), node=None, node_id=None, title=title, text=text, more="qd nodes"
    )


FAILURES = ListSpec(
    "failures",
    ListedFailure,
    "recent failures, including those of dead nodes",
    identity=("node_id", "at_ms", "source", "action", "target", "reason"),
    asks="nodes",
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
