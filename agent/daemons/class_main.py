"""Runs a daemon class as a program: `python -P -m agent.daemons.class_main ENTRY_POINT [--requirements]`.

The supervisor starts this module for every daemon whose spec has `entry_point`. With `--requirements` the program
prints the class's requirements as JSON and ends, so that the supervisor knows them before the start.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import msgspec

from agent.daemons.daemon_api import overrides
from agent.daemons.daemon_runner import DaemonRunner

ENTRY_POINT_GROUP = "quarterdeck.daemons"
CHECK_INTERVAL_S = 2.0
CLOCK_TICK_NS = 10_000_000
"""File times are those of the kernel's last clock tick: a file may be newer than its time by this much."""


class EntryPointMissing(Exception):
    """Raised when no installed package has an entry point of that name."""


class CodeFiles:
    """The files of imported modules, compared with the disk."""

    def __init__(self, modules: Iterable[str], import_began_ns: int) -> None:
        self._checked_at = time.monotonic()
        self._changed = False
        self._stamps: dict[str, tuple[int, int, int] | None] = {}
        for module in modules:
            if path := getattr(sys.modules.get(module), "__file__", None):
                stamp = _stamp(path)
                if stamp is not None and stamp[2] > import_began_ns - CLOCK_TICK_NS:
                    self._changed = True  # written during the import: which version was read is unknown
                self._stamps[path] = stamp

    def changed(self) -> bool:
        """Returns True once a file is no longer the one that was imported. Looks at the disk every 2 s at most."""
        if not self._changed and time.monotonic() - self._checked_at >= CHECK_INTERVAL_S:
            self._changed = any(_stamp(path) != stamp for path, stamp in self._stamps.items())
            self._checked_at = time.monotonic()
        return self._changed


def load_class(entry_point: str) -> tuple[Callable[[], Any], CodeFiles]:
    """Imports the class (or factory) that an entry point names. Returns it, and the files that were imported for it.

    Files of Python's own library and of packages that the SDK uses are left out: `qd update` looks after those.
    Raises EntryPointMissing, and whatever the import raises."""
    target = next(_targets(entry_point), None)
    if target is None:
        raise EntryPointMissing(f"not found in {ENTRY_POINT_GROUP}; install its package")
    loaded, began_ns = set(sys.modules), time.time_ns()
    packages = {name.partition(".")[0] for name in loaded} | sys.stdlib_module_names
    # Bytecode files know the source's time in whole seconds only: two changes within a second would be one.
    write_bytecode, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    try:
        daemon_class = resolve_name(target)
    finally:
        sys.dont_write_bytecode = write_bytecode
    new = [name for name in set(sys.modules) - loaded if name.partition(".")[0] not in packages]
    return daemon_class, CodeFiles(new, began_ns)


def _targets(entry_point: str) -> Iterator[str]:
    """Yields `module:class` of each entry point of that name.

    Reads the files of installed packages itself, because `importlib.metadata` takes 2 MB of memory. That module is
    asked only about packages that are no folders, such as zip files."""
    for folder in sys.path:
        for path in sorted(Path(folder or ".").glob("*.*-info/entry_points.txt")):
            try:
                lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
            except OSError:
                continue
            section = ""
            for line in lines:
                name, equals, target = map(str.strip, line.partition("="))
                if name.startswith("["):
                    section = name
                elif equals and (section, name) == (f"[{ENTRY_POINT_GROUP}]", entry_point):
                    yield target.partition("[")[
                        0
                    ].strip()  # in brackets: the extras of the package that it needs
    import importlib.metadata

    for found in importlib.metadata.entry_points(group=ENTRY_POINT_GROUP, name=entry_point):
        yield f"{found.module}:{found.attr}"


def _stamp(path: str) -> tuple[int, int, int] | None:
    """Returns inode, size and time of change; None when the file is gone."""
    try:
        info = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return info.st_ino, info.st_size, info.st_mtime_ns


def main(entry_point: str, *options: str) -> int | str | None:
    """Runs the class to its end and returns the exit status, in the forms that `sys.exit` takes."""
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
    """Returns what the class requires of a node. A class without `requirements` of its own isn't instantiated."""
    if isinstance(make_daemon, type) and not overrides(make_daemon, "requirements"):
        return {}
    return getattr(make_daemon(), "requirements", dict)()


def _print_error(entry_point: str, error: BaseException) -> int:
    """Prints why the class can't run. The supervisor shows people the last line."""
    text = " ".join(str(error).split())
    if not isinstance(error, EntryPointMissing):
        traceback.print_exception(error)
        text = f"{type(error).__name__}: {text}" if text else type(error).__name__
    print(f"entry point {entry_point}: {text}", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
