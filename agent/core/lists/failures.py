"""The list of recent failures of nodes, and of services that are failed now."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row


def _quotes(row: Row) -> bool:
    """A change that could not be undone is named by its command line, and a killed process by its name."""
    return row.get("source") in ("unconfirmed", "oom")


class ListedFailure(Listed, frozen=True, kw_only=True):
    at_ms: Annotated[int, Doc("when, by the clock of its node")]
    age_ms: Annotated[int | None, Doc("how long ago")] = None
    node: Annotated[str | None, Doc("the node where it failed")] = None
    mesh: Mesh = None
    source: Annotated[
        str | None,
        Doc("what failed: `action`, `daemon`, `probe`, `unit`, `container`, `boot`, `oom` …", kind="word"),
    ] = None
    action: Annotated[str | None, Doc("what the node tried to do", kind="word")] = None
    target: Annotated[str | None, Doc("the service, file or node concerned", "operate", _quotes)] = None
    reason: Annotated[str | None, Doc("why", "operate", _quotes)] = None
    retry_after_ms: Annotated[int | None, Doc("the pause before the next attempt")] = None
    from_replica: Annotated[str | None, Doc("if its node is dead: the node whose copy reported it")] = None
    until_ms: Annotated[int | None, Doc("time until it is allowed again")] = None
    node_id: NodeId = None
    changed: Annotated[
        str | None, Doc("the nearest change of the host before it: perhaps the cause", "operate")
    ] = None
    down_ms: Annotated[
        int | None, Doc("of a `boot`: about how long the host was down, if its clock is right")
    ] = None
    first_up: Annotated[bool | None, Doc("of a `boot`: true if no other host had been up for longer")] = None


EVENT_SOURCES = ("boot", "oom")
"""Sources of failures that happen once and have no end: an unplanned reboot, a kill for want of memory."""
FAILURES = ListSpec(
    "failures",
    ListedFailure,
    "recent failures, including those of dead nodes",
    identity=("node_id", "at_ms", "source", "action", "target", "reason"),
    asks="nodes",
    other_meshes="observe",
    timeout_s=1.0,
    for_alerts=True,
)
