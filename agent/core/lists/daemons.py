"""The list of the programs that the spec runs."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row

STATES = ("starting", "running", "stopping", "stopped", "backing_off", "crash_looping")
HEALTHS = ("healthy", "degraded", "unhealthy")


class ListedDaemon(Listed, frozen=True, kw_only=True):
    name: Annotated[str, Doc("its name in the spec")]
    node: Annotated[str | None, Doc("the node that runs it, or should run it")] = None
    mesh: Mesh = None
    state: Annotated[str | None, Doc("its state; null: no live node has it", words=STATES)] = None
    health: Annotated[str | None, Doc("by its check or its report; null: it has neither", words=HEALTHS)] = (
        None
    )
    reason: Annotated[str | None, Doc("why it is in its state, or not healthy")] = None
    saturation: Annotated[float | None, Doc("its load as it reports it", kind="share")] = None
    restarts: Annotated[int | None, Doc("how often it was restarted after a crash")] = None
    until_ms: Annotated[int | None, Doc("time until it is started again after a crash")] = None
    pid: Annotated[int | None, Doc("its process id")] = None
    age_ms: Annotated[int | None, Doc("time in this state")] = None
    errors_per_min: Annotated[float | None, Doc("errors a minute in its log; null: not counted")] = None
    last_error: Annotated[
        str | None, Doc("the newest error in its log, if it logs more errors than anything else", "operate")
    ] = None
    snapshot_from: Annotated[str | None, Doc("the other host whose snapshot it was started from")] = None
    snapshot_age_ms: Annotated[int | None, Doc("age of that snapshot at the start")] = None
    node_id: NodeId = None
    intent: Annotated[str | None, Doc("what its spec or a command asks for", words=("run", "stop"))] = None
    held_back: Annotated[str | None, Doc("why it isn't started although it should run")] = None
    status: Annotated[str | None, Doc("what it reports about itself (`STATUS=`)")] = None
    resources: Annotated[Row | None, Doc("what the spec reserves: `cpu` in cores, `memory` in bytes")] = None
    last_state: Annotated[str | None, Doc("if its node is dead: the last state that is known")] = None
    wanted: Annotated[int | None, Doc("if too few nodes run it: how many should")] = None
    placed: Annotated[int | None, Doc("if too few nodes run it: how many do")] = None
    obstacle: Annotated[str | None, Doc("likewise: what keeps other nodes from running it")] = None
    absent_nodes: Annotated[list[str] | None, Doc("likewise: ids of the nodes for it that are away")] = None
    barred_nodes: Annotated[list[str] | None, Doc("likewise: ids of the nodes that can't run it now")] = None
    held_for: Annotated[
        str | None,
        Doc(
            "if that is no failure: a `drain`, its `start`, another `daemon`, or its work is `done`",
            kind="word",
        ),
    ] = None


DAEMONS = ListSpec(
    "daemons",
    ListedDaemon,
    "daemons, systemd units and containers: where they run, and their state",
    identity=("mesh", "node_id", "name"),
    asks="nodes",
    other_meshes="observe",
    timeout_s=1.0,
    for_alerts=True,
)
