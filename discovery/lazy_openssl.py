"""Loads OpenSSL's libraries only when they are needed. Links to other nodes use SSH, whose ciphers need no OpenSSL, and
the two libraries would take 8 MB each.

asyncio imports TLS if it finds it, and hashlib the faster of two sets of functions. This module hides both while it
imports asyncio and hashlib. `load_tls` loads TLS before the first TLS connection; large amounts of data are hashed with
cryptography. Import this module before asyncio and hashlib; otherwise it changes
nothing.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys

from discovery.replaced_modules import replaced_modules

_USERS = ("asyncio.sslproto", "asyncio.base_events", "asyncio.selector_events")
_HASHES = ("_md5", "_sha1", "_sha3", "_blake2", "_sha256" if sys.version_info < (3, 12) else "_sha2")
"""Python's own hash modules; some Python builds lack them."""


def _load() -> None:
    """Imports asyncio and hashlib with OpenSSL hidden from them."""
    hidden: set[str] = set()
    if not {"asyncio", "ssl"} & sys.modules.keys():
        hidden.add("ssl")
    if not {"hashlib", "_hashlib"} & sys.modules.keys() and all(map(importlib.util.find_spec, _HASHES)):
        hidden.add("_hashlib")
    with replaced_modules(dict.fromkeys(hidden)):
        for name in ("asyncio", "hashlib", "hmac"):
            importlib.import_module(name)


def load_tls() -> None:
    """Loads the TLS library into asyncio. Repeated calls are harmless. Raises ImportError if this Python has no TLS."""
    ssl = importlib.import_module("ssl")
    protocol = sys.modules.get(_USERS[0])
    if protocol is None or getattr(protocol, "ssl", ssl) is not None:
        return
    protocol.__dict__["ssl"] = ssl
    importlib.reload(protocol)
    for name in _USERS[1:]:
        if (module := sys.modules.get(name)) is not None:
            module.__dict__["ssl"] = ssl


_load()
