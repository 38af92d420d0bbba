"""Imports asyncssh, skipping its search for C libraries and its X.509 support.

Import this module before asyncssh.
"""

from __future__ import annotations

import ctypes.util
import sys

_NOT_SEARCHED = ("nettle", "oqs", "c")
"""Libraries that the import searches for, by running `ldconfig`, the C compiler and the linker. asyncssh has no setting
for that. nettle and oqs implement algorithms that links don't offer. ifaddr looks for libc, and without a result uses
the libc that Python has loaded."""

_find_any_library = ctypes.util.find_library


def _find_needed_library(name: str) -> str | None:
    # Each release of asyncssh tries other spellings, such as `libnettle-8`.
    library = name.removeprefix("lib").partition("-")[0]
    if library in _NOT_SEARCHED:
        return None
    return _find_any_library(name)


# asyncssh loads all of cryptography.x509 before it checks for pyOpenSSL. Links use no X.509 certificates, and None makes
# that optional import fail at once.
sys.modules.setdefault("asyncssh.crypto.x509", None)  # type: ignore[arg-type]
ctypes.util.find_library = _find_needed_library
try:
    import asyncssh  # noqa: F401
finally:
    ctypes.util.find_library = _find_any_library
