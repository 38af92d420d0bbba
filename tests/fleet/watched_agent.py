"""Runs an agent, and notes each access to a file that its event loop makes, as a line `PATH<tab>FILE:FUNCTION`.

    python -m tests.fleet.watched_agent NOTES [--hang|--hang-at-write FOLDER] ARGUMENT...

With `--hang` the agent gets a mount namespace of its own, in which that folder is a FUSE mount whose server never answers.
With `--hang-at-write` that mount takes new files, and stops answering at the first write.
"""

import asyncio
import contextlib
import ctypes
import errno
import os
import signal
import struct
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

NO_MOUNT = 77
"""Exit status where mounting isn't allowed."""
AUDITED = frozenset(("open", "os.listdir", "os.scandir", "os.mkdir", "os.remove", "os.rename", "os.chmod"))
UNAUDITED = ("stat", "lstat", "access", "statvfs", "readlink")
CLONE_NEWNS, MS_REC, MS_PRIVATE = 0x20000, 0x4000, 0x40000
PR_SET_PDEATHSIG = 1
LOOKUP, GETATTR, SETATTR, OPEN, WRITE, STATFS, FLUSH, INIT, OPENDIR, CREATE = (
    1,
    3,
    4,
    14,
    16,
    17,
    25,
    26,
    27,
    35,
)
PROGRAM = "program "
"""Beginning of the note of a process that was started."""


def mount_hanging(folder: str) -> int:
    libc = ctypes.CDLL(None)
    try:
        device = os.open("/dev/fuse", os.O_RDWR)
    except OSError:
        sys.exit(NO_MOUNT)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
    if (
        libc.unshare(CLONE_NEWNS)
        or libc.mount(b"none", b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None)
        or libc.mount(b"hanging", os.fsencode(folder), b"fuse", ctypes.c_ulong(0), options.encode())
    ):
        sys.exit(NO_MOUNT)
    return device


def serve_until_write(device: int) -> None:
    """Answers the requests of fuse(4) for an empty folder, until the first write to a file in it."""

    def attributes(node: int) -> bytes:
        return struct.pack("6Q10I", node, *[0] * 8, 0o40755 if node == 1 else 0o100644, 1, 0, 0, 0, 4096, 0)

    while True:
        _, operation, request, node = struct.unpack_from("IIQQ", os.read(device, 1 << 21))
        if operation == WRITE:
            return
        answer = {
            INIT: struct.pack("4I2HI", 7, 22, 0, 0, 0, 0, 4096),
            **dict.fromkeys((GETATTR, SETATTR), bytes(16) + attributes(node)),
            **dict.fromkeys((OPEN, OPENDIR), bytes(16)),
            CREATE: struct.pack("4Q2I", 2, 0, 600, 0, 0, 0) + attributes(2) + bytes(16),
            STATFS: struct.pack("5Q4I", *[2**20] * 5, 4096, 255, 4096, 0) + bytes(24),
            FLUSH: b"",
        }.get(operation)
        error = 0 if answer is not None else errno.ENOENT if operation == LOOKUP else errno.ENOSYS
        with contextlib.suppress(OSError):  # some requests take no answer
            os.write(device, struct.pack("IiQ", 16 + len(answer or b""), -error, request) + (answer or b""))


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
    if arguments[0].startswith("--hang"):
        device = mount_hanging(arguments[1])
        if arguments[0] == "--hang-at-write":
            if os.fork() == 0:
                ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
                serve_until_write(device)
                signal.pause()
            os.close(device)  # the end of the server then frees the threads that wait for it
            from agent.exec import copy_session

            copy_session.WRITE_TIMEOUT_S = 1.0
        arguments = arguments[2:]
    watch(notes)
    sys.argv = ["qd-agent", *arguments]
    from agent.cli import main

    sys.exit(main())
