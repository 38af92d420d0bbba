"""Runs a daemon class as a program: `python -P -m agent.daemons.class_main ENTRY_POINT [--requirements]`.

The supervisor starts this module for every daemon whose spec has `entry_point`. With `--requirements`, the program
prints the class's resource requirements as JSON and exits. The supervisor reads them before it starts the daemon.
"""

import asyncio
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from importlib.metadata import entry_points
from typing import Any

import msgspec

from agent.daemons.daemon_api import overrides
from agent.daemons.daemon_runner import DaemonRunner

ENTRY_POINT_GROUP = "quarterdeck.daemons"
CHECK_INTERVAL_S = 2.0
CLOCK_TICK_NS = 10_000_000
"""Resolution of file timestamps. A file may have been written this much later than its mtime says."""


class EntryPointMissing(Exception):
    """Raised when no installed package has a usable entry point of that name."""


class CodeFiles:
    """Detects whether the source files of imported modules have changed on disk."""

    def __init__(self, modules: Iterable[str], import_began_ns: int) -> None:
        self._checked_at = time.monotonic()
        self._changed = False
        self._stamps: dict[str, tuple[int, int, int] | None] = {}
        for module in modules:
            path = getattr(sys.modules.get(module), "__file__", None)
            if not path:
                continue
            stamp = _file_stamp(path)
            self._stamps[path] = stamp
            if stamp is None:
                continue
            _inode, _size, mtime_ns = stamp
            if mtime_ns > import_began_ns - CLOCK_TICK_NS:
                self._changed = True  # written during the import, so either version may have been loaded

    def changed(self) -> bool:
        """Returns True if any file has changed since its import. Checks the disk at most every 2 s."""
        if not self._changed and time.monotonic() - self._checked_at >= CHECK_INTERVAL_S:
            self._changed = any(_file_stamp(path) != stamp for path, stamp in self._stamps.items())
            self._checked_at = time.monotonic()
        return self._changed


def load_class(entry_point: str) -> tuple[Callable[[], Any], CodeFiles]:
    """Imports an entry point. Returns its class or factory, and the source files that the import loaded.

    The files exclude the standard library and the SDK's dependencies, which `qd update` covers. Raises
    EntryPointMissing, or any exception of the import.
    """
    entry = next(iter(entry_points(group=ENTRY_POINT_GROUP, name=entry_point)), None)
    if entry is None:
        raise EntryPointMissing(f"not found in {ENTRY_POINT_GROUP}; install its package")
    # This program has already imported Quarterdeck's packages of these names.
    if entry.module in ("agent", "discovery"):
        raise EntryPointMissing(
            f"its module {entry.module} has the name of a package of Quarterdeck; rename the module"
        )

    loaded = set(sys.modules)
    began_ns = time.time_ns()
    packages = {name.partition(".")[0] for name in loaded} | sys.stdlib_module_names
    # Bytecode files store the source's mtime in whole seconds, so they would hide a second change within a second.
    previous_setting = sys.dont_write_bytecode
    sys.dont_write_bytecode = True
    try:
        daemon_class = entry.load()
    finally:
        sys.dont_write_bytecode = previous_setting
    new_modules = [name for name in set(sys.modules) - loaded if name.partition(".")[0] not in packages]
    return daemon_class, CodeFiles(new_modules, began_ns)


def _file_stamp(path: str) -> tuple[int, int, int] | None:
    """Returns a file's (inode, size, mtime in nanoseconds), or None if the file is gone."""
    try:
        info = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return info.st_ino, info.st_size, info.st_mtime_ns


def main(entry_point: str, *options: str) -> int | str | None:
    """Runs the daemon until it exits, and returns the argument for `sys.exit`."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # so the log shows each line at once
    try:
        make_daemon, files = load_class(entry_point)
    except BaseException as error:
        return _print_error(entry_point, error)

    async def run() -> int | str | None:
        try:
            if "--requirements" in options:
                print("\n" + msgspec.json.encode(_requirements(make_daemon)).decode())
                return 0
            daemon = make_daemon()
        except BaseException as error:
            return _print_error(entry_point, error)
        runner = DaemonRunner(daemon, files.changed)
        status = await runner.run()
        return status if runner.system_exit is None else runner.system_exit.code

    return asyncio.run(run())


def _requirements(make_daemon: Callable[[], Any]) -> Any:
    """Returns the daemon's resource requirements. A class is instantiated only if it overrides `requirements`."""
    if isinstance(make_daemon, type) and not overrides(make_daemon, "requirements"):
        return {}
    return getattr(make_daemon(), "requirements", dict)()


def _print_error(entry_point: str, error: BaseException) -> int:
    """Prints why the daemon can't start, and returns exit status 1. The supervisor reports the last line."""
    text = " ".join(str(error).split())
    if not isinstance(error, EntryPointMissing):
        traceback.print_exception(error)
        text = f"{type(error).__name__}: {text}" if text else type(error).__name__
    print(f"entry point {entry_point}: {text}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
