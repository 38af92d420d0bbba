"""Lets a daemon use the SDK although one of its files is named like a package of Quarterdeck, such as `agent.py`."""

import contextlib
import sys
from collections.abc import Collection, Iterator
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

PACKAGES = ("agent", "discovery", "tui")
ROOT = Path(__file__).parents[1]
"""The folder that contains Quarterdeck's packages."""

_hidden_modules: dict[str, ModuleType] = {}
"""Quarterdeck's modules whose names clash with the daemon's. A later block reuses them, so no class exists twice."""


@contextlib.contextmanager
def own_packages() -> Iterator[None]:
    """Makes the imports in the block find Quarterdeck's packages. Afterwards, a clashing name is the daemon's again.

    The SDK therefore must not import these packages outside such a block.
    """
    clashes = [name for name in PACKAGES if _is_shadowed(name)]
    if not clashes:
        yield
        return
    daemon_modules = _unload(clashes)
    sys.modules.update(_hidden_modules)
    sys.path.insert(0, str(ROOT))
    try:
        yield
    finally:
        sys.path.remove(str(ROOT))
        _hidden_modules.update(_unload(clashes))
        sys.modules.update(daemon_modules)


def _is_shadowed(package: str) -> bool:
    """Returns True if importing this name gives a module that isn't Quarterdeck's."""
    spec = sys.modules[package].__spec__ if package in sys.modules else PathFinder.find_spec(package)
    if spec is None or spec.origin is None:
        return False
    return Path(spec.origin).parent.resolve() != (ROOT / package).resolve()


def _unload(packages: Collection[str]) -> dict[str, ModuleType]:
    """Removes the packages and their submodules from `sys.modules`, and returns them."""
    names = [name for name in sys.modules if name.partition(".")[0] in packages]
    return {name: sys.modules.pop(name) for name in names}
