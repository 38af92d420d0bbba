"""Stores the compiled modules of one build in a single file, and imports from that file.

An agent imports many modules lazily. By then an upgrade may have replaced the sources, and modules of two builds are
incompatible. The archive is opened at startup, so an upgrade doesn't affect it. It also speeds up the start, which
would otherwise open hundreds of files. For that reason it includes the libraries that every agent loads, and `qd` and
the helper processes use it too.

Modules are compiled with the flags of the process that writes the archive. `qd deploy` uses `-OO` and omits the column
numbers of tracebacks, which saves 3 MB per agent. Only such an archive is compressed: decompression takes an eighth of
a short command's time, which matters more than disk space on an operator's machine.

This module is imported before the archived libraries, so it imports only modules that Python has already loaded.
"""

# ruff: noqa: PTH120

from __future__ import annotations

import marshal
import os
import sys
import zlib
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from types import CodeType, ModuleType
    from typing import IO

FILE = f"{os.path.dirname(__file__)}/__pycache__/modules.{sys.implementation.cache_tag}"
"""Path of the archive, next to Python's own bytecode files."""
_PACKAGES = (
    "asyncssh",
    "click",
    "cryptography",
    "dbus_fast",
    "h11",
    "ifaddr",
    "msgspec",
    "psutil",
    "typing_extensions",
    "zeroconf",
)
LIBRARIES = sys.stdlib_module_names.union(_PACKAGES)
_COMPATIBILITY_TAG = (sys.version, __file__, "length prefixes")
"""The Python version, installation path and file format. An archive with a different tag is ignored."""
_LENGTH_BYTES = 4
_COMPRESSION_LEVEL = 6
"""Shrinks the archive to 40 %. That also saves page cache, which systemd counts as the agent's memory."""


class _Archive:
    """An import finder and loader for the archived modules.

    Other modules are left to Python's default finders. Tracebacks still read their lines from the source files.
    """

    def __init__(
        self,
        fd: int,
        label: tuple[str, str],
        paths: dict[str, str],
        offsets: dict[str, int],
        is_compressed: bool,
    ) -> None:
        self._fd = fd
        self._is_compressed = is_compressed
        self.label = label
        self._paths = paths
        """The source path of each module, by name."""
        self._offsets = offsets
        """The position of each module in the archive. Two dicts take less memory than a tuple per module."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self._paths:
            return None
        source = self._paths[name]
        # This process may have a different `sys.path` from the process that wrote the archive.
        if path is None:
            default_spec = PathFinder.find_spec(name)
            if default_spec is None or default_spec.origin != source:
                return None
        elif not any(source.startswith(f"{folder}/") for folder in path):
            return None
        spec = ModuleSpec(name, self, origin=source)  # type: ignore[arg-type]
        if source.endswith("/__init__.py"):
            spec.submodule_search_locations = [os.path.dirname(source)]
        spec.has_location = True
        spec.cached = FILE
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        """Returns None, which selects Python's default module creation."""

    def get_code(self, name: str) -> CodeType:
        offset = self._offsets[name]
        size = int.from_bytes(os.pread(self._fd, _LENGTH_BYTES, offset), "big")
        data = os.pread(self._fd, size, offset + _LENGTH_BYTES)
        if self._is_compressed:
            data = zlib.decompress(data)
        code: CodeType = marshal.loads(data)
        return code

    def exec_module(self, module: ModuleType) -> None:
        exec(self.get_code(module.__name__), module.__dict__)


def open_archive(file: str = FILE, wanted: tuple[str, str] | None = None) -> None:
    """Makes this process import modules from the archive of compiled modules in `file`.

    `wanted` is the (cache key, build fingerprint) that the archive must have; None accepts any. Does nothing if such an
    archive is already open, or if the file is missing, outdated or doesn't match.
    """
    if label() is not None and wanted in (None, label()):
        return
    try:
        fd = os.open(file, os.O_RDONLY)
    except OSError:
        return
    if not _install_finder(fd, wanted):
        os.close(fd)


def label() -> tuple[str, str] | None:
    """Returns the open archive's (cache key, build fingerprint), or None if no archive is open."""
    return next((finder.label for finder in sys.meta_path if isinstance(finder, _Archive)), None)


def _install_finder(fd: int, wanted: tuple[str, str] | None = None) -> bool:
    """Adds an importer for the open module archive `fd` to `sys.meta_path`, and returns True on success.

    Returns False if the archive is damaged or outdated, or if `wanted` is set and differs from the archive's (cache
    key, build fingerprint).
    """
    try:
        # The file holds the modules, each preceded by its length, then the index, and then the length of the index.
        end = os.fstat(fd).st_size - _LENGTH_BYTES
        length = int.from_bytes(os.pread(fd, _LENGTH_BYTES, end), "big")
        compatibility_tag, stored_label, stamps, paths, offsets, is_compressed = marshal.loads(
            os.pread(fd, length, end - length)
        )
        if compatibility_tag != _COMPATIBILITY_TAG or wanted not in (None, stored_label):
            return False
        if stamps != _stamps(paths.values()):
            return False
    except (OSError, ValueError, EOFError, TypeError):
        return False
    sys.meta_path.insert(0, _Archive(fd, stored_label, paths, offsets, is_compressed))
    return True


def _stamps(paths: Iterable[str]) -> bytes:
    return b"".join(b"%x %x\n" % (stat.st_mtime_ns, stat.st_size) for stat in map(os.stat, paths))


def loaded_libraries() -> list[tuple[str, str]]:
    """Returns (name, source path) of each module of LIBRARIES that this process has imported."""
    specs = [getattr(module, "__dict__", {}).get("__spec__") for module in list(sys.modules.values())]
    return [
        (spec.name, str(spec.origin))
        for spec in specs
        if isinstance(spec, ModuleSpec)
        and isinstance(spec.loader, SourceFileLoader | _Archive)
        and spec.name.partition(".")[0] in LIBRARIES
    ]


def write_archive(
    label: tuple[str, str],
    sources: Iterable[tuple[str, str]],
    is_current: Callable[[], bool],
    file: str = FILE,
) -> None:
    """Compiles `sources`, which are (module name, path), into one archive that this process then imports from.

    `label` is the (cache key, build fingerprint) to store. Loaded libraries are archived too, unless `file` can't be
    created and a private temporary file is used instead. The archive is discarded if `is_current()` returns False after
    the modules were read. Raises OSError or SyntaxError if a module can't be archived.
    """
    import tempfile
    from pathlib import Path

    is_compressed = sys.flags.optimize > 0  # as on a deployed host

    def write(out: IO[bytes], paths: dict[str, str]) -> bool:
        stamps = _stamps(paths.values())
        # Interning lets the index share these strings with the loaded modules.
        paths = {sys.intern(name): sys.intern(path) for name, path in paths.items()}
        offsets: dict[str, int] = {}
        for name, path in paths.items():
            code = SourceFileLoader(name, path).get_code(name)
            data = marshal.dumps(code)
            if is_compressed:
                data = zlib.compress(data, _COMPRESSION_LEVEL)
            offsets[name] = out.tell()
            out.write(len(data).to_bytes(_LENGTH_BYTES, "big") + data)
        index = marshal.dumps((_COMPATIBILITY_TAG, label, stamps, paths, offsets, is_compressed))
        out.write(index + len(index).to_bytes(_LENGTH_BYTES, "big"))
        out.flush()
        return is_current() and _install_finder(os.dup(out.fileno()))

    folder, name = os.path.split(file)
    try:
        if sys.pycache_prefix:  # then Python has not made the folder
            Path(folder).mkdir(exist_ok=True)
        new_file = tempfile.NamedTemporaryFile(dir=folder, prefix=name, delete=False)  # noqa: SIM115
    except OSError:
        with tempfile.TemporaryFile(dir="/var/tmp") as private_file:  # /tmp is memory on many hosts
            write(private_file, dict(sources))
        return
    with new_file:
        try:
            if write(new_file, dict([*sources, *loaded_libraries()])):
                os.fsync(new_file.fileno())
                Path(new_file.name).chmod(0o644)
                Path(new_file.name).replace(file)
        finally:
            Path(new_file.name).unlink(missing_ok=True)
