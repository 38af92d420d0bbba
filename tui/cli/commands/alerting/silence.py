"""`qd silence`: mutes alerts for a while."""

import logging
import re
import time
from typing import Any

import click

from agent.protocol.lists.alerts import ListedAlert
from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.listing import Listing, Query
from agent.spec.selector import ALL_HOSTS
from discovery.errors import Refused
from discovery.wording import some_names
from tui.cli.commands.alerting.alerts import (
    alert_row,
    all_alerts,
    committing_node,
    current_alerts_about,
    find_alert,
)
from tui.cli.common import run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.lists import fetch_daemons_and_services
from tui.cli.mesh_choice import choose_mesh, mesh_choices
from tui.cli.preview import confirm_mesh_operation
from tui.cli.send_op import reason_field, reason_option, report, send_op
from tui.cli.targets import EVERY_HOST, means_all_hosts, other_meshes_hint
from tui.exit_codes import USAGE, Fail, as_usage_error
from tui.ops.scope import Scope, print_notice
lazy from agent.alerts.silence.alert_silence import alert_locator
lazy from agent.alerts.silence.silence_matcher import search_words
lazy from agent.spec.alert_rules import VIEWS as ALERT_VIEWS
lazy from agent.spec.alert_rules import with_view
lazy from agent.spec.builtin_alerts import BUILTIN
lazy from agent.text.formatting import age, minute
lazy from agent.text.quantities import duration_ms
lazy from agent.views.filters.host_terms import host_filter
lazy from agent.views.filters.locator import Locator
lazy from agent.views.registry import VIEWS, LocatorError, parse_locator
lazy from tui.client.all_nodes import list_all_nodes
lazy from tui.client.client import Client
lazy from tui.keys.signers import Fields
lazy from tui.model.ops.service_ref import parse_service_ref
lazy from tui.model.user_input.time_input import parse_start_ms
lazy from tui.ops.alert_rules import fetch_rules
lazy from tui.ops.containers import plain_service_name
lazy from tui.ops.one_version import require_upgraded
lazy from tui.ops.prepare import AlertOperation, MeshOperation, SilenceOperation
lazy from tui.ops.prepare.alerts import start_fields
lazy from tui.ops.sender import TargetResolver

logger = logging.getLogger(__name__)


@click.command(cls=QdCommand)
@click.argument("locator", nargs=-1, required=True, metavar="LOCATOR")
@click.option(
    "--for",
    "lasting",
    metavar="DURATION",
    required=True,
    help="Duration of the silence, such as 30m or 2h. Use 0 to end a silence, or to cancel a planned one.",
)
@click.option(
    "--from",
    "start",
    metavar="TIME",
    help="When the silence begins, in your time zone: 02:00, '12-31 02:00', or 3h from now. Default: now.",
)
@reason_option
@scoped("yes", "timeout")
def silence(
    scope: Scope, locator: tuple[str, ...], lasting: str, start: str | None, reason: str | None
) -> int:
    """Temporarily mute one alert, or all alerts that match a filter.

    LOCATOR: the id of an alert, or the affected check or service. Such a silence ends when the alert resolves.
    LOCATOR can also be a filter for nodes, daemons or meshes, as `qd view --help` explains, or the names of alerts.
    A filter must select something.

    \b
    Example:
      qd silence --for 2h k3f9a2xy
      qd silence --for 2h fleet tag.rack=3
      qd silence --from 02:00 --for 2h db-1
    """
    with as_usage_error(f"silence: --for {lasting}"):
        for_ms = duration_ms(lasting)
    with as_usage_error(f"silence: --from {start}"):
        from_ms = None if start is None else parse_start_ms(start, time.time() * 1000)
    if from_ms is not None and not for_ms:
        raise Fail(USAGE, "silence: --for 0 also cancels planned silences; omit --from")
    return run_async(_silence(scope, " ".join(locator), from_ms, for_ms, reason_field("silence", reason)))


def _parse_silence_locator(text: str) -> Locator:
    """Parses the filter argument of `qd silence`. Raises a usage error if it is invalid or names a view without alerts."""
    try:
        locator = parse_locator(with_view(text))
    except LocatorError as error:
        raise Fail(
            USAGE, f"silence {text!r}: {error.text}, at character {error.pos + 1}; see `qd view --help`"
        ) from error
    if locator.view not in (*ALERT_VIEWS, "alerts"):
        raise Fail(
            USAGE,
            f"silence {text!r}: alerts don't apply to {locator.view}; use a filter for fleet, daemons "
            "or meshes, or `alerts NAME`",
        )
    return locator


async def _silence(scope: Scope, text: str, from_ms: float | None, for_ms: int, reason: Fields) -> int:
    _parse_silence_locator(text)
    ends_silence = not for_ms
    async with scope.resolver() as resolver:
        client = await resolver.primary_client()
        text = await _as_filter(scope, resolver, text, starts_later=from_ms is not None)
        locator = _parse_silence_locator(text)
        mesh, alert = await _resolve_silence(scope, resolver, client, text, locator)

        operation: MeshOperation
        if alert is not None:
            operation = AlertOperation("silence", [alert_row(alert)], ends_silence=ends_silence)
            target = _announce_alert_silence(alert, ends_silence=ends_silence)
        else:
            operation = SilenceOperation("filter", [text], ends_silence=ends_silence)
            target = text
            if not ends_silence:
                await _review_filter(scope, client, mesh, text, locator)

        period = f"for {age(for_ms)}"
        if from_ms is not None:
            require_upgraded(await client.nodes(mesh), mesh)
            period = f"from {minute(from_ms)} until {minute(from_ms + for_ms)}"
            print_notice(f"silence: {period}")
        question = (
            f"end the silence of {text}?"
            if ends_silence
            else f"mute alerts about {text} in mesh {mesh} {period}?"
        )
        receiver = await committing_node(client, mesh)
        await confirm_mesh_operation(scope, operation, receiver, question)
        fields = {"locator": target, "for_ms": for_ms, **start_fields(from_ms, time.time() * 1000), **reason}
        (result,) = await send_op(scope, "silence", [(receiver, fields)])
    return report(scope, "silence", [{**result, "target": text, "state": None}])


async def _as_filter(scope: Scope, resolver: TargetResolver, text: str, *, starts_later: bool) -> str:
    """Expands `all`, `HOST/SERVICE` and, with `starts_later`, a check's name to a filter. Other text is unchanged."""
    if text == ALL_HOSTS and await means_all_hosts(resolver, "silence", scope.mesh, acts=True):
        return f"fleet {EVERY_HOST}"
    if re.fullmatch(r"[\w.-]+/[\w@:+./-]+", text):
        reference = parse_service_ref(text)
        host = await resolver.resolve(reference.node)
        name = await plain_service_name(host.client, host.id, reference.name)
        return f"daemons node={host.name} name={name.rpartition(':')[2]}"
    if starts_later and re.fullmatch(r"[\w@.-]+", text):
        client = await resolver.primary_client()
        is_host = any(row.name == text for row in await client.nodes())
        if not is_host and (await client.fetch(CHECKS, Query(mesh=scope.mesh, name=text))).rows:
            return f"checks name={text}"
    return text


async def _resolve_silence(
    scope: Scope, resolver: TargetResolver, client: Client, text: str, locator: Locator
) -> tuple[str, ListedAlert | None]:
    """Returns (mesh in which to store the silence, alert that `text` names). The alert is None if `text` is a filter."""
    named_mesh = scope.mesh or (locator.mesh if locator.view != "meshes" else None)
    named_mesh = named_mesh or await _mesh_of_host(scope, client, text)
    alert = await _alert_to_silence(scope, client, text, named_mesh or client.mesh, locator)
    if alert is not None:
        return str(alert.mesh), alert
    if named_mesh is not None:
        return named_mesh or client.mesh, None

    mesh = choose_mesh(scope).mesh or client.mesh
    logger.debug("the silence names no mesh; using %s", mesh)
    if locator.view == "fleet":
        # A silence applies to one mesh, so matching hosts of other meshes would keep alerting.
        elsewhere = await other_meshes_hint(resolver, [mesh], locator, False)
        if elsewhere:
            print_notice(elsewhere)
    return mesh, None


def _announce_alert_silence(alert: ListedAlert, *, ends_silence: bool) -> str:
    """Prints which alert `qd silence` affects, and returns the filter text that identifies the silence.

    With `ends_silence`, that is the silence which currently mutes the alert, and which may also cover other alerts.
    """
    target = alert_locator(alert.id, alert.name, str(alert.subject))
    notice = f"silence: {alert.name}: {alert.subject}"
    if ends_silence:
        target = alert_row(alert).silence or target  # Only `AlertRow` has the exact text.
        notice += f": ends {target}"
    print_notice(notice)
    return target


async def _mesh_of_host(scope: Scope, client: Client, name: str) -> str | None:
    """Returns the mesh that has a host with exactly this name, preferring the default mesh; None if none has."""
    choices = mesh_choices(scope)
    if not choices:
        return None
    client.check_name(name)
    meshes = sorted({row.mesh for row in await list_all_nodes(client) if row.name == name})
    if len(meshes) <= 1:
        return next(iter(meshes), None)
    if client.mesh not in meshes:
        raise Refused("ambiguous", f"{name}: this host name exists in meshes {', '.join(meshes)}; add --mesh")
    meshes.remove(client.mesh)
    print_notice(f"{name}: using the node of mesh {client.mesh}; for {', '.join(meshes)} add --mesh")
    return client.mesh


async def _alert_to_silence(
    scope: Scope, client: Client, text: str, mesh: str, locator: Locator
) -> ListedAlert | None:
    """Returns the current alert whose id or subject is `text`, or None if `text` is a filter.

    A word that matches a node counts as a filter, not as a subject. Raises Fail for a check without a current alert.
    """
    if not re.fullmatch(r"[\w@.-]+", text):
        return None
    rows = [row for row in (await all_alerts(scope, client)).rows if row.state != "over"]
    if any(row.id == text for row in rows):
        return find_alert(text, rows)
    if locator.view != "fleet" or await _matching_node_names(client, mesh, locator):
        return None
    matches = current_alerts_about(text, rows)
    if matches:
        return find_alert(text, matches)
    if (await client.fetch(CHECKS, Query(mesh=scope.mesh, name=text))).rows:
        raise Fail(
            USAGE,
            f"silence {text}: this check has no firing alert; to mute future alerts, use `checks name={text}`",
        )
    return None


async def _review_filter(scope: Scope, client: Client, mesh: str, text: str, locator: Locator) -> None:
    """Prints what a host filter would silence, which may be more than expected. Raises Fail if a name matches nothing.

    A condition that can come true later, such as `state:dead`, needn't match now.
    """
    nothing = f"silence {text}: selects nothing in mesh {mesh}"
    view = VIEWS[str(locator.view)]
    hosts = host_filter(locator, view.new_table().schema)
    if hosts.terms and not await _matching_node_names(client, mesh, hosts):
        raise Fail(USAGE, f"{nothing}; `qd nodes` lists the hosts")
    if locator.view in ("fleet", "map"):
        selection = await _describe_selection(scope, client, mesh, text, locator)
        if not selection:
            raise Fail(USAGE, f"{nothing}; name a host, service, check or alert")
        print_notice(f"silence: selects {selection}")
        return
    named = Locator(locator.view, tuple(term for term in locator.terms if term.column == "name"))
    listing = await _named_things(client, mesh, str(locator.view)) if named.terms else None
    if listing is not None and not listing.missing.names and not view.select_rows(listing.rows, named):
        raise Fail(USAGE, f"{nothing}; correct the name")


async def _named_things(client: Client, mesh: str, view: str) -> Listing[Any] | None:
    """Returns all checks, services or alert rules of a mesh, as rows of `view`. None if they aren't known."""
    if view == "checks":
        return await client.fetch(CHECKS, Query(mesh=mesh))
    if view == "daemons":
        return await fetch_daemons_and_services(client, mesh, usage=False, every=True)
    client = await client.closest_to(mesh)
    if view != "alerts" or client.mesh != mesh:
        return None
    names = {*BUILTIN, *(rule.name for rule in await fetch_rules(client))}
    return Listing([{"id": name, "name": name} for name in names])


async def _describe_selection(scope: Scope, client: Client, mesh: str, text: str, locator: Locator) -> str:
    """Returns a phrase that names the hosts and alerts that a silence's filter matches; empty if there are none."""
    nodes = await _matching_node_names(client, mesh, locator)
    words = search_words(text)
    if words is None:
        return nodes or "no host at the moment"

    async def matching_names(view: str) -> set[str]:
        listing = await _named_things(client, mesh, view) or Listing()
        return {row.name for row in VIEWS[view].items(listing.rows, 0.0) if words.matches(row.name, "")}

    labels = await matching_names("alerts")
    for row in (await all_alerts(scope, client)).rows:
        if row.mesh == mesh and row.state != "over" and words.matches(row.name, str(row.subject)):
            labels.add(row.name if words.matches(row.name, "") else f"{row.name}: {row.subject}")
    alerts = f"the alerts {some_names(sorted(map(repr, labels)))}" if labels else ""
    if nodes or alerts:
        return ", and ".join(filter(None, (nodes, alerts)))
    subjects = await matching_names("checks") | await matching_names("daemons")
    return f"future alerts about {some_names(sorted(subjects))}" if subjects else ""


async def _matching_node_names(client: Client, mesh: str, locator: Locator) -> str:
    """Returns the shortened list of names of the nodes that the filter `locator` matches, or "" if there are none."""
    rows = await list_all_nodes(client, mesh)
    names = [row.name for row in VIEWS["fleet"].select_rows(rows, locator)]
    return some_names(names)
