"""Describes the running Python interpreter, and detects when a system upgrade has replaced it."""

import contextlib
import os
import re
import socket
import sys
from pathlib import Path

import msgspec

from discovery.text import os_text

BUNDLED_MARKER = "whole"
"""Name of the marker file that identifies a Python installed by `qd deploy`."""


class AgentPython(msgspec.Struct, frozen=True):
    """The Python that an agent runs on."""

    version: str
    path: str
    bundled: bool
    """True if `qd deploy` installed this Python, so that system upgrades don't affect it."""


def running_python() -> AgentPython:
    """Returns the Python of this process."""
    path = os.path.realpath(sys.executable)
    is_bundled = (Path(path).parents[1] / BUNDLED_MARKER).exists()
    return AgentPython(".".join(map(str, sys.version_info[:3])), path, is_bundled)


def replaced_python_warning() -> str:
    """Returns a warning if an upgrade removed or replaced this Python, so that the agent can't restart; else ""."""
    with contextlib.suppress(OSError):
        if os.path.samefile(sys.executable, "/proc/self/exe") and os.path.exists(os.__file__):  # noqa: PTH110, PTH121
            return ""  # the fast path, which runs every few seconds
    path = os.path.realpath(sys.executable)
    match = re.search(r"python3\.(\d+)$", path)
    is_same_version = match is None or int(match[1]) == sys.version_info[1]
    if is_same_version and os.path.exists(path) and os.path.exists(os.__file__):  # noqa: PTH110
        return ""
    version = f"{sys.version_info[0]}.{sys.version_info[1]}"
    return f"Python {version} was replaced by an upgrade; run `qd deploy --python bundled {os_text(socket.gethostname())}`"
