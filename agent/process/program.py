"""Description of a program to start: its arguments, environment, directory and user."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.process.system.path_calls import announce_path, which

SHEBANG = re.compile(rb"#![ \t]*(/\S+)")


class Account(NamedTuple):
    """User and groups to run a program as."""

    uid: int
    gid: int
    groups: list[int]


class Program(NamedTuple):
    """A program with its arguments. Without `env`, `cwd` or `account` it has those of the agent."""

    words: Sequence[str]
    env: Mapping[str, str] | None = None
    cwd: str | None = None
    account: Account | None = None
    pass_fds: tuple[int, ...] = ()

    def look_up(self) -> None:
        """Touches the directory and the program, so that a path that hangs is known by its name. Blocks."""
        if self.cwd is not None:
            announce_path(self.cwd)
            with contextlib.suppress(OSError):  # unlike a stat, this is never answered from a cache
                os.close(os.open(self.cwd, os.O_RDONLY | os.O_DIRECTORY))
        found = which(self.words[0], os.get_exec_path(self.env), self.cwd or "")
        announce_path(f"{found or self.words[0]} or its interpreter")
        # A child that hangs in its exec keeps the pipes of the starts beside it open, and these would fail with it.
        with contextlib.suppress(OSError, ValueError):
            if found and Path(found).is_file() and (script := SHEBANG.match(_head(found))):
                _head(script[1])


def _head(path: str | bytes) -> bytes:
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
        return file.read(256) or b""
