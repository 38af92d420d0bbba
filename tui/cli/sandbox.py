"""Prevents this process from starting programs, changing files and opening connections.

Permissions are checked elsewhere, for each view and operation. The sandbox is defence in depth: an overlooked key
binding in the console must not give an ssh user a shell.
"""

import errno
import os
import resource
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from agent.system.runtime.audit_events import FILE_CHANGE_EVENTS, PROCESS_EVENTS, SOCKET_EVENTS, WRITE_FLAGS


def confine(private: Iterable[str], reachable: Iterable[str]) -> None:
    """Irreversibly sandboxes this process with an audit hook.

    Afterwards, files in the `private` folders can't be read, and connections are allowed only to the Unix sockets in
    `reachable`.
    """
    prefixes = set()
    for folder in private:
        prefixes.add(folder.rstrip("/") + "/")
        prefixes.add(os.path.realpath(folder).rstrip("/") + "/")
    folders = tuple(prefixes)
    sockets = frozenset(reachable)
    for limit in (resource.RLIMIT_FSIZE, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))

    def audit_hook(event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = args
            _check_open(path, flags, folders)
        elif event in SOCKET_EVENTS:
            if not (event == "socket.connect" and args[1] in sockets):
                _refuse("can only connect to its agent")
        elif event in PROCESS_EVENTS:
            _refuse("can't start programs")
        elif event in FILE_CHANGE_EVENTS:
            _refuse("can't change files")

    sys.addaudithook(audit_hook)


def _check_open(path: int | str | bytes, flags: object, private_folders: tuple[str, ...]) -> None:
    if isinstance(path, int):
        return  # a file descriptor that is already open
    if isinstance(flags, int) and flags & WRITE_FLAGS and path != os.devnull:
        _refuse("can't write files", path)
    if os.path.normpath(Path.cwd() / os.fsdecode(path)).startswith(private_folders):
        _refuse("can't read this path", path)


def _refuse(reason: str, path: object = None) -> None:
    raise PermissionError(errno.EPERM, f"a console over ssh {reason}", path)
