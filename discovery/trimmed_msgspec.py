"""Imports msgspec without typing_extensions, which it needs on older Pythons only. Import this module before msgspec."""

from __future__ import annotations

from discovery.replaced_modules import replaced_modules

with replaced_modules({"typing_extensions": None}):
    import msgspec  # noqa: F401
