"""Links: SSH connections between processes of this project.

Both sides prove their keys, and both can open calls, streams and tunnels.
"""

import discovery.links.asyncssh_import  # noqa: F401  (before anything that imports asyncssh)
from discovery.links.dialer import TOUCH_NOTICE_AFTER_S, dial, paused_timeout, wait_for_touch
from discovery.links.limits import Limits, Login
from discovery.links.link import Handler, Link
from discovery.links.listener import Authorise, Listener, OnRefused
from discovery.links.socket_pair import link_over_socket
from discovery.links.ssh_channel import agent_keys, key_line, signing_pair
from discovery.links.stock_ssh import (
    OPERATOR_USERNAME,
    SessionHandler,
    StartSessionHandler,
    StockSession,
    Terminal,
)
from discovery.links.tunnel import IdleTimeout, SocketStream, Tunnel, splice
from discovery.rpc import TunnelHandler

__all__ = [
    "OPERATOR_USERNAME",
    "TOUCH_NOTICE_AFTER_S",
    "Authorise",
    "Handler",
    "IdleTimeout",
    "Limits",
    "Link",
    "Listener",
    "Login",
    "OnRefused",
    "SessionHandler",
    "SocketStream",
    "StartSessionHandler",
    "StockSession",
    "Terminal",
    "Tunnel",
    "TunnelHandler",
    "agent_keys",
    "dial",
    "key_line",
    "link_over_socket",
    "paused_timeout",
    "signing_pair",
    "splice",
    "wait_for_touch",
]
