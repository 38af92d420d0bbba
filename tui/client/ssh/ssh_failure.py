"""Turns the error output of ssh into the cause of a failed login and advice on how to fix it. Does no I/O."""

import re
import shlex
from typing import Literal, NamedTuple

from discovery.text import clean

type Cause = Literal["denied", "host_key", "dropped", "unreachable"]
"""The category of an ssh failure.

`dropped` means that sshd closed the connection before the login, as it does when busy (MaxStartups).
"""

ERROR_TEXT_MAX = 300
LOST = "the connection was lost; it is safe to run the command again"
BUSY = "its sshd may be busy (MaxStartups), or blocking this machine after failed logins"
IS_OFF = "check that the host is on, and that your own `ssh` reaches it"
COPY_KEY = "qd logs in only with a key; install yours with `ssh-copy-id USER@HOST`"
THROUGH_PROXY = "UNKNOWN port 65535"
"""The placeholder address that ssh prints for a host behind a ProxyCommand or a jump host."""
KNOWN_ERRORS: tuple[tuple[str, Cause, str, str], ...] = (
    (
        "Too many authentication failures",
        "denied",
        "specify the right key with --ssh-option IdentityFile=… --ssh-option IdentitiesOnly=yes",
        "specify the right key for it in ~/.ssh/config, with IdentityFile and IdentitiesOnly",
    ),
    (
        r"Permission denied \(.*(password|keyboard-interactive)",
        "denied",
        f"{COPY_KEY}, or add your key to an ssh-agent, or specify it with --ssh-option IdentityFile=…",
        f"{COPY_KEY}, or add your key to an ssh-agent, or specify it for that host in ~/.ssh/config",
    ),
    (
        "Permission denied",
        "denied",
        "add your key to an ssh-agent, or specify it with --ssh-option IdentityFile=…",
        "add your key to an ssh-agent, or specify it for that host in ~/.ssh/config",
    ),
    (
        "Host key verification failed",
        "host_key",
        "log in once with ssh and compare the key, or pass --ssh-option StrictHostKeyChecking=accept-new",
        "log in there once with ssh, and compare the key",
    ),
    ("administratively prohibited", "unreachable", "", "allow AllowTcpForwarding in its sshd_config"),
    (
        "open failed",
        "unreachable",
        "",
        "check that the host behind it is on, and that its name resolves there",
    ),
    ("_exchange_identification: .*(closed|reset)", "dropped", BUSY, BUSY),
    ("connect to host|Connection (to|timed out|closed|reset)", "unreachable", IS_OFF, IS_OFF),
    ("resolve hostname", "unreachable", "check the name", "check the name"),
)
"""Rows of (regex for ssh's stderr, cause, fix for the target host, fix for a jump host).

The first match wins. The fixes differ because --ssh-option doesn't apply to jump hosts.
"""
CHANGED = "REMOTE HOST IDENTIFICATION HAS CHANGED"
WHY_CHANGED = "the host was reinstalled, or another host has its address; if the new key is right"
OFFENDING = re.compile(r"^Offending \S+ key in (.+):(\d+)\s*$", re.MULTILINE)
CHANGED_NAME = re.compile(r"ost key for (\S+) has changed|ssh-keygen -f .* -R ['\"](\S+)['\"]")
NEW_KEY = re.compile(r"sent by the remote host is\s+(\S+?)\.?\s")


class SshFailure(NamedTuple):
    cause: Cause
    text: str


def ssh_failure(stderr: str, proxy_stderr: str = "", jump: str = "") -> SshFailure:
    """Returns the cause of a failed ssh login, with a message for the user.

    `stderr` comes from ssh itself, and `proxy_stderr` from its ProxyCommand or from the ssh to the jump host `jump`.
    """
    if changed_key_message := changed_host_key(f"{proxy_stderr}\n{stderr}"):
        return SshFailure("host_key", changed_key_message)

    target_failure = _match_known_error(stderr) or SshFailure("unreachable", last_line(stderr) or LOST)
    # An error about keys shows that the target was reached, so the proxy isn't at fault.
    has_reached_target = target_failure.cause in ("denied", "host_key")
    if THROUGH_PROXY not in stderr or has_reached_target:
        return target_failure

    if not jump:
        return _proxy_command_failure(proxy_stderr)
    jump_failure = _match_known_error(proxy_stderr, at_jump=True)
    if jump_failure is not None:
        return SshFailure(jump_failure.cause, f"jump host {jump}: {jump_failure.text}")
    if target_failure.cause == "dropped":
        return target_failure
    return SshFailure("unreachable", f"no response through jump host {jump}; check that both hosts are on")


def _proxy_command_failure(proxy_stderr: str) -> SshFailure:
    line = last_line(proxy_stderr)
    detail = f" ({line})" if line else ""
    message = f"its ProxyCommand made no connection{detail}; --ssh-option ProxyCommand=none skips it"
    proxy_failure = _match_known_error(proxy_stderr, at_jump=True)
    if proxy_failure is not None and proxy_failure.cause == "dropped":
        return SshFailure("dropped", message)
    return SshFailure("unreachable", message)


def _match_known_error(stderr: str, at_jump: bool = False) -> SshFailure | None:
    for pattern, cause, target_fix, jump_fix in KNOWN_ERRORS:
        fix = jump_fix if at_jump else target_fix
        matching_lines = "\n".join(line for line in stderr.splitlines() if re.search(pattern, line))
        if matching_lines and fix:
            problem = "the host closes new connections" if cause == "dropped" else last_line(matching_lines)
            login = re.match(r"(\S+@\S+): ", problem)
            return SshFailure(cause, f"{problem}; {fix.replace('USER@HOST', login[1]) if login else fix}")
    return None


def changed_host_key(stderr: str) -> str:
    """Returns an error message if ssh's stderr warns of a changed host key, or else an empty string.

    The message says how to remove the old key. ssh also prints the warning when it continues, as with `StrictHostKeyChecking
    no`.
    """
    if CHANGED not in stderr:
        return ""
    name = CHANGED_NAME.search(stderr)
    location = OFFENDING.search(stderr)
    new_key = NEW_KEY.search(stderr)
    if name and location:
        host = name[1] or name[2]
        fingerprint = new_key[1] if new_key else ""
        return changed_key_text(host, location[1], fingerprint)

    fix = "remove the old one with `ssh-keygen -R HOST`"
    if location:
        fix = f"delete line {location[2]} of {location[1]}"
    return clean(f"an ssh host key along the route has changed: {WHY_CHANGED}, {fix}")


def changed_key_text(host: str, file: str, fingerprint: str) -> str:
    """Returns the error message for a host whose key differs from its entry in the known_hosts file `file`."""
    remove = f"`{shlex.join(['ssh-keygen', '-R', host, '-f', file])}`"
    if file.startswith("/etc/"):
        remove += " as root"
    new = f" to {fingerprint}" if fingerprint else ""
    return clean(
        f"the ssh host key of {host} has changed{new}: {WHY_CHANGED}, run {remove}, and log in once with ssh"
    )


def reject_changed_key_options(checking: str) -> tuple[str, ...]:
    """Returns the options that make ssh reject a changed host key; they must precede the user's options.

    `checking` is the current value of StrictHostKeyChecking, as `ssh -G` prints it.
    """
    return ("StrictHostKeyChecking=accept-new",) if checking in ("false", "no", "off") else ()


def last_line(text: str) -> str:
    """Returns the last non-empty line of a program's output, sanitized and shortened for use in an error message."""
    lines = [clean(line).strip() for line in text.splitlines() if line.strip()]
    if not lines:
        return ""
    shortened = lines[-1][:ERROR_TEXT_MAX]
    return shortened.removeprefix("ssh: ").rstrip(".")
