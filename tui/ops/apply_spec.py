"""Reads the spec that is in force in a mesh, compares it with another one, and replaces it by a signed op."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from agent.core.api.specs import SPEC, SpecReach, SpecRequest, SpecResponse, UnconfirmedChange
from discovery.errors import LocalError, QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.levels import STAYING_DAEMONS, supports, too_old
from discovery.rpc import Empty
from discovery.wording import some_names
from tui.ops.condition import Condition, with_condition
from tui.ops.op_result import TAKEN, OpResult, blank_result, outcome_of

if TYPE_CHECKING:
    from agent.core.lists.nodes import ListedNode
    from agent.spec.diff import SpecDiff
    from agent.spec.placement import Candidate
    from agent.spec.spec_file import FleetSpec
    from tui.client.client import Client
    from tui.keys.signers import Signer

REACH_WAIT_S = 1.5
REACH_EVERY_S = 0.03


@dataclass(frozen=True)
class SpecTarget:
    """A node of the target mesh, and the client through which it is reached."""

    client: Client
    mesh: str
    target: str
    rows: Sequence[ListedNode]
    """Rows of that mesh."""

    async def request_spec(self, timeout_s: float) -> SpecResponse:
        """Requests the spec in force from the target node."""
        request = SpecRequest(target=self.target, mesh=self.mesh)
        return await self.client.call(SPEC, request, max(0.05, timeout_s))

    def route(self, response: SpecResponse) -> str | None:
        return response.get("route") or ("local" if self.target == self.client.id else None)


@dataclass(frozen=True)
class CurrentSpec:
    """The spec that is in force in a mesh. `op_id` is empty if there is none; `spec` is None if it can't, or mustn't,
    be read."""

    op_id: str
    by: str | None
    at_ms: int | None
    spec: FleetSpec | None
    text: str | None
    keeps: Mapping[str, Sequence[str]]
    running: Mapping[str, Sequence[str]]
    """Daemons that run on each node and could run elsewhere, by node id."""
    stopped: Mapping[str, Mapping[int, str]]
    """Daemon → nodes on which an operator stopped it, and the operator."""
    clock_ahead_ms: float
    """Difference between that node's wall clock and this host's monotonic clock."""
    skew_ms: int
    route: str | None
    unread: str | None = None
    unconfirmed: UnconfirmedChange | None = None
    """The change that waits to be confirmed, if this spec does."""

    def now_ms(self) -> int:
        """Returns the current time of that node's clock."""
        return round(time.monotonic() * 1000 + self.clock_ahead_ms)


def describe_spec(now: CurrentSpec) -> str:
    """Describes the spec in force in a few words."""
    from agent.core.formatting import age

    if not now.op_id:
        return "none"
    old = "" if now.at_ms is None else f", {age(now.now_ms() - now.at_ms)} ago"
    return f"by {now.by}{old}"


def why_refused(spec: FleetSpec, now: CurrentSpec) -> str:
    """Returns why a new entry can't do what it was written for; empty if each can. Entries that are in force already may
    stay, because earlier versions accepted such ones."""
    from agent.spec.lint import lint_spec

    if now.spec is None:
        return ""
    in_force = [*now.spec.alert, *now.spec.patch]
    findings = (
        finding.text for finding in lint_spec(spec) if finding.is_error and finding.entry not in in_force
    )
    return next(chain(findings, _dead_alerts(spec, {alert.when for alert in now.spec.alert})), "")


def _dead_alerts(spec: FleetSpec, known: Container[str | None] = ()) -> Iterator[str]:
    """Yields why an alert could never fire, unless its condition is `known`."""
    from agent.alerts.evaluate.matchers import can_never_fire
    from agent.spec.builtin_alerts import active_rules

    for alert in active_rules(spec.alert):
        if alert.when not in known and (why := can_never_fire(alert)):
            yield f"alert {alert.name}: {why}"


async def find_target(client: Client, rows: Sequence[ListedNode], mesh: str) -> SpecTarget:
    """Returns a node of `mesh`: the attached one, else the mesh's publisher, else the first one that is up. `rows` are
    all nodes in view."""
    rows = [row for row in rows if row.mesh == mesh]
    if client.mesh == mesh:
        return SpecTarget(client, mesh, client.id, rows)
    up = [
        row
        for row in rows
        if row.state in ("alive", "degraded") and row.source != "spawned" and not row.expired
    ]
    if not up:
        raise Unreachable(f"mesh {mesh}: {client.name} sees no running node of it; specify one with --via")
    publishers = [row.get("publisher") for row in await client.meshes() if row.get("mesh") == mesh]
    publisher_ids = [publisher.get("id") for publisher in publishers if publisher]
    up.sort(
        key=lambda row: (
            row.id not in publisher_ids,
            row.kind != "gateway",
            row.name,
        )
    )
    return SpecTarget(client, mesh, up[0].id, rows)


async def read_current(goal: SpecTarget, timeout_s: float) -> CurrentSpec:
    """Returns the spec in force, as that node has it."""
    from agent.spec.parser import read_spec
    from agent.spec.spec_file import FleetSpec

    asked, asked_wall = time.monotonic(), time.time()
    response = await goal.request_spec(timeout_s)
    half_s = (time.monotonic() - asked) / 2
    try:
        wall_ms = int(response["wall_ms"])
        op_id = str(response["op_id"] or "")
        at_ms = None if response["at_ms"] is None else int(response["at_ms"])
        keeps = _names_by_node(response.get("keeps"))
        running = _names_by_node(response.get("running"))
        stopped = {
            str(name): {int(node, 16): str(by) for node, by in nodes.items()}
            for name, nodes in (response.get("stopped") or {}).items()
        }
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise RemoteError("the agent sent an invalid response; is it running a different version?") from error
    spec: FleetSpec | None = FleetSpec()
    text, unread = None, None
    if isinstance(content := response.get("content"), bytes):
        text = content.decode("utf-8", "replace")
        try:
            spec = read_spec(text, in_force=True)
        except LocalError as error:
            spec, unread = None, f"this version can't read the active spec ({error})"
    elif op_id:
        spec, unread = None, f"the active spec can't be read through mesh {goal.client.mesh}"
    return CurrentSpec(
        op_id=op_id,
        by=None if response.get("by") is None else str(response["by"]),
        at_ms=at_ms,
        spec=spec,
        text=text,
        keeps=keeps,
        running=running,
        stopped=stopped,
        clock_ahead_ms=wall_ms - (asked + half_s) * 1000,
        skew_ms=round(wall_ms - (asked_wall + half_s) * 1000),
        route=goal.route(response),
        unread=unread,
        unconfirmed=waiting if isinstance(waiting := response.get("unconfirmed"), dict) else None,
    )


def _names_by_node(received: Mapping[str, Sequence[str]] | None) -> dict[str, list[str]]:
    return {str(node): [str(name) for name in names] for node, names in (received or {}).items()}


def diff_with_current(now: CurrentSpec, spec: FleetSpec, rows: Sequence[ListedNode]) -> SpecDiff | None:
    """Returns what the file changes for the nodes in view; None if the spec in force isn't known."""
    from agent.spec.diff import diff_specs
    from agent.spec.patch_entries import preview

    if now.spec is None:
        return None
    view = [c for row in rows if (c := _candidate(row, now)) is not None]
    windows = tuple(preview(entry, view, now.now_ms()) for entry in spec.patch)
    return msgspec.structs.replace(diff_specs(now.spec, spec, view, now.stopped), windows=windows)


def _candidate(row: ListedNode, now: CurrentSpec) -> Candidate | None:
    from agent.spec.placement import Candidate, may_run
    from agent.spec.resources import Capacity

    try:
        number = int(row.id, 16)
    except ValueError:
        return None
    capacity = row.capacity
    cpu = capacity.cpu if capacity else None
    memory = capacity.memory if capacity else None
    eligible = may_run(str(row.state), row.maintenance or "active")
    eligible = eligible and row.max_role in (None, "admin")
    return Candidate(
        id=number,
        name=row.name,
        kind=row.kind,
        tags=dict(row.tags),
        eligible=eligible and row.source != "spawned" and not row.expired,
        cordoned=bool(row.cordoned),
        workstation=row.workstation is True,
        keeps=frozenset(now.keeps.get(row.id, ())),
        runs=frozenset(now.running.get(row.id, ())),
        by_rank=not supports(row.data, STAYING_DAEMONS),
        capacity=Capacity(
            None if cpu is None else round(cpu * 1000), None if memory is None else round(memory)
        ),
    )


async def spec_warnings(
    goal: SpecTarget, now: CurrentSpec, spec: FleetSpec, text: str, *, is_edit: bool = False
) -> list[str]:
    """Returns a line for each thing in a new spec that is allowed, but may not do what its author wants.

    The preview of an edit doesn't repeat what unchanged entries cover."""
    from agent.spec.builtin_alerts import BUILTIN
    from agent.spec.check_warnings import check_warnings, host_name_warnings
    from agent.spec.command_warnings import command_warnings
    from agent.spec.lint import lint_spec

    nodes = [node for row in goal.rows if (node := _candidate(row, now))] if spec.check else []
    routed = {name for route in spec.route for name in route.alerts or ()}
    unheard = (
        f'alert {alert.name}: notifies no contact; add `to = ["CONTACT"]`, or `to = []` to only display it'
        for alert in spec.alert
        if alert.to is None and not alert.run and alert.enabled and alert.name not in (*BUILTIN, *routed)
    )
    findings = (*(finding.text for finding in lint_spec(spec)), *_dead_alerts(spec))
    lines = (*findings, *command_warnings(spec), *check_warnings(spec.check, nodes), *unheard)
    lines += tuple(await _security_warnings(goal, now, spec)) + tuple(await _token_warnings(goal, spec))
    lines += tuple(await _route_warnings(goal, now, spec))
    known_urls = {check.url for check in now.spec.check} if now.spec else set()
    lines += tuple(host_name_warnings((check for check in spec.check if check.url not in known_urls), nodes))
    unchanged = set(_coverage(goal, now, now.spec)) if is_edit and now.spec else set()
    return [
        *(line for line in _coverage(goal, now, spec) if line not in unchanged),
        *(f"! {line}" for line in lines),
        *await _receiver_warnings(goal, spec, text),
    ]


async def why_routes_refused(goal: SpecTarget, spec: FleetSpec) -> str:
    """Returns an error message if a route names an unknown contact, or else an empty string."""
    if not spec.route:
        return ""
    from tui.ops.route_preview import route_refusal

    return await route_refusal(goal.client, goal.mesh, spec)


async def _route_warnings(goal: SpecTarget, now: CurrentSpec, spec: FleetSpec) -> list[str]:
    old = now.spec or msgspec.structs.replace(spec, route=[])
    if not spec.route and not old.route:
        return []
    from tui.ops.route_preview import preview_routes

    nodes = [node for row in goal.rows if (node := _candidate(row, now))]
    return await preview_routes(goal.client, goal.mesh, old, spec, nodes, now.now_ms())


def _coverage(goal: SpecTarget, now: CurrentSpec, spec: FleetSpec) -> Iterator[str]:
    """Yields lines about the hosts that rules and maintenance windows cover, and about `on` values that mislead."""
    from agent.spec.rule_coverage import coverage_lines
    from agent.spec.selector import read_selector, space_warning
    from agent.spec.silence_rules import plan_line

    yield from coverage_lines(spec.alert, [row.data for row in goal.rows])
    nodes = list(filter(None, (_candidate(row, now) for row in goal.rows)))
    for window in spec.silence:
        yield plan_line(window, nodes, now.now_ms())
    for entry in spec.host:
        if entry.on and not any(map(read_selector(entry.on).matches, nodes)):
            yield f"! [[host]]: no host matches on = {entry.on!r} now; `qd nodes` lists them"
    tables = (spec.daemon, spec.patch, spec.check, spec.host, spec.route, spec.silence)
    for on in sorted({entry.on or "" for entries in tables for entry in entries}):
        warning = space_warning(on)
        if warning:
            yield f"! `on`: {warning}"


async def _security_warnings(goal: SpecTarget, now: CurrentSpec, spec: FleetSpec) -> list[str]:
    """Returns a line for each window of security fixes that has hosts on which nothing counts as one."""
    from agent.core.lists.listing import Query
    from agent.core.lists.patches import PATCHES
    from agent.spec.patch_entries import selects

    if not (entries := [entry for entry in spec.patch if entry.security]):
        return []
    try:
        rows = (await goal.client.fetch(PATCHES, Query(mesh=goal.mesh))).typed_rows()
    except QuarterdeckError:
        return []  # `qd patches` says it later
    ids = {row.node_id for row in rows if row.marks_security is False}
    nodes = [node for row in goal.rows if row.id in ids and (node := _candidate(row, now))]
    return [
        f"patch {entry.name}: `security = true` installs nothing on {names}, where no source marks security fixes"
        for entry in entries
        if (names := some_names(sorted(node.name for node in nodes if selects(entry, node))))
    ]


async def _token_warnings(goal: SpecTarget, spec: FleetSpec) -> list[str]:
    """Returns a line for each thing that keeps reports by URL from arriving. None where the mesh can't say."""
    from agent.core.api.checks import PING_PORT
    from agent.core.lists.secrets import SECRETS

    tokens = {check.name: check.token for check in spec.check if check.token}
    if not tokens or goal.client.mesh != goal.mesh:
        return []
    try:
        port = await goal.client.ask(PING_PORT, Empty())
        stored = {row.name for row in (await goal.client.fetch(SECRETS)).typed_rows()}
    except QuarterdeckError:
        return []
    closed = (
        f"check {some_names(tokens)}: no reachable host exposes its --metrics port, so only a proxy "
        "on a host can forward reports with `token`; open one with `qd deploy HOST --metrics 0.0.0.0:9420`"
    )
    port_warnings = [] if port.get("open") else [closed]
    return port_warnings + [
        f"check {name}: secret {secret} is missing; set it with `qd secrets set {secret}`"
        for name, secret in tokens.items()
        if secret not in stored
    ]


async def _receiver_warnings(goal: SpecTarget, spec: FleetSpec, text: str) -> list[str]:
    """Returns a line for each alert of a new spec that no node could send, or that leaves out contacts. None where
    the mesh can't say."""
    from agent.core.api.alerts import UNSENDABLE, UnsendableRequest

    if not spec.alert or goal.client.mesh != goal.mesh:
        return []
    try:
        found = await goal.client.ask(UNSENDABLE, UnsendableRequest(content=text.encode()))
    except QuarterdeckError:
        return []  # `qd doctor` names them later
    alerts = found.get("alerts")
    left_out = found.get("left_out")
    return [
        f"! alert {name}: no node can send it: {why}"
        for name, why in (alerts.items() if isinstance(alerts, dict) else ())
    ] + [f"! {line}" for line in (left_out if isinstance(left_out, list) else ())]


def preview_lines(
    goal: SpecTarget, now: CurrentSpec, diff: SpecDiff | None, warnings: Sequence[str] = ()
) -> list[str]:
    """Returns the preview for people: the spec in force, then the differences and `warnings`."""
    head = f"spec of mesh {goal.mesh}, active: {describe_spec(now)}"
    if diff is not None and not diff.changed:
        head += ", nothing changes"
    return [head, *(f"  {line}" for line in change_lines(now, diff, warnings))]


def change_lines(now: CurrentSpec, diff: SpecDiff | None, warnings: Sequence[str]) -> list[str]:
    return [f"! {now.unread}, so the changes can't be shown"] if diff is None else [*diff.lines(), *warnings]


class ApplyResult(OpResult):
    confirm_id: str | None
    diff: Mapping[str, object] | None
    nodes: SpecReach


def blank_apply(goal: SpecTarget, now: CurrentSpec, sent: OpResult | None = None) -> ApplyResult:
    """Returns the result row of an apply that has reached no node yet."""
    result = sent or blank_result("apply", goal.mesh)
    result |= {
        "target": goal.mesh,
        "mesh": goal.mesh,
        "id": goal.target,
        "state": None,
        "skew_ms": now.skew_ms,
    }
    result["route"] = result["route"] or now.route
    result.pop("name", None)
    return {**result, "confirm_id": None, "diff": None, "nodes": {"reached": [], "missed": []}}


def _why_too_old(goal: SpecTarget, text: str) -> str:
    """Returns why the target node can't read a valid spec, or an empty string. It takes a new key for a typo itself."""
    from agent.spec.compat import needed_levels

    node = next((row for row in goal.rows if row.id == goal.target), None)
    if node is None:
        return ""
    key = next((key for level, key in needed_levels(text) if not supports(node.data, level)), None)
    return too_old(node.name, to=f"read {key}") if key else ""


async def send_spec(
    goal: SpecTarget,
    now: CurrentSpec,
    text: str,
    signer: Signer,
    timeout_s: float,
    condition: Condition | None = None,
    *,
    is_edit: bool = False,
) -> ApplyResult:
    """Signs the op, sends it with the spec, and returns the result row whatever happens. With a `condition` the mesh goes
    back to the spec before unless it is confirmed. `is_edit`: the text comes from the active spec, not from a file."""
    from tui.ops.edit_marker import edit_id_bytes
    from tui.ops.sender import OpSender

    content = text.encode()
    began = time.monotonic()
    id_bytes = edit_id_bytes() if is_edit else None
    fields = with_condition({"sha256": hashlib.sha256(content).hexdigest(), "base": now.op_id}, condition)
    sent = await OpSender(goal.client, signer).attempt(
        "apply", goal.target, fields, timeout_s, content=content, id_bytes=id_bytes
    )
    result = blank_apply(goal, now, sent)
    outdated = _why_too_old(goal, text) if result["code"] == "bad_spec" else ""
    if outdated:
        result["code"] = "old_build"
        result["reason"] = outdated
    if result["result"] in TAKEN:
        result["confirm_id"] = condition["id"] if condition else None
        try:
            result["nodes"] = await wait_until_spread(goal, str(result["op_id"]), timeout_s)
        except Refused as error:
            result = {**result, **outcome_of(error, sent=True)}
    result["took_ms"] = round((time.monotonic() - began) * 1000, 1)
    return result


async def wait_until_spread(goal: SpecTarget, op_id: str, timeout_s: float) -> SpecReach:
    """Returns the live nodes that have the spec. Asks the node that committed it until all have it, or REACH_WAIT_S
    have passed. Refused `superseded` when a simultaneous spec of another operator won."""
    until = time.monotonic() + min(REACH_WAIT_S, timeout_s)
    nodes: SpecReach = {"reached": [], "missed": []}
    while True:
        response: SpecResponse | None = None
        with contextlib.suppress(QuarterdeckError):
            response = await goal.request_spec(timeout_s)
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
        if (nodes["reached"] and not nodes["missed"]) or time.monotonic() > until:
            return nodes
        await asyncio.sleep(REACH_EVERY_S)
