"""Opens a command's connections through the background process, which keeps them for later commands.

The command opens the route and signs the login, so no private key reaches that process. `link_holder` is its side.
"""

import logging
import socket
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import asyncssh
import msgspec

from agent.protocol.api.nodes import HELLO, Hello
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Handler, Link, Login, link_over_socket, signing_pair, wait_for_touch
from discovery.links.dialer import TOUCH_TIMEOUT_S, name_of_key
from discovery.links.ssh_channel import Key, sign_with, to_asyncssh_key
from discovery.member import Addr
from discovery.rpc import Empty, Method
from tui.keys.signers import prompt_for_touch

logger = logging.getLogger(__name__)

holder: socket.socket | None = None
"""The socket to the background process, in a command that runs in one of its forks."""

HOLDER_TIMEOUT_S = 0.5
SIGN_TIMEOUT_S = TOUCH_TIMEOUT_S + 10
STALE_AFTER_S = 0.7
"""Time in which a held connection must respond. Otherwise the command opens a new one."""
LOCAL_PEER = Login("home", None, None, "", None, "")
LOCAL_ADDR = ("background process", 0)


class Purpose(msgspec.Struct, frozen=True):
    """The facts that a later command must share to get the same connection, besides the agent."""

    route: str
    username: str
    keys: tuple[bytes, ...]
    """The public keys that the login offers, in order."""


class BorrowRequest(msgspec.Struct):
    purpose: Purpose
    node: str


class LoginRequest(msgspec.Struct):
    purpose: Purpose
    key_comments: list[bytes | None]
    addr: Addr
    expect_pub: bytes | None
    timeout_s: float
    """Timeout of each step."""


class Loan(msgspec.Struct):
    """Describes the connection to which the background process forwards all further frames."""

    login: Login
    addr: Addr
    first_id: int
    """The lowest id for requests. Late responses to earlier commands have lower ones."""
    hello: object
    """The agent's Hello at the time of the login."""


class SignRequest(msgspec.Struct):
    key: bytes
    data: bytes


BORROW = Method("borrow", BorrowRequest, Loan)
LOG_IN = Method("log_in", LoginRequest, Loan)
SIGN = Method("sign", SignRequest, bytes)


class HeldLink(NamedTuple):
    link: Link
    hello: Hello
    """The agent's description at the time of the login."""

    async def fresh_hello(self) -> Hello | None:
        """Returns the agent's current description. Closes the link and returns None if the command must log in again."""
        try:
            hello = await self.link.call(HELLO, Empty(), STALE_AFTER_S)
        except QuarterdeckError as error:
            logger.debug("the held connection is stale: %s", error)
        else:
            # The agent takes a moment to close the connections of a revoked key.
            if hello.get("access") == self.hello.get("access"):
                return hello
            logger.debug("the access records have changed since the held connection logged in")
        self.link.abort()
        return None


async def borrow(route: str, node: str, keys: Identity | Sequence[Key], username: str) -> HeldLink | None:
    """Returns the connection that an earlier command opened to `node`, or None. Check it with `fresh_hello`."""
    global holder
    if holder is None:
        return None
    request = BorrowRequest(Purpose(route, username, tuple(_key_pairs(keys))), node)
    try:
        held = await _request_loan(BORROW, request, HOLDER_TIMEOUT_S)
    except Refused:
        return None
    except Unreachable as error:
        logger.debug("continuing without the background process: %s", error)
        holder = None
        return None
    logger.debug("reusing the connection to %s", route)
    return held


async def log_in(
    sock: socket.socket,
    route: str,
    addr: Addr,
    keys: Identity | Sequence[Key],
    username: str,
    expect_pub: bytes | None,
    timeout_s: float,
) -> HeldLink:
    """Has the background process log in on `sock` and call `hello`. Closes `sock`, and raises the errors of `dial`."""
    pairs = _key_pairs(keys)

    async def sign(link: Link, request: SignRequest) -> bytes:
        pair = pairs[request.key]
        try:
            return await wait_for_touch(sign_with(pair, request.data), name_of_key(pair), prompt_for_touch)
        except (OSError, ValueError) as error:
            raise Refused("signing", str(error)) from error

    logger.debug("connecting to %s through the background process", route)
    comments = [pair.get_comment_bytes() for pair in pairs.values()]
    request = LoginRequest(Purpose(route, username, tuple(pairs)), comments, addr, expect_pub, timeout_s)
    with sock:
        # The background process enforces the timeout of each step.
        return await _request_loan(LOG_IN, request, len(pairs) * SIGN_TIMEOUT_S, sock, SIGN.serve(sign))


def _key_pairs(keys: Identity | Sequence[Key]) -> dict[bytes, asyncssh.SSHKeyPair]:
    """Returns the key pairs by their public keys."""
    pairs = map(signing_pair, [to_asyncssh_key(keys)] if isinstance(keys, Identity) else keys)
    return {pair.public_data: pair for pair in pairs}


async def _request_loan[Request](
    method: Method[Request, Loan],
    request: Request,
    timeout_s: float,
    route_socket: socket.socket | None = None,
    methods: Mapping[str, Handler] | None = None,
) -> HeldLink:
    """Opens a link to the background process, which leads to the agent once `method` has returned."""
    assert holder is not None
    own_end, far_end = socket.socketpair()
    with far_end, log_and_ignore(logger, "calling the background process", OSError):  # closes the link
        socket.send_fds(holder, [b"link"], [sock.fileno() for sock in (far_end, route_socket) if sock])
    link = await link_over_socket(own_end, LOCAL_PEER, LOCAL_ADDR, methods=methods, dialled=True)
    try:
        loan = await link.call(method, request, timeout_s)
    except BaseException:
        link.abort()
        raise
    link.redirect(loan.login, loan.addr, loan.first_id)
    return HeldLink(link, HELLO.decode_response(loan.hello))
