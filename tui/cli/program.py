"""The top-level `qd` command: lists the subcommands, and dispatches to them."""

import importlib
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
lazy from click.shell_completion import CompletionItem

from agent.system.runtime.log_setup import enable_verbose_log
from tui.cli import LEADING_OPTIONS, VERBOSE_FLAGS
from tui.cli.run_command import run_command
from tui.exit_codes import USAGE, Fail
lazy from agent.system.install.build_id import version_line
lazy from agent.views.registry import VIEW_ALIASES, VIEWS
lazy from tui.cli.guesses import COMMAND_HINTS, hint_for_word

COMMANDS: dict[str, tuple[str, str]] = {
    "ack": (".alerting.alerts:ack", "Acknowledge alerts to stop their reminders."),
    "admit": (".access.admit:admit", "List the nodes that wait for admission, or admit one."),
    "agent": ("agent.node.command:agent", "Run a node in the foreground."),
    "alerts": (".alerting.alerts:alerts", "List alerts, their age and who was notified."),
    "append": (".storage.records:append", "Append a record to a chain (a replicated log)."),
    "apply": (".spec.apply:apply", "Set up checks, alerts, patch windows and programs from a file."),
    "audit": (".monitor.audit:audit", "List signed commands, and those that were refused."),
    "chains": (".monitor.simple_lists:chains", "List chains and stored files, with their copies."),
    "changes": (
        ".monitor.simple_lists:changes",
        "Show what changed on hosts: packages, files, units and more.",
    ),
    "check": (".alerting.checks:check", "Show one check's results per host and its 30-day history."),
    "checks": (".alerting.checks:checks", "List, add, pause and remove checks of sites, ports and jobs."),
    "clear-avoid": (".operate.node_ops:clear_avoid", "Clear the list of slow nodes that a node avoids."),
    "completion": (".setup.home_commands:completion", "Print the completion script for your shell."),
    "config": (".monitor.config:config", "List the effective settings of hosts, and their sources."),
    "confirm": (".operate.confirm:confirm", "Keep changes that were made with --confirm."),
    "connect": (".operate.ssh:connect", "Connect to a host's sshd (for ssh's ProxyCommand)."),
    "console": (".interactive.console:console", "Open the console."),
    "contacts": (".alerting.contacts:contacts", "List, add, test and remove notification contacts."),
    "copy": (".operate.copy_files:copy", "Copy files to many hosts."),
    "cordon": (".operate.node_ops:cordon", "Stop scheduling new work on nodes."),
    "daemons": (".monitor.simple_lists:daemons", "List the programs that the mesh runs (daemons)."),
    "demo": (".interactive.demo:command", "Try the console on a demo fleet on this machine."),
    "deploy": (".setup.deploy:deploy", "Install Quarterdeck on hosts over ssh, or upgrade it."),
    "disable": (".operate.service_ops:disable", "Keep a systemd unit from starting at boot."),
    "disks": (".monitor.disks:disks", "List the file systems of hosts, and how full they are."),
    "doctor": (".setup.doctor:doctor", "Find common problems and say how to fix them."),
    "drain": (".operate.node_ops:drain", "Stop the daemons of nodes, or move them to others."),
    "drop-replicas": (".operate.node_ops:drop_replicas", "Remove copies of chains and files from a node."),
    "du": (".monitor.disks:du", "Show the disk usage of a folder on a host."),
    "edit": (".spec.edit:edit", "Edit the active spec in your editor, and apply it."),
    "enable": (".operate.service_ops:enable", "Make a systemd unit start at boot."),
    "events": (".monitor.show:events", "Show what happened in the fleet."),
    "failures": (".monitor.simple_lists:failures", "List recent failures on all nodes."),
    "forget": (".access.forget:forget", "Remove nodes that are permanently offline."),
    "get": (".storage.artifacts:get", "Download a file that `qd put` stored."),
    "help": ("tui.cli.program:help_", "List all commands, or explain one."),
    "unwatched": (".monitor.simple_lists:unwatched", "List monitoring gaps."),
    "hardware": (
        ".monitor.simple_lists:hardware",
        "Show the health of drives (SMART), RAID arrays, pools and sensors.",
    ),
    "heartbeat": (".alerting.heartbeat:heartbeat", "Run a scheduled job, and report its result."),
    "history": (".monitor.history:history", "Show the load and traffic of a host over time."),
    "images": (".operate.images:images", "List container images that have an update, and update them."),
    "import": (
        ".alerting.import_checks:import_",
        "Turn the monitors of Uptime Kuma, Gatus or Healthchecks into checks.",
    ),
    "incident": (".monitor.incident:incident", "Save what happened in the fleet to a file, and open one."),
    "init": (".setup.home_commands:init", "Create a mesh on this machine."),
    "invalidate-placement": (
        ".operate.node_ops:invalidate_placement",
        "Choose new nodes for the copies that a node manages.",
    ),
    "invite": (".access.invite:invite", "Print a token that lets another host join."),
    "jobs": (".operate.jobs:jobs", "List, pause and cancel jobs of `patch`, `reboot` and `run --rolling`."),
    "join": (".access.invite:join", "Join a mesh with a token."),
    "kill": (".operate.node_ops:kill", "Stop the agents of nodes."),
    "logs": (".monitor.logs:logs", "Show the log of a service, a container or a node."),
    "maintenance": (".operate.node_ops:maintenance", "Put nodes into maintenance, and take them out of it."),
    "meshes": (".monitor.meshes:meshes", "List the meshes, with their problems."),
    "node": (".monitor.node:node", "Show one host: its problems, load, disks and services."),
    "nodes": (".monitor.show:nodes", "List all hosts, with their state and load."),
    "operators": (".access.operators:operators", "List, add and remove the operator keys of a mesh."),
    "orders": (".operate.orders:orders", "List commands that are queued for offline hosts."),
    "patch": (".operate.patch:patch", "Install upgrades and reboot, one host at a time."),
    "patches": (".operate.patch:patches", "List pending upgrades, and the hosts that need a reboot."),
    "ports": (".monitor.simple_lists:ports", "List the ports on which hosts listen."),
    "put": (".storage.artifacts:put", "Store a file on several nodes."),
    "reach": (".monitor.reach:reach", "Check which hosts can connect to an address."),
    "reboot": (".operate.rolling_run:reboot", "Reboot hosts one at a time."),
    "rekey": (".access.rekey:rekey", "Give a node on this machine a new key."),
    "reload": (".operate.service_ops:reload", "Make a service reload its configuration."),
    "replay": (".monitor.replay:replay", "Replay recorded events (for developers)."),
    "restart": (".operate.service_ops:restart", "Restart a service, a container or a daemon."),
    "restart-daemons": (".operate.node_ops:restart_daemons", "Restart all daemons of nodes."),
    "resume": (".operate.node_ops:resume", "End a drain."),
    "rotate-key": (".access.admission:rotate_key", "Replace the key of a running mesh."),
    "run": (".operate.run_program:run_", "Run a command on many hosts."),
    "service": (
        ".monitor.services:service",
        "Show one service: its definition, ports, mounts and log files.",
    ),
    "services": (".monitor.services:services", "List services, containers and daemons."),
    "search": (".monitor.search:search", "Find text in events, logs, alerts, specs and everything else."),
    "secrets": (".spec.secrets:secrets", "List, set and remove secrets for your programs."),
    "silence": (".alerting.silence:silence", "Mute alerts for a while."),
    "spawn": (".setup.home_commands:spawn", "Start a node on this machine in the background."),
    "specs": (".spec.specs:specs", "List the specs that were applied, and compare them."),
    "ssh": (".operate.ssh:ssh", "Open a shell on a host, even behind NAT."),
    "start": (".operate.service_ops:start", "Start a service, a container or a daemon."),
    "status": (".monitor.status:status", "Show the health of the fleet and list its problems."),
    "stop": (".operate.service_ops:stop", "Stop a service, a container or a process."),
    "suggest": (".alerting.suggest:suggest", "Suggest checks for ports that aren't monitored yet."),
    "tag": (".operate.tag:tag", "Add, change and remove tags of nodes."),
    "tail": (".storage.records:tail", "Show the records of a chain."),
    "timers": (".monitor.simple_lists:timers", "List systemd timers and cron jobs."),
    "top": (".monitor.services:top", "List the processes that use the most CPU or memory."),
    "uncordon": (".operate.node_ops:uncordon", "Allow new work on cordoned nodes again."),
    "undeploy": (".setup.undeploy:undeploy", "Uninstall Quarterdeck from hosts."),
    "update": (".operate.node_ops:update", "Restart agents with the newly installed version."),
    "view": (".monitor.show:view", "Print any view of the console as a table."),
}
"""Maps each command to (`module:attribute`, summary), so that `qd --help` doesn't have to import the commands.

A module that starts with a dot is in `tui.cli.commands`.
"""

ALIASES = {"hosts": "nodes"}
"""Other names of commands, which the help doesn't list."""

SECTIONS: dict[str, tuple[str, ...]] = {
    "Get started": ("deploy", "undeploy", "console", "demo", "doctor", "help"),
    "Monitor": (
        "status", "nodes", "node", "services", "daemons", "top", "logs", "changes", "events", "failures", "history",
        "service", "ports", "timers", "disks", "du", "hardware",
        "checks", "check", "alerts", "unwatched", "meshes", "audit", "search", "view", "incident",
    ),
    "Manage hosts": (
        "ssh", "run", "patches", "patch", "images", "reboot", "jobs", "copy", "confirm", "reach", "connect",
    ),
    "Services, containers and daemons": ("start", "stop", "restart", "reload", "enable", "disable"),
    "Alerts": ("contacts", "ack", "silence", "heartbeat", "import", "suggest"),
    "Nodes": (
        "drain", "resume", "cordon", "uncordon", "maintenance", "update", "orders", "tag", "kill", "forget",
        "restart-daemons",
    ),
    "Configuration": ("apply", "edit", "specs", "config", "secrets"),
    "Keys and permissions": ("operators", "admit", "rotate-key", "rekey"),
    "Manual setup": ("init", "invite", "join", "agent", "spawn"),
    "Advanced": (
        "chains", "put", "get", "append", "tail", "drop-replicas", "invalidate-placement", "clear-avoid", "replay",
    ),
}  # fmt: skip
"""The sections of `qd help --all`. Commands that are in no section are listed last."""

EVERYDAY: dict[str, tuple[str, ...]] = {
    "Get started": ("deploy", "contacts", "doctor"),
    "Monitor": ("status", "nodes", "node", "services", "logs", "disks", "checks", "patches", "changes", "alerts"),
    "Act": ("restart", "ssh", "run", "copy", "patch", "reboot", "apply", "edit"),
}  # fmt: skip
"""The commands in `qd --help`, which has to fit on 45 lines."""

LOCATOR_MARKS = ":><="


def load_command(name: str) -> click.Command:
    location, _ = COMMANDS[name]
    module, _, attribute = location.partition(":")
    command: click.Command = getattr(importlib.import_module(module, "tui.cli.commands"), attribute)
    return command


class Program(click.Group):
    """The root click group, which imports commands lazily. A view name or filter in place of a command opens the console."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        cmd_name = ALIASES.get(cmd_name, cmd_name)
        return load_command(cmd_name) if cmd_name in COMMANDS else None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        verbose_flags, others = split_verbose(args)
        return super().parse_args(ctx, [*verbose_flags, *command_first(others)])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word = ALIASES.get(args[0], args[0])
        if word in COMMANDS:
            return word, self.get_command(ctx, word), args[1:]
        if ctx.resilient_parsing:
            return None, None, args[1:]
        if is_locator(word):
            return "console", self.get_command(ctx, "console"), args
        raise _unknown_command_error(word)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        _write_commands(formatter, EVERYDAY)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[Any]:
        words = {name: text for name, (_, text) in COMMANDS.items()}
        words |= {name: "Open the console on this view." for name in view_names() if name not in words}
        items = [
            CompletionItem(candidate, help=text)
            for candidate, text in sorted(words.items())
            if candidate.startswith(incomplete)
        ]
        return items + click.Command.shell_complete(self, ctx, incomplete)


def _unknown_command_error(word: str) -> Fail:
    return Fail(USAGE, f"{word}: no such command or view; {hint_for_word(word, {*COMMANDS, *view_names()})}")


def all_sections() -> dict[str, tuple[str, ...]]:
    """Returns the names of all commands, by the title of their section in the help."""
    named = {name for names in SECTIONS.values() for name in names}
    return {**SECTIONS, "Other": tuple(sorted(set(COMMANDS) - named))}


def _write_commands(formatter: click.HelpFormatter, sections: dict[str, tuple[str, ...]]) -> None:
    name_width = max(len(name) for names in sections.values() for name in names)
    for title, names in sections.items():
        with formatter.section(title):
            formatter.write_dl(
                [(name.ljust(name_width), COMMANDS[name][1]) for name in names if name in COMMANDS]
            )


@click.command("help")
@click.argument("word", metavar="[COMMAND]", required=False)
@click.option("--all", "every", is_flag=True, help="List every command, not only the everyday ones.")
def help_(word: str | None, every: bool) -> None:
    """List the commands, or explain COMMAND.

    \b
    Example:
      qd help --all
    """
    root = click.get_current_context().find_root()
    if word is not None:
        command = program.get_command(root, word)
        if command is None:
            raise _unknown_command_error(word)
        click.echo(command.get_help(click.Context(command, root, word)))
    elif every:
        formatter = root.make_formatter()
        _write_commands(formatter, all_sections())
        click.echo(formatter.getvalue(), nl=False)
    else:
        click.echo(program.get_help(root))


def is_locator(word: str) -> bool:
    """Returns True if an argument is a view name or a filter, and should therefore open the console."""
    is_filter = word.startswith("@") or any(mark in word for mark in LOCATOR_MARKS)
    return is_filter or word in view_names() or is_view_alias(word)


def is_view_alias(word: str) -> bool:
    """Returns True if the word is an alias of a console view, and doesn't look like a command.

    For example, `log` is the start of a command name, so it is treated as a mistyped command.
    """
    is_command = word in (*ALIASES, *COMMAND_HINTS) or any(name.startswith(word) for name in COMMANDS)
    return word in VIEW_ALIASES and not is_command


def view_names() -> list[str]:
    """Returns the names of the console's views. A command with the same name takes precedence."""
    return list(VIEWS)


def command_first(args: Sequence[str]) -> list[str]:
    """Reorders the arguments so that the command name precedes the shared options. Inserts `console` if there is none."""
    index = 0
    while index < len(args) and args[index].startswith("-"):
        name, equals, _ = args[index].partition("=")
        if name not in LEADING_OPTIONS:
            return list(args) if index == 0 else ["console", *args]
        has_separate_value = LEADING_OPTIONS[name] and not equals
        index += 2 if has_separate_value else 1
    if index == 0 and args:
        return list(args)
    if index < len(args) and args[index] in (*COMMANDS, *ALIASES):
        return [args[index], *args[:index], *args[index + 1 :]]
    return ["console", *args]


def split_verbose(args: Sequence[str]) -> tuple[list[str], list[str]]:
    """Returns (the `-v` flags before the command name, all other arguments).

    A later `-v` is left in place, because it may belong to a program that the command runs.
    """
    flags = []
    others = list(args)
    index = 0
    while index < len(others) and others[index].startswith("-"):
        if others[index] in VERBOSE_FLAGS:
            flags.append(others.pop(index))
        elif LEADING_OPTIONS.get(others[index]):
            index += 2  # the option and its value
        else:
            index += 1
    return flags, others


def _enable_verbose(ctx: click.Context, param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        enable_verbose_log(sys.stderr)


def _print_version(ctx: click.Context, param: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        click.echo(version_line())
        ctx.exit()


program = Program(
    name="qd",
    help="Monitor and control your Linux hosts. `qd` opens the console, and `qd VIEW` opens a specific view. `qd "
    "COMMAND --help` explains a command.",
    epilog="`qd help --all` lists all commands.",
    subcommand_metavar="COMMAND | VIEW [ARGS]...",
    params=[
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_print_version,
            help="Print the version and the build, and exit.",
        ),
        click.Option(
            VERBOSE_FLAGS,
            is_flag=True,
            expose_value=False,
            callback=_enable_verbose,
            help="Log connections, requests and stack traces on stderr.",
        ),
    ],
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def main(argv: Sequence[str] | None = None) -> int:
    args = list(sys.argv[1:] if argv is None else argv)
    invoked_as = Path(sys.argv[0]).name
    prog_name = invoked_as if invoked_as in ("qd", "quarterdeck") else "qd"
    return run_command(program, args, prog_name, next((word for word in args if word in COMMANDS), None))
