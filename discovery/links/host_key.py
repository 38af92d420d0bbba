"""Reads the host key of any SSH server, such as a host's own sshd."""

from __future__ import annotations

import asyncio
import getpass
import os
from typing import Any

import asyncssh

from discovery.errors import Unreachable
from discovery.links.ssh_channel import key_line
from discovery.member import Addr, addr_text

PREFERRED = [
    "ssh-ed25519",
    *("ecdsa-sha2-nistp256", "ecdsa-sha2-nistp384", "ecdsa-sha2-nistp521"),
    *("rsa-sha2-512", "rsa-sha2-256"),
]
"""Key algorithms in order of preference. The order is fixed, so that two clients get the same key."""


async def host_key_at(addr: Addr, timeout_s: float) -> str:
    """Returns the server's key in OpenSSH form, `ssh-ed25519 AAAA…`, without a login. Raises Unreachable if no SSH
    server answers."""
    try:
        getpass.getuser()
    except (KeyError, OSError):
        os.environ["LOGNAME"] = "nobody"  # asyncssh needs the user's name, which a container may lack
    about: dict[str, Any] = {"config": None, "server_host_key_algs": PREFERRED}
    try:
        async with asyncio.timeout(timeout_s):
            key = await asyncssh.get_server_host_key(addr[0], addr[1], **about)
    except TimeoutError as error:
        raise Unreachable(f"{addr_text(addr)}: no response within {timeout_s:g} s") from error
    except (
        asyncssh.KeyExchangeFailed,
        asyncssh.ConnectionLost,
    ) as error:  # the latter if the server hangs up first
        if (found := await _scanned(addr, timeout_s)) is None:
            lost = isinstance(error, asyncssh.ConnectionLost)
            reason = "no SSH server" if lost else "its SSH server offers no supported algorithm"
            raise Unreachable(f"{addr_text(addr)}: {reason}") from error
        return found
    except (OSError, asyncssh.Error) as error:
        text = error.strerror if isinstance(error, OSError) and error.strerror else "no SSH server"
        raise Unreachable(f"{addr_text(addr)}: {text}") from error
    if key is None:
        raise Unreachable(f"{addr_text(addr)}: sent no host key")
    return key_line(key.public_data)


async def _scanned(addr: Addr, timeout_s: float) -> str | None:
    """Returns the server's key as OpenSSH's own program reads it, which knows more algorithms; None without an answer."""
    try:
        scan = await asyncio.create_subprocess_exec(
            *("ssh-keyscan", "-T", str(max(1, round(timeout_s))), "-p", str(addr[1]), "--", addr[0]),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
    except OSError:
        return None
    out, _ = await scan.communicate()
    keys = [line.split()[1:3] for line in out.decode("ascii", "replace").splitlines() if line.count(" ") == 2]
    keys.sort(key=lambda key: PREFERRED.index(key[0]) if key[0] in PREFERRED else len(PREFERRED))
    return " ".join(keys[0]) if keys else None
