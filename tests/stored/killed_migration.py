"""Migrates copies of a home, and kills each migration one system call later than the previous one.

    python -m tests.stored.killed_migration HOME FOLDER

`FOLDER/N` is the home after a SIGKILL at call N and a second, complete migration. `FOLDER/killed/N` is that home before
the second migration. `FOLDER/whole` was never interrupted.
"""

import io
import itertools
import os
import shutil
import signal
import sqlite3
import sys
import time
import traceback
from pathlib import Path
from types import FrameType

from agent.migrations import migrate
from agent.migrations.copied_cleanup import disable_in_file
from agent.migrations.copied_lines import KnownCopies
from agent.system.home import Home, read_identity
from discovery.sshkey import pub_fingerprint

READING_CALLS = ("fspath", "stat", "lstat", "fstat", "getpid", "geteuid", "getcwd", "scandir", "read")
"""A kill at one of these calls leaves the same files as a kill at the next call."""


def migrate_home(root: Path, kill_at: int | None = None) -> None:
    home = Home.open(root)
    own_key = pub_fingerprint(read_identity(home.operator_key_file, "key").pub)
    folders = [home.config, *sorted(lock.parent for lock in home.state.glob("*/*/lock"))]
    calls = itertools.count()

    def count_call(frame: FrameType, event: str, function: object) -> None:
        if event == "c_call" and may_write(function) and next(calls) == kill_at:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(count_call)
    for folder in folders:
        migrate(folder)
    disable_in_file(home, own_key, KnownCopies())
    sys.setprofile(None)


def may_write(function: object) -> bool:
    owner = getattr(function, "__self__", None)
    does_io = owner is sys.modules["posix"] or isinstance(owner, sqlite3.Connection | io.IOBase)
    return does_io and function.__name__ not in READING_CALLS


def was_killed(root: Path, kill_at: int) -> bool:
    """Migrates a home in a new process."""
    pid = os.fork()
    if pid == 0:
        try:
            migrate_home(root, kill_at)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert status in (0, -signal.SIGKILL)
    return status != 0


def main(source: Path, folder: Path) -> None:
    now = time.time()
    time.time = lambda: now  # so that all copies get the same content
    for call in itertools.count():
        copy = shutil.copytree(source, folder / str(call))
        if not was_killed(copy, call):
            copy.rename(folder / "whole")
            return
        shutil.copytree(copy, folder / "killed" / str(call))
        migrate_home(copy)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
