"""Gets sudo's password for `qd deploy` and `qd undeploy` from a file or the terminal, and tries it on their hosts."""

from __future__ import annotations

import asyncio
import getpass
import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from agent.core.safe_text import clean
from agent.process.system.textfiles import decode_text
from discovery.wording import some_names
from tui.cli.common import STDIN, is_terminal, read_input
from tui.exit_codes import NOT_AUTHORISED, USAGE, Fail
from tui.ops.scope import say

if TYPE_CHECKING:
    from tui.deploy.host_task import HostTask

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

    async def unlock(self, works: Sequence[HostTask]) -> None:
        """Finds the password of each host: the same one for all, then a host's own. Hosts without one have failed."""
        if not works:
            return
        names = some_names([_login(work) for work in works], NAMED)
        common = self._given or _ask(f"sudo's password for {names}")
        refused: dict[tuple[str, str], set[bytes]] = {}

        async def attempt(some: Sequence[HostTask], password: bytes) -> None:
            for work in some:
                await work.guarded(_try(work, password, refused.setdefault(_account(work), set())))

        accounts = {
            _account(work): [each for each in works if _account(each) == _account(work)] for work in works
        }
        await asyncio.gather(*(attempt(some, common) for some in accounts.values()))
        for work in works:
            password = common
            for _ in range(TRIES - 1):
                if not (password and self._can_ask and _is_locked(work)):
                    break
                work.tell("sudo refused the password")
                password = _ask(f"sudo's password for {_login(work)} (nothing skips this host)")
                await attempt([work], password)
            if _is_locked(work):
                why = "refused the password of" if refused[_account(work)] else "got no password for"
                user = work.host and work.host.facts["user"]
                work.fail(
                    f"sudo {why} {user}; run the command again for this host, with its own", NOT_AUTHORISED
                )


def read_password(file: str) -> bytes:
    """Returns the first line of a file, whatever editor saved it. Spaces and bytes that are not UTF-8 belong to it."""
    data = read_input(
        file, FILE_MAX_BYTES, "file with sudo's password", "; name a file with the password alone"
    )
    line = decode_text(data, "surrogateescape").partition("\n")[0]
    if not line:
        raise Fail(USAGE, f"--sudo-password-file {file}: the first line is empty; write the password there")
    return line.encode("utf-8", "surrogateescape")


async def _try(work: HostTask, password: bytes, refused: set[bytes]) -> None:
    """Tries a password, unless this account has refused it: a host may lock an account after a few failures."""
    assert work.host is not None
    if password and password not in refused and not await work.host.unlock(password):
        refused.add(password)


def _is_locked(work: HostTask) -> bool:
    return not work.status and work.host is not None and work.host.needs_password


def _account(work: HostTask) -> tuple[str, str]:
    assert work.host is not None
    return work.host.facts["id"], work.host.facts["user"]


def _login(work: HostTask) -> str:
    return f"{_account(work)[1]}@{work.row['host']}"


def _ask(question: str) -> bytes:
    """Returns what was typed, without showing it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # the event loop's would wait for Enter
    try:
        # unlike click.prompt, getpass stops the echo before it asks
        return os.fsencode(getpass.getpass(f"{clean(question)}: ", stream=sys.stderr))
    except (KeyboardInterrupt, EOFError):
        say("")
        raise click.Abort from None
    except UnicodeError:
        say("that is no text in this terminal's encoding; give it with --sudo-password-file")
        return b""
    finally:
        signal.signal(signal.SIGINT, before)
