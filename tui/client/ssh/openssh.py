"""Builds options for the system's ssh that override settings in ~/.ssh/config which would break an automated login.

A shared connection can end at another host. RemoteCommand replaces the command. SessionType, StdinNull and
ForkAfterAuthentication take away the command's input or output. LocalCommand runs a program that may never exit.
"""

import logging
import re
import shlex
import subprocess
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path, PurePath
from shutil import which

from discovery.errors import LocalError
from tui.client.ssh.ssh_failure import reject_changed_key_options

logger = logging.getLogger(__name__)

UNSHARED = ("ControlMaster=no", "ControlPath=none")
"""ssh options that disable connection sharing, because ssh checks no host key on a shared connection."""
FOREGROUND = (
    "RemoteCommand=none",
    "PermitLocalCommand=no",
    "StdinNull=no",
    "ForkAfterAuthentication=no",
    "ChannelTimeout=none",
)
"""ssh options that make ssh run only the given command, stay in the foreground, and exit when the command does."""
UNATTENDED = (
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=10",
    "ServerAliveCountMax=3",
    "RequestTTY=no",
    "ForwardAgent=no",
    "ForwardX11=no",
)
"""ssh options for a login without prompts. `--ssh-option` can override them, but ~/.ssh/config can't."""
PATH_SETTINGS = ("identityfile", "certificatefile", "userknownhostsfile")
"""Settings whose value is a path."""
NEWER_SETTINGS = {
    **{name: name for name in ("sessiontype", "stdinnull", "forkafterauthentication", "channeltimeout")},
    "knownhostscommand": "sessiontype",
}
"""Settings that older ssh versions reject.

Each maps to a setting whose presence in the output of `ssh -G` shows that it is supported.
"""
QUERY_TIMEOUT_S = 10.0


def escape_percent(text: str) -> str:
    """Escapes `%` in a value for ssh, which replaces `%h` and others."""
    return text.replace("%", "%%")


def option_args(options: Iterable[str]) -> list[str]:
    """Returns `-o OPTION` arguments for ssh. Omits options that the installed ssh is too old to support."""
    args = []
    for option in options:
        name = option.partition("=")[0].lower()
        if name not in NEWER_SETTINGS or NEWER_SETTINGS[name] in _supported_settings(which("ssh")):
            args += ["-o", option]
    return args


def split_option(option: str) -> tuple[str, str]:
    """Splits an ssh option into its lowercase name and its value."""
    name, *value = re.split(r"\s*=\s*|\s+", option.strip(), maxsplit=1)
    return name.lower(), "".join(value)


def with_absolute_path(option: str) -> str:
    """Returns an ssh option with its relative file path made absolute. Returns any other option unchanged."""
    name, value = split_option(option)
    # ssh itself expands values that start with ~, % or $. Quoted values and lists of paths are left alone.
    is_relative_path = value[:1] not in '/~%$"' and value != "none" and " " not in value
    if name not in PATH_SETTINGS or not is_relative_path:
        return option
    name_as_typed = option.strip()[: len(name)]
    return f'{name_as_typed}="{escape_percent(str(Path.cwd()))}/{value}"'


def jump_options(hosts: str, more: Sequence[str] = ()) -> tuple[str, ...]:
    """Returns ProxyCommand options that replace `ProxyJump=hosts`. Does blocking I/O to run `ssh -G`.

    Unlike with ProxyJump, the login at the last jump host uses no shared connection (which could lead to another host),
    ignores settings that could block it, and rejects a changed host key. `more` has extra options for that login.
    """
    earlier_hops, _, last_hop = hosts.rpartition(",")
    if not last_hop.startswith("ssh://"):
        last_hop = f"ssh://{last_hop}"
    strict = reject_changed_key_options(ssh_settings(last_hop).get("stricthostkeychecking", ""))
    argv = ["ssh", *option_args((*UNSHARED, *FOREGROUND, *strict, *more))]
    if earlier_hops:
        argv += ["-J", earlier_hops]
    argv += ["-W", "[%h]:%p", "--", last_hop]
    return f"ProxyCommand={shlex.join(argv)}", "ProxyUseFdpass=no"


def ssh_settings(to: str, options: Iterable[str] = ()) -> dict[str, str]:
    """Returns the effective ssh settings for the destination `to`, by lowercase name. Empty if `ssh -G` fails."""
    command = ["ssh", *option_args(options), "-G", "--", to]
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=QUERY_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        logger.debug("ssh %s: can't read its settings (%s)", to, type(error).__name__)
        return {}

    settings = {}
    for line in result.stdout.decode("utf-8", "replace").splitlines():
        name, _, value = line.partition(" ")
        settings[name] = value
    return settings


def without_sharing(command: Sequence[str]) -> list[str]:
    """Returns `command` with connection sharing disabled if its program is ssh, and unchanged otherwise."""
    program, *args = command
    if PurePath(program).name != "ssh":
        return list(command)
    return [program, *option_args(UNSHARED), *args]


@cache
def _supported_settings(program: str | None) -> frozenset[str]:
    """Returns the lowercase names of the settings that the ssh at `program` prints with `-G`."""
    if program is None:
        raise LocalError("ssh: not installed here; apt install openssh-client")
    command = [program, "-G", "-F", "/dev/null", "localhost"]
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=QUERY_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LocalError(f"{program}: does not run here: {error}") from error
    lines = result.stdout.decode("utf-8", "replace").lower().splitlines()
    return frozenset(line.split(" ", 1)[0] for line in lines)
