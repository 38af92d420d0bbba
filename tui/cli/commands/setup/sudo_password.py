"""Gets sudo's password for `qd deploy` and `qd undeploy` from a file or the terminal, and tries it on their hosts."""

from __future__ import annotations

import asyncio
import getpass
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from agent.core.safe_text import clean
from agent.process.system.textfiles import decode_text
from discovery.wording import some_names
from tui.cli.common import STDIN, is_terminal, read_input
from tui.exit_codes import NOT_AUTHORISED, USAGE, Fail
from tui.ops.scope import print_notice
from tui.prompts import interruptible

if TYPE_CHECKING:
    from tui.deploy.connected_host import ConnectedHost

FILE_MAX_BYTES = 4096
TRIES = 3
"""Passwords that are asked for one host, as by sudo itself."""
NAMED = 4


class SudoPasswords:
    """The passwords of one command. They stay in memory."""

    def __init__(self, file: str | None) -> None:
        """`file` has the password. It is read at once, so that a wrong name stops the command before any login."""
        self._can_ask = is_terminal(sys.stdin) and is_terminal(sys.stderr)
        typed = file == STDIN and self._can_ask  # a plain read would show it
        self._given = None if file is None or typed else read_password(file)
        self.available = self._can_ask or self._given is not None

    async def unlock(self, hosts: Sequence[ConnectedHost]) -> None:
        """Finds the password of each host: the same one for all, then a host's own. Hosts without one have failed."""
        if not hosts:
            return
        names = some_names([_login(host) for host in hosts], NAMED)
        common = self._given or _ask(f"sudo password for {names}")
        refused: dict[tuple[str, str], set[bytes]] = {}

        async def attempt(some: Sequence[ConnectedHost], password: bytes) -> None:
            for host in some:
                await host.task.guarded(_try(host, password, refused.setdefault(_account(host), set())))

        accounts = {
            _account(host): [each for each in hosts if _account(each) == _account(host)] for host in hosts
        }
        await asyncio.gather(*(attempt(some, common) for some in accounts.values()))
        for host in hosts:
            password = common
            for _ in range(TRIES - 1):
                if not (password and self._can_ask and _is_locked(host)):
                    break
                host.task.report("sudo refused the password")
                password = _ask(f"sudo password for {_login(host)} (leave empty to skip this host)")
                await attempt([host], password)
            if _is_locked(host):
                why = "refused the password of" if refused[_account(host)] else "got no password for"
                user = host.facts["user"]
                host.task.fail(
                    f"sudo {why} {user}; run the command again for this host, with its own password",
                    NOT_AUTHORISED,
                )


def read_password(file: str) -> bytes:
    """Returns the first line of a file, whatever editor saved it. Spaces and bytes that are not UTF-8 belong to it."""
    data = read_input(
        file, FILE_MAX_BYTES, "sudo password file", "; specify a file that contains only the password"
    )
    line = decode_text(data, "surrogateescape").partition("\n")[0]
    if not line:
        raise Fail(USAGE, f"--sudo-password-file {file}: the first line is empty; write the password there")
    return line.encode("utf-8", "surrogateescape")


async def _try(host: ConnectedHost, password: bytes, refused: set[bytes]) -> None:
    """Tries a password, unless this account has refused it: a host may lock an account after a few failures."""
    if password and password not in refused and not await host.unlock(password):
        refused.add(password)


def _is_locked(host: ConnectedHost) -> bool:
    return not host.task.status and host.needs_password


def _account(host: ConnectedHost) -> tuple[str, str]:
    return host.facts["id"], host.facts["user"]


def _login(host: ConnectedHost) -> str:
    return f"{_account(host)[1]}@{host.name}"


def _ask(question: str) -> bytes:
    """Returns what was typed, without showing it."""
    try:
        # unlike click.prompt, getpass stops the echo before it asks
        with interruptible():
            return os.fsencode(getpass.getpass(f"{clean(question)}: ", stream=sys.stderr))
    except EOFError:
        print_notice("")
        raise click.Abort from None
    except UnicodeError:
        print_notice("the input is not valid in this terminal's encoding; use --sudo-password-file")
        return b""
