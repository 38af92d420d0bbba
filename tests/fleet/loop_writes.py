"""Reports each write to a disk that an agent makes on its event loop, from the start of its gossip to its goodbye.

`preloaded` installs this in every agent that it forks. A report is a line on stderr, and `Fleet` then fails the test.
"""

import asyncio
import functools
import os
import sqlite3
import stat
import sys
import traceback
from collections.abc import Callable
from typing import Any

PREFIX = "disk write on the event loop: "
CHANGES = ("chmod", "chown", "link", "mkdir", "remove", "rename", "rmdir", "symlink", "truncate", "utime")
AUDIT_EVENTS = frozenset(("open", *(f"os.{name}" for name in CHANGES)))
WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
DESCRIPTOR_CALLS = ("fsync", "fdatasync", "write", "pwrite", "writev")
READING_SQL = ("SELECT", "WITH", "PRAGMA cache_size", "PRAGMA query_only", "--")
IN_MEMORY = ("/proc/", "/sys/", "/dev/", "/run/", "/memfd:")
TEST_DISK = "/dev/shm/"
"""`make test` keeps the agents' folders here, so it counts as a disk."""
AGENT_SOCKETS = "/dev/shm/asyncssh-"
"""The sockets of forwarded ssh-agents, which are in memory on every host."""
CALLERS_SHOWN = 4

_is_gossiping = False
_write = os.write


def install() -> None:
    """Watches the node that this process is about to run."""
    from agent.node import node

    launch = node.launch
    say_goodbye = node.say_goodbye

    async def watched_launch(*arguments: Any) -> None:
        global _is_gossiping
        await launch(*arguments)
        _is_gossiping = True

    async def watched_goodbye(*arguments: Any) -> None:
        global _is_gossiping
        try:
            await say_goodbye(*arguments)
        finally:
            _is_gossiping = False

    node.launch = watched_launch
    node.say_goodbye = watched_goodbye
    sys.addaudithook(_audit)
    sqlite3.connect = functools.partial(_connect, sqlite3.connect)
    for name in DESCRIPTOR_CALLS:
        setattr(os, name, functools.partial(_call_on_descriptor, getattr(os, name)))


def _is_on_loop() -> bool:
    return _is_gossiping and asyncio._get_running_loop() is not None


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in AUDIT_EVENTS or not _is_on_loop():
        return
    if event in ("os.remove", "os.rmdir") and arguments[1] not in (None, -1):
        _report_file(event, f"{_path_of(arguments[1])}/{os.fsdecode(arguments[0])}")
    elif event != "open" or arguments[2] & WRITING_FLAGS:
        _report_file(event, arguments[0])


def _call_on_descriptor(call: Callable[..., Any], descriptor: int, *arguments: Any) -> Any:
    if _is_on_loop():
        _report_file(call.__name__, descriptor)
    return call(descriptor, *arguments)


def _connect(
    connect: Callable[..., sqlite3.Connection], *arguments: Any, **options: Any
) -> sqlite3.Connection:
    def trace(sql: str) -> None:
        if _is_on_loop() and not sql.lstrip().startswith(READING_SQL):
            _report(f"SQLite {sql.split()[0]}")

    db = connect(*arguments, **options)
    db.set_trace_callback(trace)
    return db


def _report_file(action: str, file: Any) -> None:
    if isinstance(file, int):
        mode = os.fstat(file).st_mode
        if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
            return
        file = _path_of(file)
    path = os.fsdecode(file)
    is_on_disk = path.startswith(TEST_DISK) or not path.startswith(IN_MEMORY)
    if is_on_disk and "__pycache__" not in path and not path.startswith(AGENT_SOCKETS):
        _report(f"{action} {path}")


def _path_of(descriptor: int) -> str:
    return os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115


def _report(what: str) -> None:
    modules = (
        (frame.f_globals.get("__name__", ""), frame) for frame, _ in traceback.walk_stack(sys._getframe())
    )
    callers = [
        f"{name}:{frame.f_code.co_name}"
        for name, frame in modules
        if name.startswith(("agent.", "discovery."))
    ]
    _write(2, os.fsencode(f"{PREFIX}{what} by {' < '.join(callers[:CALLERS_SHOWN])}\n"))
