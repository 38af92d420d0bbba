"""Runs an agent, and notes each access to a file that its event loop makes, as a line `PATH<tab>FILE:FUNCTION`.

    python -m tests.fleet.watched_agent NOTES [--hang FOLDER] ARGUMENT...

With `--hang` the agent gets a mount namespace of its own, in which that folder is a FUSE mount whose server never answers.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

NO_MOUNT = 77
"""Exit status where mounting isn't allowed."""
AUDITED = frozenset(("open", "os.listdir", "os.scandir", "os.mkdir", "os.remove", "os.rename", "os.chmod"))
UNAUDITED = ("stat", "lstat", "access", "statvfs", "readlink")
CLONE_NEWNS, MS_REC, MS_PRIVATE = 0x20000, 0x4000, 0x40000
PROGRAM = "program "
"""Beginning of the note of a process that was started."""


def mount_hanging(folder: str) -> None:
    libc = ctypes.CDLL(None)
    try:
        options = f"fd={os.open('/dev/fuse', os.O_RDWR)},rootmode=40000,user_id=0,group_id=0,allow_other"
    except OSError:
        sys.exit(NO_MOUNT)
    if (
        libc.unshare(CLONE_NEWNS)
        or libc.mount(b"none", b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None)
        or libc.mount(b"hanging", os.fsencode(folder), b"fuse", ctypes.c_ulong(0), options.encode())
    ):
        sys.exit(NO_MOUNT)


def watch(notes: str) -> None:
    out = os.open(notes, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    seen = set[str]()

    def note(path: object, prefix: str = "") -> None:
        if asyncio._get_running_loop() is None or not isinstance(path, str | bytes | os.PathLike):
            return
        frame: FrameType | None = sys._getframe()
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("agent."):
            if frame.f_code.co_filename.startswith("<frozen importlib"):
                return
            frame = frame.f_back
        caller = "" if frame is None else f"{frame.f_globals['__name__']}:{frame.f_code.co_name}"
        line = f"{prefix}{os.fsdecode(path)}\t{caller}\n"
        if line not in seen:
            seen.add(line)
            os.write(out, os.fsencode(line))

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in AUDITED:
            note(arguments[0])
        elif event == "subprocess.Popen":
            note(arguments[0], PROGRAM)

    def noted(call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(path: Any, *arguments: Any, **options: Any) -> Any:
            note(path)
            return call(path, *arguments, **options)

        return wrapper

    sys.addaudithook(audit)
    for name in UNAUDITED:
        setattr(os, name, noted(getattr(os, name)))


if __name__ == "__main__":
    notes, *arguments = sys.argv[1:]
    if arguments[0] == "--hang":
        mount_hanging(arguments[1])
        arguments = arguments[2:]
    watch(notes)
    sys.argv = ["qd-agent", *arguments]
    from agent.cli import main

    sys.exit(main())
