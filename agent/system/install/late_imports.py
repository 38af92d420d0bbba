"""Keeps an agent's late imports working after pip, uv or Git has replaced its files in place.

Modules of two builds are incompatible, and the agent keeps running until `qd update`. So it copies the modules that it
hasn't loaded yet, and imports them from that copy.
"""

import contextlib
import importlib.util
import logging
import shutil
import sys
from pathlib import Path

from agent.system.install import build_id
from agent.system.install.version_folder import current_link
from agent.system.platform import container_paths

logger = logging.getLogger(__name__)

AGENT_PACKAGES = ("agent", "discovery")
FREE_MIN_BYTES = 256 * 2**20
"""Free space below which no copy is made. The copy takes about 9 MB, and must not crowd out the journal."""


def protect_late_imports(folder: Path) -> None:
    """Copies the modules that aren't loaded yet to `folder`, and makes later imports use them. Does blocking I/O.

    If the disk is nearly full or the code has already changed, the agent keeps importing from the installed files.
    """
    shutil.rmtree(folder, ignore_errors=True)
    if current_link() is not None or Path(sys.prefix).is_relative_to(container_paths.CODE):
        return  # an upgrade doesn't change these files while the agent runs
    try:
        if shutil.disk_usage(folder.parent).free < FREE_MIN_BYTES:
            logger.debug("the disk has too little room for a copy of the modules")
            return
        folder.mkdir(mode=0o700)  # fails if anything is left, so that no foreign file is imported
        _copy_unloaded_modules(folder)
    except OSError as error:
        logger.debug("copying the modules for late imports failed: %s", error.strerror)
        shutil.rmtree(folder, ignore_errors=True)
        return
    if build_id.is_unchanged():
        _search_first_in(folder)
        logger.debug("late imports use the copy of the modules")


def _search_first_in(folder: Path) -> None:
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in AGENT_PACKAGES and hasattr(module, "__path__"):
            module.__path__ = [str(folder / name.replace(".", "/")), *module.__path__]


def _copy_unloaded_modules(folder: Path) -> None:
    for name, source in build_id.sources():
        module = name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        if module in sys.modules or module.partition(".")[0] not in AGENT_PACKAGES:
            continue
        copy = folder / name
        bytecode = Path(importlib.util.cache_from_source(str(copy)))
        (copy.parent / "__pycache__").mkdir(parents=True, exist_ok=True)
        shutil.copy2(source, copy)  # with the mtime, so that the bytecode stays valid
        with contextlib.suppress(FileNotFoundError):
            shutil.copy2(importlib.util.cache_from_source(source), bytecode)
