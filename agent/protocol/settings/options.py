"""Table of all options of the agent, the commands and the console, with their help texts.

Each option is declared once, here. The names of its flag, its environment variable and its TOML key follow from its own:
`mem_budget` is `--mem-budget`, `QD_MEM_BUDGET` and `mem_budget`. To add an option, add a row.
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec
lazy import click

from agent.protocol.maintenance_state import MaintenanceState
from agent.protocol.rights import ADMIN
from agent.protocol.settings import option_parsers as parse
from agent.text.quantities import YEAR_MS, duration_ms, duration_text, parse_keep_bytes, size_text
from discovery.identity import check_kind, check_mesh, check_node_name
from discovery.lifecycle import State
from discovery.member import MAX_ADDRS, MAX_ROLES, MAX_TAGS
from discovery.time_units import HOUR_MS

DEFAULT_KIND = "compute"


class Option(msgspec.Struct, frozen=True):
    """Declares one setting, which can come from a flag, an environment variable or config.toml."""

    name: str
    read: Callable[[Any], Any]
    """Parses the text of a flag or variable, or a TOML value. Raises ValueError or LocalError if it is invalid."""
    help: str
    default: Any = None
    many: bool = False
    """True if the option can be given several times."""
    flag: bool = False
    """True if the command-line flag takes no value."""
    hidden: bool = False
    metavar: str | None = None
    limit: int = 256
    """Maximum number of values for an option with `many`."""
    in_file: bool = True
    """False if the option can't be set in config.toml."""
    command_line_only: bool = False
    """True if neither a variable nor config.toml sets the option. There, its name may belong to another option."""
    short: tuple[str, ...] = ()
    """Short flags such as `-f`, for options where other programs have established one."""

    @property
    def switch(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        return "QD_" + self.name.upper()


HOME = Option(
    "home",
    parse.path,
    "Folder for configuration, keys and state. Default: ~/.config/quarterdeck and ~/.local/state/quarterdeck.",
    metavar="DIR",
    in_file=False,
)
MESH = Option("mesh", lambda v: check_mesh(parse.text(v)), "Name of the mesh.", metavar="MESH")

AGENT_OPTIONS: tuple[Option, ...] = (
    MESH,
    Option(
        "kind",
        lambda v: check_kind(parse.text(v)),
        "Kind of node: gateway (preferred for relaying connections), compute, or another label for its purpose.",
        DEFAULT_KIND,
        metavar="KIND",
    ),
    Option(
        "name",
        lambda v: check_node_name(parse.text(v)),
        "Name of the node. Default: derived from the mesh, the kind and the node's id.",
        metavar="NAME",
    ),
    Option(
        "bind",
        parse.bind,
        "Address to listen on; `::` stands for all IPv4 and IPv6 addresses. To restrict mesh traffic, name an interface"
        " or network, such as tailscale0 or 100.64.0.0/10. The agent still listens on 127.0.0.1. If the address doesn't"
        " exist yet, the agent waits for it.",
        "::",
        metavar="HOST|INTERFACE|NETWORK",
    ),
    Option(
        "port",
        parse.integer(0, 65535),
        "UDP and TCP port to listen on; 0 picks a free port. Default: the previously used port, then 7420, then "
        "any free port.",
        metavar="PORT",
    ),
    Option(
        "advertise",
        parse.host,
        "Address at which other nodes reach this one. Default: all addresses found on the host.",
        many=True,
        metavar="HOST",
        limit=MAX_ADDRS,
    ),
    Option("join", parse.addr, "Node of the mesh to contact first.", many=True, metavar="HOST:PORT"),
    Option(
        "backbone",
        parse.backbone,
        "Address for finding other meshes: another mesh's gateway or console, or a NATS server as nats://HOST:PORT[,…].",
        many=True,
        metavar="ADDR",
    ),
    Option(
        "nats_credentials",
        parse.path,
        "File with your login for NATS: a .creds file, or the seed of an NKey.",
        metavar="FILE",
    ),
    Option(
        "tag",
        parse.tag,
        "Tag for selecting the node, such as rack=3.",
        many=True,
        metavar="KEY=VALUE",
        limit=MAX_TAGS,
    ),
    Option(
        "no_mdns",
        parse.boolean,
        "Disable mDNS discovery and announcements on the local network.",
        False,
        flag=True,
    ),
    Option(
        "log",
        parse.choice("text", "json"),
        "Format of the log on stderr: text or json.",
        "text",
        metavar="FORM",
    ),
    Option(
        "log_level",
        parse.choice("info", "debug"),
        "Log level: info logs events and errors; debug adds connections, requests, started programs, job steps "
        "and alert decisions.",
        "info",
        metavar="LEVEL",
    ),
    Option("record", parse.path, "Write all events of this node to a file, for `qd replay`.", metavar="FILE"),
    Option(
        "profile",
        parse.choice("local", "lan", "wan"),
        "Timing of failure detection: `local` (fastest), `lan`, or `wan` (tolerates the longest delays).",
        "lan",
        metavar="NAME",
    ),
    Option(
        "suspicion_ms",
        parse.integer(1, YEAR_MS),
        "Milliseconds to wait after a node fails a probe, before declaring it dead. Default: depends on the "
        "size of the mesh.",
        metavar="N",
    ),
    Option(
        "cpu_budget",
        parse.percent,
        "CPU usage, in percent, above which the node is degraded. 100 disables the check.",
        95.0,
        metavar="PCT",
    ),
    Option(
        "mem_budget",
        parse.percent,
        "Memory usage, in percent, above which the node is degraded. 100 disables the check.",
        95.0,
        metavar="PCT",
    ),
    Option(
        "disk_budget",
        parse.percent,
        "Usage threshold, in percent, for the disk that holds the node's state. Above the threshold, the node is "
        "degraded and accepts no copies of chains and files. 100 disables the check.",
        95.0,
        metavar="PCT",
    ),
    Option(
        "admin_chain_limit",
        parse_keep_bytes,
        "Maximum size of the mesh's history of commands and specs. Once the history reaches 90 % of this size, the node"
        " refuses new specs. At 100 %, it refuses most commands.",
        256 << 20,
        metavar="SIZE",
    ),
    Option(
        "rtt_limit",
        duration_ms,
        "Don't copy chains and files to nodes whose round-trip time exceeds this limit.",
        250,
        metavar="DURATION",
    ),
    Option(
        "ssh_port",
        parse.integer(1, 65535),
        "Port of the host's own sshd on 127.0.0.1, for `qd ssh`.",
        22,
        metavar="PORT",
    ),
    Option(
        "update_command",
        parse.command,
        "Command that `qd update` runs on the host first, for instance to fetch the new version.",
        (),
        metavar="COMMAND",
    ),
    Option(
        "reboot_command",
        parse.command,
        "Command with which a job reboots this host, such as `sudo reboot`. Default: `reboot` if the agent is a "
        "system service running as root, otherwise none.",
        (),
        metavar="COMMAND",
    ),
    Option(
        "back_within",
        parse.back_within,
        "How long this host may stay offline after a shutdown before it is declared dead (at least 5s). Use `never` for"
        " a host that is switched off or suspended at night. With `never`, even a power cut raises no alert.",
        180_000,
        metavar="DURATION",
    ),
    Option(
        "workstation",
        parse.boolean,
        "Mark this machine as an operator's workstation: filters and specs exclude it, and it is never reported "
        "as dead.",
        False,
        flag=True,
    ),
    Option(
        "max_role",
        parse.choice(*MAX_ROLES),
        "Highest role that any key has on this host: observe, operate or admin. With observe or operate, the host "
        "ignores the spec.",
        ADMIN,
        metavar="ROLE",
    ),
    Option(
        "read_only",
        parse.boolean,
        "Only monitor this host: refuse requests to run programs or make changes. Available only as a flag.",
        False,
        flag=True,
        command_line_only=True,
    ),
    Option(
        "ignore_services",
        parse.text,
        "Unit, container or guest that never triggers the `service failed` alert, such as openipmi or backup-*.",
        many=True,
        metavar="NAME",
    ),
    Option(
        "refresh_patches",
        parse.boolean,
        "Refresh the package lists when they are older than a day, so that `qd patches` stays current.",
        True,
        metavar="true|false",
    ),
    Option(
        "check_images",
        parse.boolean,
        "Ask registries once a day whether the images of running containers have an update, for `qd images`.",
        False,
        metavar="true|false",
    ),
    Option(
        "never_restart",
        parse.text,
        "Unit that patching never restarts, such as vault or game-*.",
        many=True,
        metavar="NAME",
    ),
    Option(
        "ignore_disks",
        parse.text,
        "Mount point or device of a file system to ignore, such as /mnt/archive or /media/*.",
        many=True,
        metavar="PATH",
    ),
    Option(
        "disk_full",
        parse.threshold_percent,
        "Usage, in percent, at which a file system of this host is `full`. Default: 90 % used with less than 100 GiB "
        "free.",
        metavar="PERCENT",
    ),
    Option(
        "ignore_hardware",
        parse.text,
        "Drive, array, pool or sensor to ignore. Give its serial number or its name in `qd hardware`, such as /dev/sdc.",
        many=True,
        metavar="NAME",
    ),
    Option(
        "drive_types",
        parse.drive_type,
        "Device type (smartctl -d) for a disk whose SMART data can't be read otherwise, such as /dev/sdb=sat. Identify "
        "the disk by its name or its model in `qd hardware`. Repeat the option for each drive behind a RAID controller:"
        " /dev/sda=cciss,0.",
        many=True,
        metavar="DISK=TYPE",
    ),
    Option(
        "ignore_unwatched",
        parse.text,
        "Monitoring gap to ignore on this host, by its subject in `qd unwatched`, such as docker.",
        many=True,
        metavar="SUBJECT",
    ),
    Option(
        "metrics",
        parse.listen_at,
        "Serve a status page, Prometheus metrics and ping URLs on this port, without a login. HOST defaults to "
        "127.0.0.1.",
        metavar="[HOST:]PORT",
    ),
    Option(
        "stdin_goodbye", parse.boolean, "Leave the mesh when stdin is closed.", False, flag=True, hidden=True
    ),
    Option(
        "machine",
        parse.text,
        "MODULE:FUNCTION that isolates the agent from the real machine, for `qd demo`.",
        hidden=True,
        in_file=False,
    ),
    HOME,
)
"""Options of `qd agent`. Without `port` the node uses its last one, or a free one."""
UNSAVED_OPTIONS = frozenset({"home", "mesh", "kind", "name", "record", "stdin_goodbye"})
"""Options that aren't saved for a restart, because they identify the node or apply to a single run.

For example, repeating `record` would overwrite the first recording.
"""

CLIENT_OPTIONS: tuple[Option, ...] = (
    msgspec.structs.replace(MESH, help="Mesh to use."),
    Option(
        "via",
        parse.text,
        "Node to connect to, by name or HOST:PORT. A mesh name selects any node in that mesh. Default: a node on this "
        "machine, otherwise any that responds.",
        metavar="NODE",
    ),
    Option(
        "operator_key",
        parse.path,
        "Private SSH key that signs the command, or the public key of one in your ssh-agent. Default: the key in "
        "the configuration folder, then your ssh-agent, then ~/.ssh/id_ed25519.",
        metavar="FILE",
    ),
    Option(
        "attach",
        parse.text,
        "Connect to the agent at this address. Without this option, the console can start a temporary node.",
        metavar="HOST[:PORT]",
    ),
    Option(
        "read_only", parse.boolean, "Disable all console actions that change something.", False, flag=True
    ),
    Option(
        "plain",
        parse.boolean,
        "Print lines of text instead of a screen, for screen readers and simple terminals.",
        False,
        flag=True,
    ),
    Option("timeout", duration_ms, "How long to wait for the result.", 30_000, metavar="DURATION"),
    Option(
        "deadline",
        parse.deadline,
        "How long the nodes may take to stop or move what they run.",
        metavar="DURATION",
    ),
    Option("ttl", duration_ms, "How long the token is valid, from 1s to 24h.", 600_000, metavar="DURATION"),
    Option(
        "retire",
        duration_ms,
        "How long the old key still works, from 1s to 168h (7 days).",
        HOUR_MS,
        metavar="DURATION",
    ),
    Option(
        "json",
        parse.boolean,
        "Print one JSON document on stdout. Other messages go to stderr.",
        False,
        flag=True,
    ),
    Option(
        "yes",
        parse.boolean,
        "Don't ask for confirmation. Commands never ask with --json, or without a terminal.",
        False,
        flag=True,
        short=("-y",),
    ),
    Option("dry_run", parse.boolean, "Show what would happen, and change nothing.", False, flag=True),
    Option(
        "wait",
        parse.choice(
            *("gone", *(state.word for state in State), *(state.value for state in MaintenanceState)),
            *("drained", "running", "stopped"),
        ),
        "Wait until the nodes have this state, such as alive, drained, maintenance or gone; --timeout limits the "
        "wait.",
        metavar="STATE",
    ),
    Option(
        "watch",
        parse.boolean,
        "Keep running and show changes. With --json: one object per line.",
        False,
        flag=True,
    ),
    Option(
        "follow",
        parse.boolean,
        "Keep running and print what is new. With --json: one object per line.",
        False,
        flag=True,
        short=("-f",),
    ),
    Option("show", parse.boolean, "Print the active spec, and change nothing.", False, flag=True),
    Option("limit", parse.integer(0, 10_000), "Print only the last N.", metavar="N", short=("-n",)),
    Option("all", parse.boolean, "Print everything, including what is hidden by default.", False, flag=True),
    Option(
        "ssh_option",
        parse.text,
        "Option for ssh, as for `ssh -o`, such as Port=2222.",
        many=True,
        metavar="OPTION",
    ),
    Option(
        "sudo_password_file",
        parse.text,
        "File whose first line is sudo's password on the hosts; - for standard input. Default: ask on the terminal.",
        metavar="FILE",
        in_file=False,
    ),
    Option(
        "user_service",
        parse.boolean,
        "On new hosts, run the agent as the login user instead of as a system service. Such an agent needs no "
        "sudo, but can't restart services or patch. To reboot, it needs `reboot_command`.",
        False,
        flag=True,
        in_file=False,
    ),
    Option(
        "wheels",
        parse.path,
        "Folder with the Python packages (wheels) to install on the hosts. Disables downloads.",
        metavar="DIR",
    ),
    Option(
        "at_once",
        parse.boolean,
        "Act on all nodes in parallel.",
        False,
        flag=True,
    ),
    HOME,
)
"""Options that commands share; each command accepts those that it needs."""

SECTIONS: dict[str, tuple[Option, ...]] = {
    "console": (
        Option("keys", parse.keys, "Custom key bindings: the name of an action, and its new key.", {}),
        Option(
            "glyphs",
            parse.choice("unicode", "ascii"),
            "Set to ascii if your terminal draws the console's symbols too wide.",
            "unicode",
        ),
        Option("bell", parse.boolean, "Ring the terminal's bell when a new alert fires.", False),
        Option(
            "theme", parse.text, "Colours: auto, dark, light, basic (16 colours) or plain (none).", "auto"
        ),
    ),
}
"""Tables of config.toml that belong to one program; their keys have no flags."""


def click_options[F: Callable[..., Any]](options: Iterable[Option]) -> Callable[[F], F]:
    """Returns a decorator that adds these options to a click command.

    Values arrive as text, or as None or () if unset. Only `agent.protocol.settings.config` validates them, so that errors
    are the same for every source.
    """
    declared = list(options)

    def decorate(command: F) -> F:
        for option in reversed(declared):
            kwargs: dict[str, Any] = {"type": str, "metavar": option.metavar, "multiple": option.many}
            if option.flag:
                kwargs = {"is_flag": True}
            command = click.option(
                *option.short,
                option.switch,
                option.name,
                envvar=None if option.command_line_only else option.variable,
                default=None,
                hidden=option.hidden,
                help=_help(option),
                **kwargs,
            )(command)
        return command

    return decorate


def default_text(option: Option) -> str:
    """Returns the default as a user would write it; an empty string if there is none."""
    if option.default in (None, False, (), {}):
        return ""
    if option.read in (duration_ms, parse.back_within):
        return duration_text(option.default)
    if option.read is parse_keep_bytes:
        return size_text(option.default)
    return f"{option.default:g}" if isinstance(option.default, float) else str(option.default)


def _help(option: Option) -> str:
    text = option.help
    default = default_text(option)
    if default:
        text += f" Default: {default}."
    if option.many:
        text += " Can be given several times."
    return text
