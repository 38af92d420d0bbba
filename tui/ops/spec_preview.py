"""Prepares an `apply`: what a new spec changes, and the warnings about it.

Scripts need this preview too, so it is outside the package `prepare`, which is slow to import.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from agent.protocol.api.alerts import UNSENDABLE, UnsendableRequest
from agent.protocol.api.checks import PING_PORT
from agent.protocol.lists.listing import Query
from agent.protocol.lists.patches import PATCHES
from agent.protocol.lists.secrets import SECRETS
from agent.spec import secret_rights
from agent.spec.check_warnings import check_warnings, host_name_warnings
from agent.spec.command_warnings import command_warnings
from agent.spec.diff import SpecDiff
from agent.spec.lint import lint_spec
from agent.spec.patch_entries import selects
from agent.spec.read_only_skips import skip_lines
from agent.spec.rule_coverage import coverage_lines
from agent.spec.selector import read_selector
from agent.spec.silence_rules import plan_line
from agent.spec.spec_file import FleetSpec
from discovery.errors import QuarterdeckError
from discovery.rpc import Empty
from discovery.wording import some_names
from tui.ops.apply_spec import (
    CurrentSpec,
    SpecTarget,
    describe_spec,
    diff_with_current,
    never_firing_alerts,
    placement_candidates,
)
from tui.ops.one_version import require_upgraded
from tui.ops.route_preview import preview_routes

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class SpecPreview:
    """The effects of replacing the active spec of a mesh, `current`."""

    mesh: str
    current: CurrentSpec
    diff: SpecDiff | None
    """None if the active spec can't be read."""
    warnings: list[str]

    def heading(self) -> str:
        heading = f"spec of mesh {self.mesh}, active: {describe_spec(self.current)}"
        if self.diff is not None and not self.diff.changed:
            heading += ", nothing changes"
        return heading

    def lines(self, *, with_warnings: bool = True) -> list[str]:
        if self.diff is None:
            return [f"! {self.current.unread}, so the changes can't be shown"]
        return [*self.diff.lines(), *(self.warnings if with_warnings else ())]


async def prepare_spec(
    target: SpecTarget, current: CurrentSpec, spec: FleetSpec, text: str, *, is_edit: bool
) -> SpecPreview:
    """Returns the preview of a valid spec. Raises Refused `old_build` during an upgrade.

    `is_edit` is True if `text` was made from the active spec.
    """
    require_upgraded(target.rows, target.mesh)
    diff = diff_with_current(current, spec, target.rows)
    return SpecPreview(
        target.mesh, current, diff, await _warnings(target, current, spec, text, is_edit=is_edit)
    )


async def _warnings(
    target: SpecTarget, current: CurrentSpec, spec: FleetSpec, text: str, *, is_edit: bool
) -> list[str]:
    """Returns the preview lines for a valid spec: which hosts its rules cover, then likely mistakes.

    With `is_edit`, a line about covered hosts is only included if it differs from the active spec.
    """
    nodes = placement_candidates(target.rows, current) if spec.check else []
    warnings = [finding.text for finding in lint_spec(spec)]
    warnings += never_firing_alerts(spec)
    warnings += command_warnings(spec)
    warnings += check_warnings(spec.check, nodes)
    warnings += await _security_warnings(target, current, spec)
    warnings += await _token_warnings(target, spec)
    warnings += await _route_warnings(target, current, spec)
    active_urls = {check.url for check in current.spec.check} if current.spec else set()
    warnings += host_name_warnings((check for check in spec.check if check.url not in active_urls), nodes)

    unchanged = set(_coverage(target, current, current.spec)) if is_edit and current.spec else set()
    return [
        *(line for line in _coverage(target, current, spec) if line not in unchanged),
        *(f"! {warning}" for warning in warnings),
        *await _receiver_warnings(target, spec, text),
    ]


async def _route_warnings(target: SpecTarget, current: CurrentSpec, spec: FleetSpec) -> list[str]:
    old = current.spec or msgspec.structs.replace(spec, route=[])
    if not spec.route and not old.route:
        return []
    nodes = placement_candidates(target.rows, current)
    return await preview_routes(target.client, target.mesh, old, spec, nodes, current.now_ms())


def _coverage(target: SpecTarget, current: CurrentSpec, spec: FleetSpec) -> Iterator[str]:
    """Yields the hosts that alert rules and silence windows cover, and the entries that select no host."""
    yield from coverage_lines(spec.alert, [row.data for row in target.rows])
    yield from skip_lines(spec, placement_candidates([row for row in target.rows if row.read_only], current))
    nodes = placement_candidates(target.rows, current)
    yield from secret_rights.skip_lines(spec, nodes)
    for window in spec.silence:
        yield plan_line(window, nodes, current.now_ms())
    for entry in spec.host:
        if entry.on and not any(map(read_selector(entry.on).matches, nodes)):
            yield f"! [[host]]: no host matches on = {entry.on!r} now; `qd nodes` lists them"


async def _security_warnings(target: SpecTarget, current: CurrentSpec, spec: FleetSpec) -> list[str]:
    """Returns a warning for each security-only patch window on hosts whose package sources don't mark security fixes."""
    entries = [entry for entry in spec.patch if entry.security and entry.packages]
    if not entries:
        return []
    try:
        rows = (await target.client.fetch(PATCHES, Query(mesh=target.mesh))).rows
    except QuarterdeckError as error:
        logger.debug("listing the patches failed: %s", type(error).__name__)
        return []  # `qd patches` reports such hosts later.

    unmarked_ids = {row.node_id for row in rows if row.marks_security is False}
    nodes = placement_candidates(
        [row for row in target.rows if row.id in unmarked_ids and not row.read_only], current
    )
    warnings = []
    for entry in entries:
        names = some_names(sorted(node.name for node in nodes if selects(entry, node)))
        if names:
            warnings.append(
                f"patch {entry.name}: `security = true` installs nothing on {names}, where no source marks security fixes"
            )
    return warnings


async def _token_warnings(target: SpecTarget, spec: FleetSpec) -> list[str]:
    """Returns warnings for checks with a `token` that can't receive reports: a closed port or a missing secret.

    Returns no warnings if the mesh can't be queried.
    """
    tokens = {check.name: check.token for check in spec.check if check.token}
    if not tokens or target.client.mesh != target.mesh:
        return []
    try:
        port = await target.client.ask(PING_PORT, Empty())
        stored = {row.name for row in (await target.client.fetch(SECRETS)).rows}
    except QuarterdeckError as error:
        logger.debug("checking the report tokens failed: %s", type(error).__name__)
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


async def _receiver_warnings(target: SpecTarget, spec: FleetSpec, text: str) -> list[str]:
    """Returns a warning for each alert that no node could send, or that omits contacts.

    Returns no warnings if the mesh can't be queried.
    """
    if not spec.alert or target.client.mesh != target.mesh:
        return []
    try:
        response = await target.client.ask(UNSENDABLE, UnsendableRequest(content=text.encode()))
    except QuarterdeckError as error:
        logger.debug("checking for unsendable alerts failed: %s", type(error).__name__)
        return []  # `qd doctor` reports such alerts later.

    warnings = []
    unsendable = response.get("alerts")
    if isinstance(unsendable, dict):
        warnings += [f"! alert {name}: no node can send it: {reason}" for name, reason in unsendable.items()]
    omitted_contacts = response.get("left_out")
    if isinstance(omitted_contacts, list):
        warnings += [f"! {line}" for line in omitted_contacts]
    return warnings
