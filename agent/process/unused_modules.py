"""Keeps asyncssh's SFTP and SCP code, which takes a megabyte, out of the agent's process.

asyncssh always imports both modules, but an agent neither offers nor requests these protocols. Only the agent's own
process may do this: a program that imports the SDK could be using them.
"""

from __future__ import annotations

import sys
from types import ModuleType

UNUSED_MODULES = ("asyncssh.sftp", "asyncssh.scp")


class _Unavailable:
    """Replaces each name of an unused module. It is a class, because asyncssh uses some of the names in type aliases."""

    def __init__(self, *_args: object, **_kwargs: object) -> None:
        raise NotImplementedError("the agent doesn't load SFTP and SCP")


class _Placeholder(ModuleType):
    def __getattr__(self, name: str) -> type[_Unavailable]:
        # The import system and `inspect` probe modules for names such as `__path__` and `__file__`.
        if name.startswith("_"):
            raise AttributeError(name)
        return _Unavailable


def replace_with_placeholders() -> None:
    """Makes later imports of the unused modules return placeholders. Has no effect once asyncssh is imported."""
    for name in UNUSED_MODULES:
        sys.modules.setdefault(name, _Placeholder(name))
