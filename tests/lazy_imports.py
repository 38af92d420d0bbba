"""Finds the product's lazy imports, and makes `monkeypatch.setattr` follow them.

A lazy name is bound at its first use. If a test has replaced the original at that moment, the name would keep the stub for
all later tests. If the name is already bound, it would miss the stub.
"""

import functools
import importlib
import pkgutil
import re
from collections import defaultdict
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("agent", "discovery", "tui")
LAZY_FROM = re.compile(r"^lazy from (\S+) import (\([^)]*\)|.*)", re.MULTILINE)


@functools.cache
def importers() -> dict[tuple[str, str], list[tuple[str, str]]]:
    """Maps each lazily imported (module, name) to the importing modules and the names that they use for it."""
    found = defaultdict(list)
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            importer = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            for origin, names in LAZY_FROM.findall(path.read_text()):
                for name, alias in re.findall(r"(\w+)(?: as (\w+))?", re.sub("#.*", "", names)):
                    found[origin, name].append((importer, alias or name))
    return dict(found)


def follow_in_patches() -> None:
    real_setattr = pytest.MonkeyPatch.setattr

    def setattr_everywhere(patches, target, name, *value, **options):
        if isinstance(target, str):
            owner, _, attribute = target.rpartition(".")
            target, name, value = pkgutil.resolve_name(owner), attribute, (name,)
        if isinstance(target, ModuleType):
            for importer, alias in importers().get((target.__name__, name), ()):
                real_setattr(patches, importlib.import_module(importer), alias, *value)
        real_setattr(patches, target, name, *value, **options)

    pytest.MonkeyPatch.setattr = setattr_everywhere
