"""Reads the active spec of a mesh, and replaces it with a signed `apply` operation."""

from __future__ import annotations  # noqa: TID251

import asyncio
import hashlib
import logging
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain

import msgspec

from agent.protocol.api.specs import SPEC, SpecReach, SpecRequest, SpecResponse, UnconfirmedChange
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError, Unreachable
from tui.ops.condition import Condition, with_condition
from tui.ops.op_result import SUCCESS_RESULTS, OpResult, blank_result, outcome_of
lazy from agent.alerts.evaluate.matchers import can_never_fire
lazy from agent.migrations.spec_selectors import pin_selectors
lazy from agent.protocol.lists.nodes import ListedNode
lazy from agent.spec.builtin_alerts import active_rules
lazy from agent.spec.diff import SpecDiff, diff_specs
lazy from agent.spec.lint import lint_spec
lazy from agent.spec.parser import read_spec
lazy from agent.spec.patch_entries import preview
lazy from agent.spec.placement import Candidate, may_run
lazy from agent.spec.resources import Capacity
lazy from agent.spec.spec_file import FleetSpec
lazy from agent.text.formatting import age
lazy from tui.client.client import Client
lazy from tui.keys.signers import Signer
lazy from tui.ops.edit_marker import edit_id_bytes
lazy from tui.ops.sender import OpSender

logger = logging.getLogger(__name__)

REPLICATION_WAIT_S = 1.5
"""Maximum time to wait for an applied spec to reach all live nodes."""
REPLICATION_POLL_S = 0.03


class SpecTarget(msgspec.Struct, frozen=True):
    """The node through which a mesh's spec is read and applied. `target` is the node's id."""

    client: Client
    mesh: str
    target: str
    rows: Sequence[ListedNode]
    """The nodes of the target mesh."""

    async def request_spec(self, timeout_s: float) -> SpecResponse:
        request = SpecRequest(target=self.target, mesh=self.mesh)
        return await self.client.call(SPEC, request, max(0.05, timeout_s))


class CurrentSpec(msgspec.Struct, frozen=True):
    """The active spec of a mesh, as reported by one node."""

    op_id: str
    """The id of the operation that applied the spec. Empty if the mesh has no spec."""
    by: str | None
    at_ms: int | None
    spec: FleetSpec | None
    """None if the spec can't be parsed, or if the node withheld its text."""
    text: str | None
    """The text to edit or apply again, which selects the same hosts as the active spec."""
    keeps: Mapping[str, Sequence[str]]
    running: Mapping[str, Sequence[str]]
    """Daemons that run on each node and could run elsewhere, by node id."""
    stopped: Mapping[str, Mapping[int, str]]
    """The operator who stopped a daemon, by daemon name and node id."""
    clock_ahead_ms: float
    """The reporting node's wall clock minus the local monotonic clock."""
    skew_ms: int
    route: str | None
    unread: str | None = None
    """The reason why `spec` is None."""
    unconfirmed: UnconfirmedChange | None = None
    """The pending confirmation, if the spec was applied with `--confirm`."""
    without_secrets: Container[str] = ()
    """Ids of the nodes that were admitted without the right `secrets`."""
    stored_text: str | None = None
    """The text as it was applied."""

    def now_ms(self) -> int:
        """Returns the current time by the reporting node's clock."""
        return round(time.monotonic() * 1000 + self.clock_ahead_ms)


def describe_spec(current: CurrentSpec) -> str:
    """Returns the author and age of the active spec, or "none"."""
    if not current.op_id:
        return "none"
    age_suffix = "" if current.at_ms is None else f", {age(current.now_ms() - current.at_ms)} ago"
    return f"by {current.by}{age_suffix}"


def spec_error(spec: FleetSpec, current: CurrentSpec, rows: Sequence[ListedNode]) -> str:
    """Returns the first error in the spec's new entries, such as an alert that can never fire, or an empty string.

    Entries of the active spec are exempt, so that they don't block an unrelated change.
    """
    if current.spec is None:
        return ""
    active_entries = [*current.spec.alert, *current.spec.patch]
    findings = (
        finding.text
        for finding in lint_spec(spec)
        if finding.is_error and finding.entry not in active_entries
    )
    never_firing = never_firing_alerts(spec, {alert.when for alert in current.spec.alert})
    return next(chain(findings, never_firing, _stranded_daemons(spec, current, rows)), "")


def _stranded_daemons(spec: FleetSpec, current: CurrentSpec, rows: Sequence[ListedNode]) -> Iterator[str]:
    """Yields an error for each daemon in the spec that no node could run any more, such as after a typo in `on`."""
    diff = diff_with_current(current, spec, rows)
    if diff is None:
        return
    stopped = {name for node in diff.nodes for name in node.stops}
    for daemon in spec.daemon:
        if daemon.name in stopped and not diff.placed.get(daemon.name):
            yield f"daemon {daemon.name} would stop, because no node can run it; correct its entry, or remove it"


def never_firing_alerts(spec: FleetSpec, exempt_conditions: Container[str | None] = ()) -> Iterator[str]:
    """Yields a message for each alert that can never fire, unless its `when` is among `exempt_conditions`."""
    for alert in active_rules(spec.alert):
        if alert.when in exempt_conditions:
            continue
        reason = can_never_fire(alert)
        if reason:
            yield f"alert {alert.name}: {reason}"


async def find_target(client: Client, rows: Sequence[ListedNode], mesh: str) -> SpecTarget:
    """Chooses the node of `mesh` that receives spec requests, from the nodes in `rows`.

    Prefers the connected node, then the node that represents the mesh to other meshes (its publisher), then a gateway.
    Raises Unreachable if no node is running.
    """
    rows = [row for row in rows if row.mesh == mesh]
    if client.mesh == mesh:
        return SpecTarget(client, mesh, client.id, rows)
    running = [
        row
        for row in rows
        if row.state in ("alive", "degraded") and row.source != "spawned" and not row.expired
    ]
    if not running:
        raise Unreachable(f"mesh {mesh}: {client.name} sees no running node of it; specify one with --via")
    publishers = [row.get("publisher") for row in await client.meshes() if row.get("mesh") == mesh]
    publisher_ids = [publisher.get("id") for publisher in publishers if publisher]
    # False sorts first. The publisher is the node that announces its mesh to other meshes.
    best = min(running, key=lambda row: (row.id not in publisher_ids, row.kind != "gateway", row.name))
    return SpecTarget(client, mesh, best.id, rows)


async def read_current(target: SpecTarget, timeout_s: float) -> CurrentSpec:
    """Fetches and parses the active spec from the target node."""
    requested_at = time.monotonic()
    requested_wall_s = time.time()
    response = await target.request_spec(timeout_s)
    half_round_trip_s = (time.monotonic() - requested_at) / 2
    try:
        wall_ms = int(response["wall_ms"])
        op_id = str(response["op_id"] or "")
        at_ms = None if response["at_ms"] is None else int(response["at_ms"])
        keeps = _names_by_node(response.get("keeps"))
        running = _names_by_node(response.get("running"))
        without_secrets = set(response["without_secrets"])
        stopped = {
            str(name): {int(node, 16): str(by) for node, by in nodes.items()}
            for name, nodes in (response.get("stopped") or {}).items()
        }
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise RemoteError("the agent sent an invalid response; is it running a different version?") from error
    spec: FleetSpec | None = FleetSpec()
    text = None
    stored_text = None
    read_error = None
    content = response.get("content")
    if isinstance(content, bytes):
        stored_text = content.decode("utf-8", "replace")
        text = pin_selectors(stored_text) if response["has_old_selectors"] else stored_text
        try:
            spec = read_spec(text, already_applied=True)
        except LocalError as error:
            spec = None
            read_error = f"this version can't read the active spec ({error})"
    elif op_id:
        spec = None
        read_error = f"the active spec can't be read through mesh {target.client.mesh}"
    unconfirmed = response.get("unconfirmed")
    return CurrentSpec(
        op_id=op_id,
        by=None if response.get("by") is None else str(response["by"]),
        at_ms=at_ms,
        spec=spec,
        text=text,
        keeps=keeps,
        running=running,
        stopped=stopped,
        clock_ahead_ms=wall_ms - (requested_at + half_round_trip_s) * 1000,
        skew_ms=round(wall_ms - (requested_wall_s + half_round_trip_s) * 1000),
        route="local" if target.target == target.client.id else None,
        unread=read_error,
        unconfirmed=unconfirmed if isinstance(unconfirmed, dict) else None,
        without_secrets=without_secrets,
        stored_text=stored_text,
    )


def _names_by_node(received: Mapping[str, Sequence[str]] | None) -> dict[str, list[str]]:
    return {str(node): [str(name) for name in names] for node, names in (received or {}).items()}


def diff_with_current(current: CurrentSpec, spec: FleetSpec, rows: Sequence[ListedNode]) -> SpecDiff | None:
    """Returns the changes that `spec` would cause on these nodes, or None if the active spec is unreadable."""
    if current.spec is None:
        return None
    nodes = placement_candidates(rows, current)
    patchable = placement_candidates([row for row in rows if not row.read_only], current)
    windows = tuple(preview(entry, patchable, current.now_ms()) for entry in spec.patch)
    return msgspec.structs.replace(diff_specs(current.spec, spec, nodes, current.stopped), windows=windows)


def placement_candidates(rows: Sequence[ListedNode], current: CurrentSpec) -> list[Candidate]:
    """Converts node rows to the `Candidate` objects that daemon placement uses. Skips rows with an invalid id."""
    candidates = (_candidate(row, current) for row in rows)
    return [candidate for candidate in candidates if candidate is not None]


def _candidate(row: ListedNode, current: CurrentSpec) -> Candidate | None:
    try:
        number = int(row.id, 16)
    except ValueError:
        return None
    capacity = row.capacity
    cpu = capacity.cpu if capacity else None
    memory = capacity.memory if capacity else None
    eligible = may_run(str(row.state), row.maintenance or "active")
    eligible = eligible and row.max_role in (None, "admin") and not row.restriction
    return Candidate(
        id=number,
        name=row.name,
        kind=row.kind,
        tags=dict(row.tags),
        eligible=eligible and row.source != "spawned" and not row.expired,
        cordoned=bool(row.cordoned),
        workstation=row.workstation is True,
        keeps=frozenset(current.keeps.get(row.id, ())),
        runs=frozenset(current.running.get(row.id, ())),
        lacks_secrets=row.id in current.without_secrets,
        capacity=Capacity(
            None if cpu is None else round(cpu * 1000), None if memory is None else round(memory)
        ),
    )


class ApplyResult(OpResult):
    confirm_id: str | None
    diff: Mapping[str, object] | None
    nodes: SpecReach


def blank_apply(target: SpecTarget, current: CurrentSpec, sent: OpResult | None = None) -> ApplyResult:
    """Returns the result row of an apply that has reached no node yet."""
    result = sent or blank_result("apply", target.mesh)
    result |= {
        "target": target.mesh,
        "mesh": target.mesh,
        "id": target.target,
        "state": None,
        "skew_ms": current.skew_ms,
    }
    result["route"] = result["route"] or current.route
    result.pop("name", None)
    return {**result, "confirm_id": None, "diff": None, "nodes": {"reached": [], "missed": []}}


async def send_spec(
    target: SpecTarget,
    current: CurrentSpec,
    text: str,
    signer: Signer,
    timeout_s: float,
    condition: Condition | None = None,
    *,
    is_edit: bool = False,
) -> ApplyResult:
    """Signs and sends an `apply` operation with the spec `text`. Failures are returned in the result.

    With a `condition`, the mesh rolls back to the previous spec unless the change is confirmed in time. `is_edit` is
    True if the text was edited from the active spec rather than read from a file.
    """
    content = text.encode()
    started_at = time.monotonic()
    id_bytes = edit_id_bytes() if is_edit else None
    fields = with_condition({"sha256": hashlib.sha256(content).hexdigest(), "base": current.op_id}, condition)
    sent = await OpSender(target.client, signer).attempt(
        "apply", target.target, fields, timeout_s, content=content, id_bytes=id_bytes
    )
    result = blank_apply(target, current, sent)
    if result["result"] in SUCCESS_RESULTS:
        result["confirm_id"] = condition["id"] if condition else None
        try:
            result["nodes"] = await wait_until_replicated(target, str(result["op_id"]), timeout_s)
        except Refused as error:
            result = {**result, **outcome_of(error, sent=True)}
    result["took_ms"] = round((time.monotonic() - started_at) * 1000, 1)
    return result


async def wait_until_replicated(target: SpecTarget, op_id: str, timeout_s: float) -> SpecReach:
    """Polls until the spec has reached all live nodes or the wait times out, and returns the reached and missed nodes.

    Raises Refused `superseded` if a concurrently applied spec became active instead.
    """
    deadline = time.monotonic() + min(REPLICATION_WAIT_S, timeout_s)
    nodes: SpecReach = {"reached": [], "missed": []}
    while True:
        response: SpecResponse | None = None
        with log_and_ignore(logger, "polling the spec", QuarterdeckError):
            response = await target.request_spec(timeout_s)
        if response is not None and response.get("op_id") is not None:
            if response["op_id"] != op_id:
                raise Refused(
                    "superseded",
                    "another spec was applied at the same time and is now active "
                    f"({response['op_id']} by {response.get('by')}); apply yours again if you still want it",
                )
            reach = response.get("nodes")
            if isinstance(reach, dict):
                nodes["reached"] = [str(name) for name in reach.get("reached") or []]
                nodes["missed"] = [str(name) for name in reach.get("missed") or []]
        if (nodes["reached"] and not nodes["missed"]) or time.monotonic() > deadline:
            return nodes
        await asyncio.sleep(REPLICATION_POLL_S)
