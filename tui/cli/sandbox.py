"""Keeps this process from starting programs, changing files and opening connections, whatever its code tries.

Rights are checked elsewhere, for each view and op. This is a second barrier: a forgotten key of the console must not
give a shell to somebody who came over ssh.
"""

from __future__ import annotations

import errno
import os
import resource
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

STARTS = (
    "subprocess.Popen",
    "os.system",
    "os.exec",
    "os.posix_spawn",
    "os.spawn",
    "os.fork",
    "os.forkpty",
    "pty.spawn",
)
CHANGES = (
    *("os.remove", "os.rename", "os.mkdir", "os.rmdir", "os.link", "os.symlink", "os.truncate"),
    *("os.chmod", "os.chown", "os.utime", "os.setxattr", "os.removexattr"),
)
DIALS = ("socket.bind", "socket.connect", "socket.sendto", "socket.sendmsg")
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND


def confine(private: Iterable[str], reachable: Iterable[str]) -> None:
    """Restricts this process for good. No file in a `private` folder can be opened; only the Unix sockets in
    `reachable` can be connected to."""
    folders = tuple({each.rstrip("/") + "/" for path in private for each in (path, os.path.realpath(path))})
    sockets = frozenset(reachable)
    for limit in (resource.RLIMIT_FSIZE, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))

    def refuse(what: str, path: object = None) -> None:
        raise PermissionError(errno.EPERM, f"a console over ssh {what}", path)

    def judge(event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = args
            if isinstance(path, int):
                return
            if isinstance(flags, int) and flags & WRITING and path != os.devnull:
                refuse("can't write files", path)
            if os.path.normpath(Path.cwd() / os.fsdecode(path)).startswith(folders):
                refuse("can't read this path", path)
        elif event in DIALS:
            if not (event == "socket.connect" and args[1] in sockets):
                refuse("can only connect to its agent")
        elif event in STARTS:
            refuse("can't start programs")
        elif event in CHANGES:
            refuse("can't change files")

    sys.addaudithook(judge)
