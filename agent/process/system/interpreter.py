"""The Python that this process runs on, and its replacement by an upgrade of the host's system."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import sys
from pathlib import Path

import msgspec

from agent.process.host_text import host_text

BROUGHT_MARK = "whole"
"""A file beside each Python that `qd deploy` has brought."""


class AgentPython(msgspec.Struct, frozen=True):
    """The Python that an agent runs on."""

    version: str
    path: str
    bundled: bool
    """True if `qd deploy` has brought it, so that upgrades of the host's system don't touch it."""


def running_python() -> AgentPython:
    """Returns the Python of this process."""
    path = os.path.realpath(sys.executable)
    brought = (Path(path).parents[1] / BROUGHT_MARK).exists()
    return AgentPython(".".join(map(str, sys.version_info[:3])), path, brought)


def replaced_python() -> str:
    """Returns a sentence if an upgrade of the system has removed or replaced the Python of this process, so that it won't
    start again; else an empty string."""
    with contextlib.suppress(OSError):
        if os.path.samefile(sys.executable, "/proc/self/exe") and os.path.exists(os.__file__):  # noqa: PTH110, PTH121
            return ""  # the usual answer, every few seconds
    path = os.path.realpath(sys.executable)
    found = re.search(r"python3\.(\d+)$", path)
    same = found is None or int(found[1]) == sys.version_info[1]
    if same and os.path.exists(path) and os.path.exists(os.__file__):  # noqa: PTH110
        return ""
    version = f"{sys.version_info[0]}.{sys.version_info[1]}"
    return f"Python {version} was replaced by an upgrade; run `qd deploy --python bundled {host_text(socket.gethostname())}`"
