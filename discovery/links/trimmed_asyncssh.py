"""Imports asyncssh without unused parts, for a faster start and less memory. Import this module before asyncssh.

asyncssh looks for C libraries of algorithms that are turned off here (`ALGORITHMS`); on Linux this runs `ldconfig` and
the C compiler several times per process. It also imports X.509, whose certificates aren't used here, and much that no
side of a link offers, such as file transfer. From typing_extensions it takes what Python has itself. It imports DSA too,
for which cryptography prints ten lines of warnings; DSA keys aren't accepted here, so the warning is hidden.
"""

from __future__ import annotations

import ctypes.util
import sys
import typing
import warnings
from types import ModuleType
from typing import Any

from discovery.replaced_modules import replaced_modules

_NEVER_USED = ("oqs", "nettle")
_OPTIONAL = ("asyncssh.crypto.x509", "ifaddr")
"""Modules that asyncssh does without. ifaddr runs `ldconfig`, for a keyword of SSH's configuration files."""
_NOT_OFFERED = tuple(
    f"asyncssh.{name}" for name in ("sftp", "scp", "process", "subprocess", "editor", "x11", "tuntap")
)


class _Empty:
    def __class_getitem__(cls, _: object) -> type:
        return cls


class _EmptyClasses(ModuleType):
    """A module whose names are only mentioned by others: all names are one empty class."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return _Empty


def _load() -> None:
    """Imports asyncssh once, while the search for libraries finds nothing. Everything is restored afterwards."""
    if "asyncssh" in sys.modules:
        return
    ctypes_util: Any = ctypes.util
    find = ctypes_util.find_library
    hidden: dict[str, ModuleType | None] = dict.fromkeys(_OPTIONAL)
    hidden |= {name: _EmptyClasses(name) for name in _NOT_OFFERED}
    hidden["typing_extensions"] = typing
    ctypes_util.find_library = lambda name: None if any(lib in name for lib in _NEVER_USED) else find(name)
    try:
        with replaced_modules(hidden), warnings.catch_warnings():
            warnings.filterwarnings("ignore", message="DSA is deprecated")
            import asyncssh  # noqa: F401
    finally:
        ctypes_util.find_library = find


_load()
