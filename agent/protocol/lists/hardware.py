"""The list of drives, RAID arrays, pools and sensors of hosts."""

from collections.abc import Iterator
from typing import Annotated

from agent.protocol.lists.disks import READ_ONLY
from agent.protocol.lists.list_spec import Ago, Doc, Listed, ListSpec, Machine, Mesh, Node, NodeId
from agent.protocol.lists.problem import BuiltinAlert, Problem, Rank, Watch, same_row_key, with_reason

KINDS = ("drive", "raid", "pool", "sensor")
FAILING = "failing"
STATES = (FAILING, "warning", "unknown", "ok")
"""States of a device, worst first."""
HARDWARE_TIMEOUT_S = 35.0
"""Timeout for a host to read the state of all its hardware."""


class ListedHardware(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    kind: Annotated[str, Doc("kind", choices=KINDS)]
    name: Annotated[str, Doc("a drive's device, or the name of an array, pool or sensor")]
    state: Annotated[str, Doc("state", choices=STATES)]
    reason: Annotated[str | None, Doc("the reason for the state, or other details")] = None
    temperature: Annotated[float | None, Doc("temperature in °C")] = None
    age_ms: Annotated[int | None, Doc("age of the reading")] = None
    model: Annotated[str | None, Doc("model of a drive, or level of an array")] = None
    serial: Annotated[str | None, Doc("serial number of a drive, or UUID of an array")] = None
    since_ms: Annotated[int | None, Doc("time in the current state")] = None
    node_id: NodeId = None
    machine: Machine = None
    ago_ms: Ago = None
    faults: Annotated[tuple[str, ...], Doc("faults, such as `2 members lost`")] = ()
    lapse: Annotated[
        str | None, Doc("a note such as `no new errors for a week`, once errors have stopped")
    ] = None
    first_name: Annotated[str | None, Doc("previous name of an array that was renamed at boot")] = None
    read_only_at: Annotated[str | None, Doc("mount point of a btrfs that turned read-only after errors")] = (
        None
    )


def device_problems(device: ListedHardware) -> Iterator[Problem]:
    """Yields the problem of a drive, array, pool or sensor. All nodes of one machine share one alert."""
    state = device.state
    kind = "RAID array" if device.kind == "raid" else device.kind
    name = f"{kind} {device.name}"
    verdict = {"warning": "has a warning", "unknown": "is in an unknown state"}.get(state, f"is {state}")
    text = with_reason(f"{name} on {device.node} {verdict}", device.reason)
    serial = device.serial if device.kind == "drive" else None
    model_and_serial = ", serial ".join(filter(None, (device.model, serial)))
    if model_and_serial:
        text += f" ({model_and_serial})"

    # A reboot may rename devices, so an array is identified by its original name, and a drive by its serial number.
    if device.first_name:
        identity = f"RAID array {device.first_name}"
    elif serial:
        identity = f"{serial} {device.model or ''}"
    else:
        identity = name
    group = f"{device.machine or device.node_id}/{identity}"
    cause = same_row_key("hardware", group, state)
    if device.read_only_at:  # The list `disks` reports the same problem.
        cause = same_row_key("disks", f"{device.machine or device.node_id}/{device.read_only_at}", READ_ONLY)
    yield Problem(
        device.name,
        device.node,
        device.node_id,
        {FAILING: Rank.FAILING, "warning": Rank.WARNING}.get(state, Rank.HEALTHY),
        "with a warning" if state == "warning" else state,
        device.reason,
        device.since_ms,
        title=f"{name} on {device.node}",
        text=text,
        more=f"qd hardware {device.node}",
        state=state,
        lapse=f"{name} on {device.node}: {device.lapse}" if device.lapse else "",
        group=group,
        is_current=state != "unknown",
        worse=device.faults,
        causes=(cause,),
    )


HARDWARE = ListSpec(
    "hardware",
    ListedHardware,
    "drives, RAID arrays, pools and sensors of each host, problems first",
    identity=("node_id", "kind", "name"),
    other_meshes="observe",
    refresh_s=HARDWARE_TIMEOUT_S,
    for_alerts=True,
    alert_poll_s=20.0,
    null_is_unknown=True,
    watch=Watch(
        device_problems,
        (BuiltinAlert("hardware failing", "hardware state:failing", "1m"),),
        "devices",
        {FAILING: "{title} is no longer failing {after}"},
    ),
)
