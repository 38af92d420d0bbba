"""Keeps the process that sends a notification from changing a read-only host.

An admin chooses a contact's URL, and some of Apprise's services act on the sending host: `vapid://` rewrites the file
that its URL names, and `cups://` writes to a local socket. Unlike a list of such services, a sandbox also covers those
that Apprise adds later.
"""

import errno
import os
import socket
import sys
from pathlib import Path
from typing import Any

from agent.system.runtime.audit_events import FILE_CHANGE_EVENTS, PROCESS_EVENTS, SOCKET_EVENTS, WRITE_FLAGS


def confine_sender() -> None:
    """Irreversibly prevents this process from starting programs, using Unix sockets and changing files.

    Temporary files stay allowed, because Apprise downloads a service's template or key file into one.
    """
    sys.addaudithook(_audit)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if _changes_host(event, args):
        raise PermissionError(errno.EPERM, "a read-only host sends notifications only over the network")


def _changes_host(event: str, args: tuple[Any, ...]) -> bool:
    if event == "open":
        path, _, flags = args
        is_open_descriptor = isinstance(path, int)
        return not is_open_descriptor and bool(flags & WRITE_FLAGS) and not _is_temporary(path)
    if event == "os.remove":
        return not _is_temporary(args[0])
    if event in SOCKET_EVENTS:
        return bool(args[0].family == socket.AF_UNIX)
    return event in PROCESS_EVENTS or event in FILE_CHANGE_EVENTS


def _is_temporary(path: str | bytes) -> bool:
    folder = Path(os.environ.get("TMPDIR") or "/tmp").resolve()
    return Path(os.fsdecode(path)).resolve().is_relative_to(folder)
