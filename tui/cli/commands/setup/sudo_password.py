"""Gets sudo's password for `qd deploy` and `qd undeploy` from a file or the terminal, and tries it on their hosts."""

import asyncio
import getpass
import os
import sys
from collections.abc import Sequence

import click

from agent.text.textfiles import decode_text
from discovery.text import clean
from discovery.wording import some_names
from tui.cli.common import STDIN, is_terminal, read_input
from tui.exit_codes import NOT_AUTHORISED, USAGE, Fail, as_usage_error
from tui.ops.scope import print_notice
from tui.prompts import dialogue
lazy from tui.deploy.hosts.connected_host import ConnectedHost

FILE_MAX_BYTES = 4096
MAX_ATTEMPTS = 3
"""Number of passwords that can be entered for one host, as with sudo itself."""
NAMES_SHOWN = 4


class SudoPasswords:
    """Obtains the sudo passwords for the hosts of one command. The passwords are never stored on disk."""

    def __init__(self, file: str | None) -> None:
        """Reads the password from `file` immediately, so that a wrong path fails before any login."""
        self._can_ask = is_terminal(sys.stdin)
        needs_prompt = file == STDIN and self._can_ask  # Reading a terminal directly would echo the password.
        self._file_password = None if file is None or needs_prompt else read_password(file)
        self.available = self._can_ask or self._file_password is not None

    async def unlock(self, hosts: Sequence[ConnectedHost]) -> None:
        """Tries one sudo password on all hosts, and then prompts separately for each host that refused it.

        A host on which sudo accepts no password is marked as failed.
        """
        if not hosts:
            return
        names = some_names([_login_label(host) for host in hosts], NAMES_SHOWN)
        shared_password = self._file_password or _prompt_password(f"sudo password for {names}")
        hosts_by_account: dict[tuple[str, str], list[ConnectedHost]] = {}
        for host in hosts:
            hosts_by_account.setdefault(_account(host), []).append(host)
        refused = {account: set[bytes]() for account in hosts_by_account}

        async def try_account(account: tuple[str, str]) -> None:
            # Logins to the same account run in sequence, so that a wrong password is tried there only once.
            for host in hosts_by_account[account]:
                await host.task.guarded(_try_password(host, shared_password, refused[account]))

        await asyncio.gather(*map(try_account, hosts_by_account))
        for host in hosts:
            await self._retry_or_fail(host, shared_password, refused[_account(host)])

    async def _retry_or_fail(self, host: ConnectedHost, password: bytes, refused: set[bytes]) -> None:
        """Prompts again while sudo refuses the password, and marks the host as failed if no attempt succeeds.

        `password` is the one that was already tried. An empty password means that the user skips this host. `refused`
        collects the wrong passwords, so that none is tried twice.
        """
        for _ in range(MAX_ATTEMPTS - 1):
            if not (password and self._can_ask and _is_locked(host)):
                break
            host.task.report("sudo refused the password")
            password = _prompt_password(
                f"sudo password for {_login_label(host)} (leave empty to skip this host)"
            )
            await host.task.guarded(_try_password(host, password, refused))
        if _is_locked(host):
            problem = "refused the password of" if refused else "got no password for"
            user = host.facts["user"]
            host.task.fail(
                f"sudo {problem} {user}; run the command again for this host, with its own password",
                NOT_AUTHORISED,
            )


def read_password(file: str) -> bytes:
    """Returns the first line of the file as the password, preserving spaces and bytes that aren't UTF-8."""
    data = read_input(
        file, FILE_MAX_BYTES, "sudo password file", "; specify a file that contains only the password"
    )
    with as_usage_error(file):
        line = decode_text(data, "surrogateescape").partition("\n")[0]
    if not line:
        raise Fail(USAGE, f"--sudo-password-file {file}: the first line is empty; write the password there")
    return line.encode("utf-8", "surrogateescape")


async def _try_password(host: ConnectedHost, password: bytes, refused: set[bytes]) -> None:
    """Tries a password, unless this account has refused it: a host may lock an account after a few failures."""
    if password and password not in refused and not await host.unlock(password):
        refused.add(password)


def _is_locked(host: ConnectedHost) -> bool:
    return not host.task.status and host.needs_password


def _account(host: ConnectedHost) -> tuple[str, str]:
    return host.facts["id"], host.facts["user"]


def _login_label(host: ConnectedHost) -> str:
    return f"{host.facts['user']}@{host.name}"


def _prompt_password(question: str) -> bytes:
    """Prompts for a password without echo. Returns b"" if the input can't be decoded."""
    try:
        # Unlike click.prompt, getpass disables the echo before it prints the prompt.
        with dialogue():
            return os.fsencode(getpass.getpass(f"{clean(question)}: ", stream=sys.stderr))
    except EOFError:
        print_notice("")
        raise click.Abort from None
    except UnicodeError:
        print_notice("the input is not valid in this terminal's encoding; use --sudo-password-file")
        return b""
