"""The list of drives, RAID arrays, pools and sensors of hosts."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Machine, Mesh, Node, NodeId

KINDS = ("drive", "raid", "pool", "sensor")
FAILING = "failing"
STATES = (FAILING, "warning", "unknown", "ok")
"""Verdicts, trouble first."""
READ_LIMIT_S = 35.0
"""Time for a host to read all of it."""


class ListedHardware(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    kind: Annotated[str, Doc("what it is", words=KINDS)]
    name: Annotated[str, Doc("the device of a drive; the name of an array, a pool or a sensor")]
    state: Annotated[str, Doc("the verdict", words=STATES)]
    reason: Annotated[str | None, Doc("why, or what else is known of it")] = None
    temperature: Annotated[float | None, Doc("its temperature in °C")] = None
    age_ms: Annotated[int | None, Doc("time since it was read")] = None
    model: Annotated[str | None, Doc("model of a drive, or level of an array")] = None
    serial: Annotated[str | None, Doc("serial number of a drive")] = None
    since_ms: Annotated[int | None, Doc("time since it was first seen in this state")] = None
    node_id: NodeId = None
    machine: Machine = None


HARDWARE = ListSpec(
    "hardware",
    ListedHardware,
    "drives, RAID arrays, pools and sensors of each host, trouble first",
    identity=("node_id", "kind", "name"),
    other_meshes="observe",
    refresh_s=READ_LIMIT_S,
    for_alerts=True,
)
