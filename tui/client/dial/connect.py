"""Connects and logs in to a single agent, either local or at a given address.

Local agents are found by their run files, without a network request. The host key of a remote agent is pinned in
`config/known_agents` at the first connection.
"""

import asyncio
import base64
import logging
import socket
from pathlib import Path
from typing import Any

from agent.protocol.api.nodes import HELLO, Hello
from agent.system.home import Home, RunEntry, read_identity
from discovery.error_log import log_and_continue
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text, node_id
from discovery.links import Link, dial
from discovery.links.dialer import connect_error, connect_tcp
from discovery.member import Addr, addr_text
from discovery.rpc import Empty
from discovery.sshkey import pub_fingerprint
from tui.client.client import Client, PrintLine, reaches_node
from tui.client.dial.stored_access import Origin
from tui.client.dial.verified_client import VerifiedClient
from tui.keys.known_agents import KnownAgents
lazy from tui.client.dial import held_links
lazy from tui.client.dial.any_host import refresh_known_hosts
lazy from tui.keys.signers import login_keys, prompt_for_touch

logger = logging.getLogger(__name__)

LOCAL_TIMEOUT_S = 1.0
"""Timeout for the first attempt to log in to a local agent, after which the next agent is tried."""
BUSY_TIMEOUT_S = 20.0
"""Longer login timeout, for a local agent that responds slowly because its host is busy."""
REMOTE_TIMEOUT_S = 10.0


async def attach_entry(
    home: Home,
    entry: RunEntry,
    operator_key: Path | None = None,
    timeout_s: float | None = None,
    *,
    for_upgrade: bool = False,
) -> Client:
    """Connects to a local agent.

    Logs in with the client key in `home` if that exists, otherwise with an operator's key. Raises Refused
    `old_build` if the agent is too old for this program, unless `for_upgrade` is set.
    """
    pub = base64.b64decode(entry.pub)
    if home.client_key_file.exists():
        keys: Any = read_identity(home.client_key_file, "client key")
        user = "home"
    else:
        keys = await login_keys(home, operator_key)
        user = "op"
    logger.debug("local agent %s: logging in at %s as %s", entry.name, entry.addr, user)
    link, hello = await _open(entry.host_port, keys, user, pub, timeout_s or LOCAL_TIMEOUT_S, is_local=True)
    client = VerifiedClient(link, hello, home, operator_key, Origin.STORED, entry)
    if not for_upgrade:
        await client.require_supported(f"stop its process, {entry.pid}, and start the agent again")
    return client


async def attach_address(
    home: Home,
    addr: Addr,
    operator_key: Path | None = None,
    print_line: PrintLine = print,
    timeout_s: float = REMOTE_TIMEOUT_S,
    expect_id: str | None = None,
    origin: Origin = Origin.NAMED,
) -> Client:
    """Connects to the agent at `addr` with an operator's key, and pins the agent's host key on first use.

    Raises Refused `host_key`, before sending any request, if the agent's key differs from the pinned key. Raises
    Unreachable, and pins nothing, if the agent isn't the node `expect_id`.
    """
    pins = KnownAgents(home)
    pinned = pins.get(addr)
    logger.debug("connecting to the agent at %s (host key pinned: %s)", addr_text(addr), pinned is not None)
    keys = await login_keys(home, operator_key)
    try:
        link, hello = await _open(addr, keys, "op", pinned, timeout_s, is_local=False)
    except Refused as error:
        if error.code != "host_key" or pinned is None:
            raise
        raise Refused(
            "host_key",
            f"{addr_text(addr)}: host key changed: stored is {pub_fingerprint(pinned)}, {error.sentence}; "
            f"if the host was reinstalled, remove its line from {pins.path}",
        ) from error

    client = VerifiedClient(link, hello, home, operator_key, origin)
    if expect_id is not None and not reaches_node(client.link, expect_id):
        await client.close()
        raise Unreachable(f"{addr_text(addr)}: another node responds there")

    was_outdated = await client.catch_up()
    host_key = client.link.login.pub
    if pinned is None and host_key is not None:
        pins.add(addr, host_key)
        print_line(
            f"{addr_text(addr)}: first connection; its host key {pub_fingerprint(host_key)} is stored in {pins.path}"
        )
    await client.require_supported()
    if was_outdated:
        await refresh_known_hosts(home, client)
    return client


async def _open(
    addr: Addr, keys: Any, user: str, pub: bytes | None, timeout_s: float, *, is_local: bool
) -> tuple[Link, Hello]:
    """Connects, logs in and calls `hello`, each within `timeout_s`. Waiting for a hardware key isn't counted."""
    route = addr_text(addr)
    held = await held_links.borrow(route, "" if pub is None else id_text(node_id(pub)), keys, user)
    if held is not None and (hello := await held.fresh_hello()):
        return held.link, hello
    if held_links.holder is not None:
        sock = await _connect(addr, timeout_s)
        return await held_links.log_in(sock, route, addr, keys, user, pub, timeout_s)

    link = await dial(
        addr,
        identity=keys,
        username=user,
        expect_pub=pub,
        timeout_s=timeout_s,
        on_touch_needed=prompt_for_touch,
        timeout_per_step=is_local,
    )
    try:
        return link, await link.call(HELLO, Empty(), timeout_s)
    except BaseException:
        with log_and_continue(logger, "closing the link"):  # the caller needs the original error
            await link.close()
        raise


async def _connect(addr: Addr, timeout_s: float) -> socket.socket:
    try:
        async with asyncio.timeout(timeout_s):
            return await connect_tcp(asyncio.get_running_loop(), addr)
    except TimeoutError as error:
        raise Unreachable(f"{addr_text(addr)}: no response within {timeout_s:g} s") from error
    except OSError as error:
        raise connect_error(error, addr_text(addr)) from error
