"""Reads the host key of any SSH server, such as a host's own sshd."""

import asyncio
import getpass
import logging
import os
from typing import Any

import asyncssh

from discovery.errors import Unreachable
from discovery.links.ssh_channel import key_line
from discovery.member import Addr, addr_text

logger = logging.getLogger(__name__)

PREFERRED = [
    "ssh-ed25519",
    *("ecdsa-sha2-nistp256", "ecdsa-sha2-nistp384", "ecdsa-sha2-nistp521"),
    *("rsa-sha2-512", "rsa-sha2-256"),
]
"""Key algorithms in order of preference. The order is fixed, so that two clients get the same key."""


async def host_key_at(addr: Addr, timeout_s: float) -> str:
    """Returns the server's key in OpenSSH form, `ssh-ed25519 AAAA…`, without a login.

    Raises Unreachable if no SSH server responds.
    """
    try:
        getpass.getuser()
    except KeyError, OSError:
        os.environ["LOGNAME"] = "nobody"  # asyncssh needs the user's name, which a container may lack
    options: dict[str, Any] = {"config": None, "server_host_key_algs": PREFERRED}
    try:
        async with asyncio.timeout(timeout_s):
            key = await asyncssh.get_server_host_key(addr[0], addr[1], **options)
    except TimeoutError as error:
        raise Unreachable(f"{addr_text(addr)}: no response within {timeout_s:g} s") from error
    except (asyncssh.KeyExchangeFailed, asyncssh.ConnectionLost) as error:
        # Without a common algorithm, the server may disconnect before asyncssh detects the mismatch.
        logger.debug("falling back to ssh-keyscan after %s", type(error).__name__)
        scanned_key = await _run_keyscan(addr, timeout_s)
        if scanned_key is None:
            is_disconnect = isinstance(error, asyncssh.ConnectionLost)
            reason = "no SSH server" if is_disconnect else "its SSH server offers no supported algorithm"
            raise Unreachable(f"{addr_text(addr)}: {reason}") from error
        return scanned_key
    except (OSError, asyncssh.Error) as error:
        text = error.strerror if isinstance(error, OSError) and error.strerror else "no SSH server"
        raise Unreachable(f"{addr_text(addr)}: {text}") from error
    if key is None:
        raise Unreachable(f"{addr_text(addr)}: sent no host key")
    return key_line(key.public_data)


async def _run_keyscan(addr: Addr, timeout_s: float) -> str | None:
    """Returns the host key from `ssh-keyscan`, which supports more algorithms than asyncssh, or None on failure."""
    try:
        scan = await asyncio.create_subprocess_exec(
            *("ssh-keyscan", "-T", str(max(1, round(timeout_s))), "-p", str(addr[1]), "--", addr[0]),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
        )
    except OSError:
        logger.debug("ssh-keyscan can't be started")
        return None
    output, _ = await scan.communicate()
    keys = [
        line.split()[1:3] for line in output.decode("ascii", "replace").splitlines() if line.count(" ") == 2
    ]
    keys.sort(key=lambda key: PREFERRED.index(key[0]) if key[0] in PREFERRED else len(PREFERRED))
    return " ".join(keys[0]) if keys else None
