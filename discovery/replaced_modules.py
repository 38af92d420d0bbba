"""Hides modules from a library while it is imported, so that it takes less memory and starts faster."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping
from types import ModuleType


@contextlib.contextmanager
def replaced_modules(replacements: Mapping[str, ModuleType | None]) -> Iterator[None]:
    """Makes each import of these names return its replacement, or raise ImportError for None. Modules that are loaded
    already stay as they are. Afterwards the real modules can be imported."""
    replaced = {name: module for name, module in replacements.items() if name not in sys.modules}
    sys.modules.update(replaced)  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name in replaced:
            sys.modules.pop(name, None)
