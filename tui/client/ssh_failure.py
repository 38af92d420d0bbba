"""Reads from the messages of the system's ssh why a login failed, and says what helps. Pure."""

from __future__ import annotations

import re
import shlex
from typing import Literal, NamedTuple

from agent.process.event_log import plain

Cause = Literal["denied", "host_key", "dropped", "unreachable"]
"""`dropped`: an sshd ended the connection before the login began, as a busy one does (MaxStartups)."""

ERROR_TEXT_MAX = 300
LOST = "the connection was lost; run the command again, it continues or starts over safely"
BUSY = "its sshd may be busy (MaxStartups), or block this machine after failed logins"
IS_OFF = "check that the host is on, and that your own `ssh` reaches it"
THROUGH_PROXY = "UNKNOWN port 65535"
"""The address that ssh gives a host behind a ProxyCommand or a jump host."""
CURES: tuple[tuple[str, Cause, str, str], ...] = (
    (
        "Too many authentication failures",
        "denied",
        "name the right key with --ssh-option IdentityFile=… --ssh-option IdentitiesOnly=yes",
        "name the right key for it in ~/.ssh/config, with IdentityFile and IdentitiesOnly",
    ),
    (
        "Permission denied",
        "denied",
        "add your key to an ssh-agent, or name it with --ssh-option IdentityFile=…",
        "add your key to an ssh-agent, or name it for that host in ~/.ssh/config",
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
        "check that the host behind it is on, and that its name is known there",
    ),
    ("_exchange_identification: .*(closed|reset)", "dropped", BUSY, BUSY),
    ("connect to host|Connection (to|timed out|closed|reset)", "unreachable", IS_OFF, IS_OFF),
    ("resolve hostname", "unreachable", "check the name", "check the name"),
)
"""A pattern in ssh's messages, its cause, and what helps at the host itself and at a jump host, which gets no
--ssh-option. The first match counts."""
CHANGED = "REMOTE HOST IDENTIFICATION HAS CHANGED"
WHY_CHANGED = "the host was reinstalled, or another one answers in its place; if the new key is right"
OFFENDING = re.compile(r"^Offending \S+ key in (.+):(\d+)\s*$", re.MULTILINE)
CHANGED_NAME = re.compile(r"ost key for (\S+) has changed|ssh-keygen -f .* -R ['\"](\S+)['\"]")
NEW_KEY = re.compile(r"sent by the remote host is\s+(\S+?)\.?\s")


class SshFailure(NamedTuple):
    cause: Cause
    text: str


def ssh_failure(printed: str, by_proxy: str = "", jump: str = "") -> SshFailure:
    """Returns why ssh failed. `printed` has its own messages, `by_proxy` those of the ssh to the jump host `jump`, or of a
    ProxyCommand."""
    if changed := changed_host_key(f"{by_proxy}\n{printed}"):
        return SshFailure("host_key", changed)
    own = _known(printed) or SshFailure("unreachable", last_line(printed) or LOST)
    if THROUGH_PROXY not in printed or own.cause in ("denied", "host_key"):
        return own
    proxy = _known(by_proxy, at_jump=True)
    if not jump:
        detail = f" ({last_line(by_proxy)})" if last_line(by_proxy) else ""
        return SshFailure(
            "dropped" if proxy and proxy.cause == "dropped" else "unreachable",
            f"its ProxyCommand made no connection{detail}; --ssh-option ProxyCommand=none skips it",
        )
    if proxy is not None:
        return SshFailure(proxy.cause, f"jump host {jump}: {proxy.text}")
    if own.cause == "dropped":
        return own
    return SshFailure("unreachable", f"no answer through jump host {jump}; check that both hosts are on")


def _known(printed: str, at_jump: bool = False) -> SshFailure | None:
    for sign, cause, own, of_jump in CURES:
        lines = "\n".join(line for line in printed.splitlines() if re.search(sign, line))
        if lines and (cure := of_jump if at_jump else own):
            what = "it closes new connections" if cause == "dropped" else last_line(lines)
            return SshFailure(cause, f"{what}; {cure}")
    return None


def changed_host_key(printed: str) -> str:
    """Returns the error for a host key that differs from the known one, with the command that removes the known one. Empty
    if ssh's messages report none. They also do where ssh goes on, as with `StrictHostKeyChecking no`."""
    if CHANGED not in printed:
        return ""
    name, line, key = CHANGED_NAME.search(printed), OFFENDING.search(printed), NEW_KEY.search(printed)
    host = name and (name[1] or name[2])
    if host and line:
        return changed_key_text(host, line[1], key[1] if key else "")
    remove = f"delete line {line[2]} of {line[1]}" if line else "remove the old one with `ssh-keygen -R HOST`"
    return plain(f"an ssh host key on the way has changed: {WHY_CHANGED}, {remove}")


def changed_key_text(host: str, file: str, fingerprint: str) -> str:
    """Returns the error for a host that shows another key than a known_hosts file has under this name."""
    remove = f"`{shlex.join(['ssh-keygen', '-R', host, '-f', file])}`" + " as root" * file.startswith("/etc/")
    new = f" to {fingerprint}" if fingerprint else ""
    return plain(
        f"the ssh host key of {host} has changed{new}: {WHY_CHANGED}, run {remove}, and log in once with ssh"
    )


def never_changed_key(checking: str) -> tuple[str, ...]:
    """Returns the options that make ssh stop at a changed host key. `checking` is StrictHostKeyChecking as `ssh -G` prints
    it. They have to come first."""
    return ("StrictHostKeyChecking=accept-new",) if checking in ("false", "no", "off") else ()


def last_line(text: str) -> str:
    """Returns the last line of a program's messages, fit for an error."""
    lines = [plain(line).strip() for line in text.splitlines() if line.strip()]
    return lines[-1][:ERROR_TEXT_MAX].removeprefix("ssh: ").rstrip(".") if lines else ""
