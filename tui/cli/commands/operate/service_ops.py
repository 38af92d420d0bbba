"""`qd start`, `stop`, `restart`, `reload`, `enable` and `disable`: control units, containers and daemons."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

import click

from agent.protocol.lists.listing import Query
from agent.protocol.lists.services import SERVICES
from agent.protocol.restrictions import Effect
from agent.spec.selector import ALL_HOSTS
from discovery.errors import QuarterdeckError, Refused
from tui.cli.commands.operate.node_ops import DAEMON_STATES, OP_OPTIONS
from tui.cli.common import needs_confirmation, run_async, scoped
from tui.cli.completion import service_names
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm, prepare_for, show_forecast
from tui.cli.send_op import report, send_op, wait_after
from tui.cli.targets import resolve_targets, select_targets
from tui.exit_codes import USAGE, Fail
from tui.ops.op_result import SUCCESS_RESULTS, OpResult, skipped_result
from tui.ops.scope import Scope
from tui.ops.service_wait import RestartTurns, read_service_row, wait_for_service
lazy from tui.cli.commands.operate.process_ops import stop_processes
lazy from tui.model.ops.blast_radius import Forecast
lazy from tui.model.ops.service_ref import is_named, parse_service_ref
lazy from tui.model.services.compose_projects import VERBS_NEEDING_DEPENDENCIES, operation_stages
lazy from tui.ops.containers import PROJECT_PREFIX, find_project
lazy from tui.ops.prepare import ServiceOperation, ServiceTarget
lazy from tui.ops.sender import Target, TargetResolver

WAIT_HELP = "Wait until the service is running or stopped."
UNIT_OPTIONS = ("dry_run", "yes", "timeout")

names_argument = click.argument(
    "names", nargs=-1, required=True, metavar="NODE/NAME...", shell_complete=service_names
)
units_argument = click.argument(
    "names", nargs=-1, required=True, metavar="HOST/UNIT...", shell_complete=service_names
)


@click.command(cls=QdCommand)
@names_argument
@scoped(*OP_OPTIONS, wait=WAIT_HELP)
def start(scope: Scope, names: tuple[str, ...]) -> int:
    """Start stopped or crashed services, containers or daemons.

    NAME can be a Compose project: its containers start in the order of their dependencies.

    \b
    Example:
      qd start web-1/nginx
    """
    return run_async(_act_on_services("start", scope, names))


@click.command(cls=QdCommand)
@names_argument
@click.option(
    "--signal", type=click.Choice(["TERM", "KILL"]), help="The signal for a process. Default: TERM."
)
@scoped(*OP_OPTIONS, wait=WAIT_HELP)
def stop(scope: Scope, names: tuple[str, ...], signal: str | None) -> int:
    """Stop services, containers, daemons or processes.

    A daemon stays stopped until `qd start`, even after its host restarts, and no other node takes its place.

    NAME can be a Compose project: its containers stop before those that they depend on.

    NAME can be pid:N, a process that `qd top` lists. That needs the role `admin`.

    \b
    Examples:
      qd stop web-1/nginx
      qd stop web-1/pid:1749 --signal KILL
    """
    if any("/pid:" in name for name in names):
        return run_async(stop_processes(scope, names, signal or "TERM"))
    if signal is not None:
        raise Fail(USAGE, "stop: --signal applies only to processes; name one as HOST/pid:N")
    return run_async(_act_on_services("stop", scope, names))


@click.command(cls=QdCommand)
@names_argument
@scoped(*OP_OPTIONS, wait=WAIT_HELP)
def restart(scope: Scope, names: tuple[str, ...]) -> int:
    """Restart services, containers or daemons immediately, even during the backoff after a crash.

    NAME can be a Compose project: its containers restart in the order of their dependencies.

    Several hosts go one at a time. If a service doesn't come back, the remaining hosts are skipped.

    \b
    Example:
      qd restart web-1/nginx
    """
    return run_async(_act_on_services("restart", scope, names))


@click.command(cls=QdCommand)
@units_argument
@scoped(*UNIT_OPTIONS)
def reload(scope: Scope, names: tuple[str, ...]) -> int:
    """Make systemd services reload their configuration, as `systemctl reload` does.

    \b
    Example:
      qd reload web-1/nginx
    """
    return run_async(_act_on_services("reload", scope, names))


@click.command(cls=QdCommand)
@units_argument
@scoped(*UNIT_OPTIONS)
def enable(scope: Scope, names: tuple[str, ...]) -> int:
    """Make systemd units start at boot, as `systemctl enable` does. This doesn't start them now.

    \b
    Example:
      qd enable web-1/nginx
    """
    return run_async(_act_on_services("enable", scope, names))


@click.command(cls=QdCommand)
@units_argument
@scoped(*UNIT_OPTIONS)
def disable(scope: Scope, names: tuple[str, ...]) -> int:
    """Keep systemd units from starting at boot, as `systemctl disable` does. This doesn't stop them now.

    \b
    Example:
      qd disable web-1/nginx
    """
    return run_async(_act_on_services("disable", scope, names))


class _ServiceResolver:
    """Resolves `NODE/NAME` to services. A Compose project resolves to its containers."""

    def __init__(self, resolver: TargetResolver) -> None:
        self._resolver = resolver
        self.op_names: dict[str, str] = {}
        """Maps a target's name to the name in its operation, which has a kind unless the service is a daemon."""
        self.start_orders: dict[str, int | None] = {}
        self.project_names: dict[str, str | None] = {}
        self._projects: dict[tuple[str, str], list[Target]] = {}

    async def resolve(self, text: str) -> Target:
        reference = parse_service_ref(text)
        node = await self._resolver.resolve(reference.node)
        if node.row is not None and node.row.read_only:
            # The host refuses any name, and an error about the name would hide that refusal.
            return self._target(node, reference.name, reference.name.removeprefix(PROJECT_PREFIX))
        is_project = reference.name.startswith(PROJECT_PREFIX)
        if node.is_offline and not is_project:
            return self._target(node, reference.name, reference.name)
        op_name = (
            reference.name if is_project else await node.client.full_service_name(node.id, reference.name)
        )
        target = self._target(node, reference.name, op_name)
        if op_name == reference.name:  # otherwise the host has found a unit or container of that name
            for container in await find_project(node.client, node.id, reference.name):
                member = self._target(
                    node, container.name, container.wanted_as or f"container:{container.name}"
                )
                self.start_orders[member.name] = container.start_order
                self.project_names[member.name] = container.project
                self._projects.setdefault((target.id, target.name), []).append(member)
        return target

    def _target(self, node: Target, name: str, op_name: str) -> Target:
        target = replace(node, name=f"{node.name}/{name}")
        # A daemon and a project's container can share a name.
        if self.op_names.get(target.name, op_name) != op_name:
            target = replace(node, name=f"{target.name} ({op_name})")
        self.op_names[target.name] = op_name
        return target

    def expand(self, targets: Sequence[Target]) -> list[Target]:
        """Replaces each project by its containers. Returns every service once."""
        services: dict[tuple[str, str], Target] = {}
        for target in targets:
            for service in self._projects.get((target.id, target.name), [target]):
                services.setdefault((service.id, self.op_names[service.name]), service)
        return list(services.values())


async def _expand_all_hosts(
    resolver: TargetResolver, scope: Scope, verb: str, names: Sequence[str]
) -> list[str]:
    """Replaces `all/NAME` by `NODE/NAME` for each host."""
    expanded = []
    for text in names:
        node, _, service = text.partition("/")
        if node == ALL_HOSTS and service:
            selection = await select_targets(
                resolver, verb, [node], scope.mesh, effect=Effect.CONTROL_SERVICES
            )
            expanded += [f"{host.id}/{service}" for host in selection.targets]
        else:
            expanded.append(text)
    return expanded


async def _send_stages(
    scope: Scope, verb: str, stages: Sequence[Sequence[Target]], services: _ServiceResolver
) -> list[OpResult]:
    """Sends the operation `verb` to one group of services after another. Returns the results in target order.

    If a container fails, later containers of its Compose project are skipped when the operation needs their dependencies
    to be running. After a failed restart or reload, the remaining hosts are skipped too.
    """

    def project_of(target: Target) -> tuple[str, str | None]:
        return target.id, services.project_names.get(target.name)

    first_failures: dict[tuple[str, str | None], str] = {}
    results: list[OpResult] = []
    turns = RestartTurns(verb, [target.id for stage in stages for target in stage], scope.timeout_s)
    for stage in stages:
        blockers = [turns.blocker(target.id) or first_failures.get(project_of(target)) for target in stage]
        ready = [target for target, blocker in zip(stage, blockers, strict=True) if blocker is None]
        ops = [(target, {"name": services.op_names[target.name]}) for target in ready]
        responses = iter(await send_op(scope, verb, ops))
        for target, blocker in zip(stage, blockers, strict=True):
            if blocker is not None:
                results.append(target.named_in(skipped_result(verb, target.name, blocker)))
                continue
            name = services.op_names[target.name]
            result = await turns.confirm(target.client, target.id, name, target.name, next(responses))
            results.append(result)
            if result["result"] not in SUCCESS_RESULTS and verb in VERBS_NEEDING_DEPENDENCIES:
                first_failures.setdefault(project_of(target), target.name)
    return results


async def _act_on_services(verb: str, scope: Scope, names: Sequence[str]) -> int:
    """Applies the command `verb` to the services named as `NODE/NAME`, and returns the exit status.

    A Compose project expands to its containers, which are handled in stages according to their start order. With
    --wait, each service whose operation succeeded is then polled until it has the requested state.
    """
    state: str | None = scope.options.get("wait")
    if state is not None and state not in DAEMON_STATES:
        raise Fail(USAGE, f"{verb}: --wait {state}: this is a node state; use {' or '.join(DAEMON_STATES)}")
    async with scope.resolver() as resolver:
        services = _ServiceResolver(resolver)
        op_names = services.op_names
        names = await _expand_all_hosts(resolver, scope, verb, names)
        named, missed = await resolve_targets(resolver, verb, names, services.resolve)
        stages = operation_stages(
            verb,
            services.expand(named),
            lambda target: services.start_orders.get(target.name),
            lambda target: target.id,
        )
        targets = [target for stage in stages for target in stage]

        if scope.options["dry_run"]:
            forecast = await _forecast(resolver, verb, targets, op_names)
            return show_forecast(verb, scope, targets, missed, forecast)
        if targets and needs_confirmation(scope):
            await confirm(scope, verb, targets, await _forecast(resolver, verb, targets, op_names))

        deadline_s = time.monotonic() + scope.timeout_s * len(stages)
        results = await _send_stages(scope, verb, stages, services)
        sent = list(zip(targets, results, strict=True))
        for target, result in sent:
            # The node has no such service, so suggest a similar name.
            if result["code"] == "unknown":
                error = Refused("unknown", str(result["reason"]))
                suggestion = await target.client.with_suggestion(error, op_names[target.name], target.id)
                result["reason"] = suggestion.sentence

        if state is None:
            return report(scope, verb, results, missed)
        wait_status = await wait_after(
            scope,
            [(target, result) for target, result in sent if result["result"] in SUCCESS_RESULTS],
            deadline_s,
            lambda target, timeout_s: _wait_for_state(target, op_names[target.name], state, timeout_s),
        )
    return max(wait_status, report(scope, verb, results, missed))


async def _forecast(
    resolver: TargetResolver, verb: str, targets: Sequence[Target], op_names: Mapping[str, str]
) -> Forecast:
    """Returns the predicted effects of the op, based on the current state of each service."""

    async def read_service(target: Target) -> ServiceTarget:
        name = op_names[target.name]
        node = target.name.partition("/")[0]
        try:
            row = await read_service_row(target.client, target.id, name)
            if row is None:  # A node resolves a unit's short name only for operators who may act on the unit.
                listing = await target.client.fetch(SERVICES, Query(nodes=(target.id,), all=True))
                row = next((each for each in listing.rows if is_named(each, name)), None)
        except QuarterdeckError as error:
            return ServiceTarget(target.id, node, name, None, str(error))
        return ServiceTarget(target.id, node, name, row)

    operation = ServiceOperation(verb, await asyncio.gather(*map(read_service, targets)))
    return (await prepare_for(resolver, operation, targets)).forecast


async def _wait_for_state(target: Target, name: str, state: str, timeout_s: float) -> str | None:
    """Polls until the service has `state`. Returns None on success, or details for the error message on timeout."""
    service = await wait_for_service(target.client, target.id, name, state, timeout_s)
    if service is None:
        return None
    detail = f" ({service.reason})" if service.reason else ""
    return f"{detail}; see `qd logs {target.name}`, or allow more time with --timeout"
