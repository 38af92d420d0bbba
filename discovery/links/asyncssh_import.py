"""Imports asyncssh without two optional modules that links don't use, which saves about 50 ms at every start.

`umac` searches for a C library by running `ldconfig`, the C compiler and the linker. `x509` loads all of
cryptography.x509. Import this module before asyncssh.
"""

import sys

for name in ("asyncssh.crypto.umac", "asyncssh.crypto.x509"):
    sys.modules.setdefault(name, None)  # type: ignore[arg-type]  # None makes an import raise ImportError

import asyncssh  # noqa: E402, F401
