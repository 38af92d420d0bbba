"""Generates the agent's systemd unit. docs/guides/manual-setup.md shows the same text.

The unit has no sandboxing (ProtectSystem, PrivateTmp, NoNewPrivileges), because the daemons that the agent starts would
inherit the restrictions. A read-only agent starts none, and gets a sandbox from a drop-in.
"""

from collections.abc import Sequence

import msgspec

NAME = "quarterdeck.service"
CODE = "/opt/quarterdeck"
HOME = "/var/lib/quarterdeck"

_UNIT_TEMPLATE = """\
[Unit]
Description=Quarterdeck agent
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
Environment={home}
StateDirectory=quarterdeck
StateDirectoryMode=0700
ExecStart={command}
Restart=on-failure
RestartSec=5
TimeoutStartSec=300
WatchdogSec=60
KillMode=process
OOMPolicy=continue
TimeoutStopSec=60

[Install]
WantedBy=multi-user.target
"""
_READ_ONLY_TEMPLATE = """\
# Written by qd deploy. Only `qd deploy --no-read-only` removes this file safely.
[Service]
ExecStart=
ExecStart={command}
User=quarterdeck
Group=quarterdeck
SupplementaryGroups=systemd-journal
UMask=0077
KillMode=mixed
RuntimeDirectory=quarterdeck
RuntimeDirectoryMode=0750
ReadWritePaths=-/var/spool/quarterdeck
CapabilityBoundingSet=
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=read-only
PrivateTmp=yes
PrivateDevices=yes
ProtectKernelModules=yes
ProtectKernelLogs=yes
ProtectClock=yes
ProtectHostname=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
MemoryDenyWriteExecute=yes
RemoveIPC=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
"""
"""ProtectProc would hide the host's processes. ProtectKernelTunables and ProtectControlGroups mount a new /proc, which
hides the boot id of a host that is itself a container."""
_SYSTEM_ONLY_PREFIXES = ("Wants=", "After=", "StateDirectory")
"""Prefixes of the lines that are omitted from a user unit."""


class UnitPaths(msgspec.Struct, frozen=True):
    """Installation paths of an agent. `code` holds the installed versions and the `current` link; `home` is QD_HOME."""

    code: str = CODE
    home: str = HOME
    user: bool = False
    """True for a systemd user service, and False for a system service."""


SYSTEM = UnitPaths()


def unit_text(arguments: Sequence[str], paths: UnitPaths = SYSTEM) -> str:
    """Returns the text of the systemd unit file for an agent that is started with these arguments."""
    command = _command_line(arguments, paths)
    text = _UNIT_TEMPLATE.format(home=quote_argument(f"QD_HOME={paths.home}"), command=command)
    if not paths.user:
        return text
    lines = [line for line in text.splitlines() if not line.startswith(_SYSTEM_ONLY_PREFIXES)]
    return "\n".join(lines).replace("multi-user.target", "default.target") + "\n"


def read_only_drop_in(arguments: Sequence[str], paths: UnitPaths = SYSTEM) -> str:
    """Returns the systemd drop-in file that restricts the service from `unit_text` to read-only access."""
    return _READ_ONLY_TEMPLATE.format(command=_command_line([*arguments, "--read-only"], paths))


def _command_line(arguments: Sequence[str], paths: UnitPaths) -> str:
    program = f"{paths.code}/current/bin/qd-agent"
    argv = [argument.replace("$", "$$") for argument in arguments]
    if any(c in "\"'\\" for c in program):  # systemd allows these in arguments only
        argv.insert(0, program.replace("$", "$$"))
        program = "/usr/bin/env"
    return " ".join(map(quote_argument, (program, *argv)))


def quote_argument(argument: str) -> str:
    """Escapes and quotes one argument for a systemd unit file."""
    argument = argument.replace("%", "%%").replace("\\", "\\\\")
    if argument and not any(c.isspace() or c in "\"';" for c in argument):
        return argument
    return '"' + argument.replace('"', '\\"') + '"'
