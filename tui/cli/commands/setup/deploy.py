"""`qd deploy`: adds hosts to a mesh, or upgrades them, over the operator's own ssh."""

import logging
import os
import shlex
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext
from typing import Any

import click

from agent.protocol.settings.options import DEFAULT_KIND
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.wording import some_names
from tui.cli.commands.operate.tag import parse_tag_arguments
from tui.cli.commands.setup.host_logins import hosts_argument, inspect_hosts, print_results
from tui.cli.common import needs_confirmation, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.deploy.ssh.host_task import gather_successful, host_tasks
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice, suggest_mesh
from tui.prompts import ask_yes, dialogue
lazy from agent.mesh.admission.genesis_file import first_operators
lazy from agent.protocol.settings.config import resolve
lazy from agent.protocol.settings.options import AGENT_OPTIONS
lazy from discovery.member import addr_text
lazy from tui.cli.commands.alerting.contacts import warn_of_alert_gap
lazy from tui.deploy.admissions import Admissions
lazy from tui.deploy.forecasts.access_warnings import check_access, warn_of_former_keys
lazy from tui.deploy.forecasts.missing_tools import offer_tools, set_up_tools
lazy from tui.deploy.forecasts.old_hosts import require_all_old_hosts
lazy from tui.deploy.forecasts.unrouted_rules import name_unrouted_rules
lazy from tui.deploy.mesh.console_keys import ConsoleKeys
lazy from tui.deploy.mesh.first_admin import found_mesh
lazy from tui.deploy.mesh.membership import MeshMembership
lazy from tui.deploy.mode_change import plan_modes
lazy from tui.deploy.plan.node_settings import choose_settings
lazy from tui.deploy.plan.planned_host import PlannedHost
lazy from tui.deploy.plan.python_choice import Planner
lazy from tui.deploy.procedure import RunningHost, install, preview, target_mesh
lazy from tui.deploy.rename import rename, warn_of_old_name
lazy from tui.deploy.secrets_forecast import forecast_secrets
lazy from tui.ops.one_version import require_upgraded

logger = logging.getLogger(__name__)

PYTHON_VARIABLE = "QD_DEPLOY_PYTHON"


@click.command(cls=QdCommand)
@hosts_argument
@click.option(
    "--kind",
    metavar="KIND",
    help=f"Kind of the new nodes: {DEFAULT_KIND}, gateway (preferred for relaying connections), or a custom name. "
    f"Default: {DEFAULT_KIND}.",
)
@click.option(
    "--name",
    metavar="NAME",
    help="Name of the node, for one HOST. Default: its hostname. A deployed host is renamed, and keeps its history.",
)
@click.option(
    "--tag",
    "tags",
    metavar="KEY=VALUE",
    multiple=True,
    help="Tag for selecting the nodes, such as rack=3. Other tags are kept. Can be given several times.",
)
@click.option(
    "--untag", metavar="KEY", multiple=True, help="Remove the tag with this key. Can be given several times."
)
@click.option(
    "--read-only/--no-read-only",
    default=None,
    help="Run the agents without root, in a sandbox. They monitor and alert, but run no commands and change nothing. "
    "With --no-read-only, they run as root. New agents run as root by default, and existing agents keep their "
    "setting.",
)
@click.option(
    "--secrets/--no-secrets",
    default=None,
    help="With --no-secrets, the hosts hold only the contacts, the ping tokens, and the secrets of checks and daemons "
    "that name them. They keep no copies of other hosts' logs, reports or snapshots. That is the default for a "
    "read-only host if the mesh has a root host. Later deploys keep the setting.",
)
@click.option(
    "--max-role",
    metavar="ROLE",
    help="Highest role that any key has on these hosts: observe, operate or admin. New hosts default to admin; others "
    "keep their setting.",
)
@click.option(
    "--bind",
    metavar="INTERFACE|NETWORK",
    help="Restrict the agents' mesh traffic to this interface or network, such as tailscale0 or 100.64.0.0/10. `::` "
    "removes the restriction. Without this option, a new host is unrestricted, and a deployed host keeps its setting.",
)
@click.option(
    "--metrics",
    metavar="[HOST:]PORT",
    help="Serve a status page and Prometheus metrics on this port, without a login. HOST defaults to 127.0.0.1; "
    "0.0.0.0:9420 listens on all interfaces. `off` disables the port. Default: unchanged.",
)
@click.option(
    "--python",
    envvar=PYTHON_VARIABLE,
    metavar="bundled|system|PATH",
    help="The agents' Python. `bundled` is a private copy that host upgrades don't affect. `system` is the host's"
    " Python. PATH is a folder or .tar.gz with python/bin/python3. Both must be 3.15 or newer. Default: bundled, "
    "unless the agent already runs on such a system Python. The variable QD_DEPLOY_PYTHON changes the default.",
)
@scoped(
    *("ssh_option", "sudo_password_file", "user_service", "wheels", "dry_run", "yes"),
    reach=("home", "mesh", "operator_key", "json"),
    mesh="Mesh that HOSTs join. It is created if it doesn't exist. Default: your only mesh.",
)
def deploy(
    scope: Scope,
    hosts: tuple[str, ...],
    kind: str | None,
    name: str | None,
    tags: tuple[str, ...],
    untag: tuple[str, ...],
    read_only: bool | None,
    secrets: bool | None,
    max_role: str | None,
    bind: str | None,
    metrics: str | None,
    python: str | None,
) -> int:
    """Install the agent on HOSTs over ssh and add them to a mesh, or upgrade them to the locally installed version.

    Log in as root or as a user with sudo. You are asked for the sudo password once, and it is never stored.

    A host needs sshd and systemd, but no Python and no internet access. Port 7420, TCP and UDP, has to be open between
    the hosts.

    Existing hosts are upgraded one at a time. Each agent then runs a self-test, in which it starts two harmless
    programs. If the new version fails the self-test or doesn't start within 30 s, the host rolls back to the old
    version.

    \b
    Example:
      qd deploy root@web-1 root@db-1 --mesh lab
    """
    settings = {
        **_parse_agent_options(kind=kind, name=name, max_role=max_role, bind=bind),
        "metrics": _parse_metrics(metrics),
        "tag": parse_tag_arguments(tags, untag),
        "untag": untag,
        "read_only": read_only,
        "secrets": secrets,
    }
    return run_async(_deploy(scope, hosts, settings, python))


def _parse_agent_options(**settings: Any) -> dict[str, Any]:
    """Validates command-line values with the agent's option parsers. An omitted option becomes None.

    Ignores variables such as QD_KIND and config.toml, because they configure this machine and not the target hosts.
    """
    options = [option for option in AGENT_OPTIONS if option.name in settings]
    values = resolve(options, settings, None, {})
    return {key: values[key] if settings[key] else None for key in settings}


def _parse_metrics(text: str | None) -> str | None:
    """Returns the hosts' setting for --metrics: an address, "" to remove the setting, or None to leave it unchanged."""
    if text is None:
        return None
    if text == "off":
        return ""
    addr = _parse_agent_options(metrics=text)["metrics"]
    if addr is None or addr[1] == 0:
        raise Fail(USAGE, "deploy: --metrics needs a port from 1 to 65535; write it as 9420 or 0.0.0.0:9420")
    return addr_text(addr)


def _check_usage(scope: Scope, settings: dict[str, Any], host_count: int) -> None:
    if settings["name"] and host_count > 1:
        raise Fail(USAGE, "deploy: --name works for one host only; without it each node gets its hostname")
    wheels = scope.options["wheels"]
    if wheels is not None and not wheels.is_dir():
        raise Fail(USAGE, f"--wheels {wheels}: not a folder; specify one that contains wheels (*.whl)")


async def _deploy(scope: Scope, hosts: Sequence[str], settings: dict[str, Any], python: str | None) -> int:
    """Installs or upgrades the agent on `hosts` over ssh, and returns the exit status.

    Inspects the hosts, plans each installation, asks for confirmation, and installs. Each host has a task object that
    records its result. A host that fails a step is left out of the later steps, while the others continue.
    """
    tasks = host_tasks(hosts)
    _check_usage(scope, settings, len(tasks))
    print_notice(f"connecting to {some_names(task.row['host'] for task in tasks)}")  # before the slow imports

    async with AsyncExitStack() as stack:
        inspected = await inspect_hosts(scope, tasks, stack)
        if not inspected:
            return print_results(scope, tasks)
        membership = MeshMembership(scope, target_mesh(scope, inspected))
        stack.push_async_callback(membership.close)
        print_notice("packing the software")
        planner = Planner(python, scope.options["wheels"], scope.home, print_notice, _without_python_option())
        planner.begin(inspected)
        await membership.add_running_hosts(inspected)
        admissions = Admissions(membership)
        await admissions.connect(inspected)
        view = await membership.view()

        eligible = admissions.without_stolen(inspected, view.stolen if view else ())
        configured = await choose_settings(eligible, membership, settings)
        plans = await gather_successful(each.host.task.guarded(planner.plan(each)) for each in configured)
        plans = await admissions.plan(await plan_modes(plans, membership), settings["secrets"])
        plans = await forecast_secrets(plans, admissions, is_requested=settings["secrets"] is False)
        require_all_old_hosts(plans, view)
        await check_access(scope, membership.mesh, plans, view)
        await admissions.name_restored_operators(plans)
        releases = [str(plan.host.number) for plan in plans if not plan.host.is_new]
        has_named_rules = await name_unrouted_rules(membership, releases)
        for plan in plans:
            if plan.new_name:
                await warn_of_old_name(plan, membership)
        if scope.options["dry_run"]:
            for plan in plans:
                preview(plan)
            return print_results(scope, tasks)

        # Find the operator's ssh keys, to authorize them for opening the console over ssh.
        console_keys = ConsoleKeys(scope, membership)
        await console_keys.find([plan.host.ssh for plan in plans])
        is_interactive = bool(plans) and needs_confirmation(scope)
        _review_plans(plans, is_interactive=is_interactive)
        if (
            plans
            and not any(plan.host.installed["meshes"] for plan in plans)
            and await membership.is_unknown()
        ):
            logins = [plan.host.ssh for plan in plans]
            membership.scope = await found_mesh(scope, membership.mesh, logins, may_ask=is_interactive)
        if is_interactive:
            console_keys.ask(first_operators(scope.home, membership.mesh))
        tools = offer_tools(plans, is_interactive=is_interactive)
        if is_interactive and any(plan.joins or plan.new_name for plan in plans):
            await membership.scope.signer()  # may ask for a passphrase

        # No question follows, so the hosts' times count from here.
        for task in tasks:
            task.began = time.monotonic()
        await set_up_tools(tools)
        running = await install(plans, admissions) if plans else []
        running = await gather_successful(each.task.guarded(rename(each, admissions)) for each in running)
        for each in running:
            for note in each.plan.notes():
                each.task.report(note)
            warn_of_former_keys(scope, each.plan, each.row["id"], view)
        if running and not has_named_rules:
            await name_unrouted_rules(membership, releases)
        behind_nat = await membership.behind_nat()
        if behind_nat:
            print_notice(f"behind NAT, and reached through the other hosts: {some_names(behind_nat)}")
        status = print_results(scope, tasks)
        if running:
            await _finish_setup(scope, membership, console_keys, running)
    return status


def _without_python_option() -> str:
    """Returns the running command without its option --python, and without the variable that sets it."""
    words = ["qd"]
    arguments = iter(sys.argv[1:])
    for argument in arguments:
        if argument == "--python":
            next(arguments, None)
        elif not argument.startswith("--python="):
            words.append(argument)
    if os.environ.get(PYTHON_VARIABLE):
        words = ["env", "-u", PYTHON_VARIABLE, *words]
    return shlex.join(words)


def _review_plans(plans: Sequence[PlannedHost], *, is_interactive: bool) -> None:
    """Prints the plans and asks for confirmation. If the command isn't interactive, prints only the unusual plans."""
    with dialogue() if is_interactive else nullcontext():
        for plan in plans:
            host = plan.host
            is_conversion = plan.changes_mode and not host.is_new
            changes_access = plan.problem or plan.changes_secrets or (host.is_new and not plan.secrets)
            # A first install is unusual on a host that can't use sudo, runs other agents, or replaces a node.
            is_unusual = host.is_new and (host.sudo_obstacle or host.other_nodes() or plan.former)
            if is_interactive or is_conversion or changes_access or is_unusual or plan.python_text():
                host.task.report(plan.plan_text())
    if is_interactive and not ask_yes("continue?"):
        raise Fail(FAILED, "deploy: not confirmed; nothing was changed")


async def _finish_setup(
    scope: Scope, membership: MeshMembership, console_keys: ConsoleKeys, running: Sequence[RunningHost]
) -> None:
    """Runs the last steps of `qd deploy`, once the agents are running.

    Authorizes the operator's ssh keys to open the console on the hosts, introduces the operator's meshes to each other,
    and suggests remaining setup, such as adding a contact for alerts.
    """
    ssh_args = f"-p {running[0].port} operator@{running[0].plan.host.name}"
    await console_keys.grant(ssh_args, new_hosts=any(each.plan.host.is_new for each in running))
    await membership.introduce_meshes()
    await _warn_of_unfinished_upgrade(membership)
    if len(scope.home.meshes()) > 1:
        suggest_mesh(membership.mesh)
    if not membership.is_apart:
        await warn_of_alert_gap(membership.client)


async def _warn_of_unfinished_upgrade(membership: MeshMembership) -> None:
    rows = []
    with log_and_ignore(logger, "listing the nodes", QuarterdeckError):
        rows = await membership.rows()
    try:
        require_upgraded(rows, membership.mesh)
    except Refused as refusal:
        print_notice(f"changes of the spec, jobs and patch windows are blocked while {refusal.sentence}")
