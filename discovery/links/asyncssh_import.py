"""Imports asyncssh without the search for optional parts that links don't use, which takes a quarter of a command's time.

Import this module before asyncssh.
"""

import os
import sys

# `umac` searches for a C library, and `x509` loads all of cryptography.x509. None makes an import raise ImportError.
for name in ("asyncssh.crypto.umac", "asyncssh.crypto.x509"):
    sys.modules.setdefault(name, None)  # type: ignore[arg-type]

# The search for liboqs would run the C compiler and the linker, if it found them.
_search_path = os.environ.get("PATH")
os.environ["PATH"] = os.devnull
try:
    import asyncssh  # noqa: F401
finally:
    del os.environ["PATH"]
    if _search_path is not None:
        os.environ["PATH"] = _search_path
