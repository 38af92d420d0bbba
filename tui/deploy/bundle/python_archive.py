"""The Python that is sent to a host: from uv's builds, or from a folder or an archive that the operator names.

Tests, headers, debug symbols, pip and Tk are left out, because no agent and no daemon needs them.
"""

import hashlib
import logging
import os
import re
import tarfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from agent.system.home import Home
from agent.system.install.interpreter import BUNDLED_MARKER
from discovery.errors import LocalError
from tui.deploy.bundle import elf
from tui.deploy.bundle.archives import Entry, write_tar
from tui.deploy.bundle.python_builds import Build, download, uv_setting
from tui.deploy.compile_code import can_compile_for, compile_modules, compiler_id
from tui.deploy.installer.host_facts import AGENT_PYTHON, STAMP, PythonRecord

logger = logging.getLogger(__name__)

TOP = "python"
LAYOUT = "use `bundled`, `system`, or a folder or .tar.gz that has python/bin/python3, as uv's builds do"
LEFT_OUT = re.compile(
    r"(.*/)?(tests?|idlelib|turtledemo|tkinter|ensurepip|lib2to3|pydoc_data|site-packages|__pycache__)/.*"
    r"|config-.*|lib-dynload/(_tkinter|_test|_ctypes_test|_?xx).*"
)
"""Files of the standard library that are not sent."""
RARELY_USED = re.compile(
    r"(_pyrepl|curses|dbm|multiprocessing|profiling|unittest|venv|wsgiref|xmlrpc|concurrent/interpreters)/.*"
    r"|encodings/(cp|mac_|iso|euc_|shift_|koi8).*"
    r"|(_pydatetime|_pydecimal|_pyio|bdb|doctest|ftplib|imaplib|mailbox|optparse|pdb|pickletools|pydoc|turtle)\.py"
)
"""Modules of the standard library that are sent without bytecode. Python compiles them if they are ever imported."""
KEPT = 6
"""Number of Python archives to keep in the cache on the operator's machine."""

type Files = Mapping[str, tuple[int, bytes | str]]
"""The files of a Python installation: relative path to (mode, content or symlink target)."""


class PythonTooOld(LocalError):
    """The Python that the operator has named is older than AGENT_PYTHON."""


def minor_version(number: str) -> tuple[int, int]:
    major, minor = number.split(".")[:2]
    return int(major), int(minor)


@dataclass(frozen=True)
class PythonArchive:
    """A trimmed Python interpreter, archived for upload to hosts with a given architecture and C library."""

    number: str
    """The Python version, such as 3.15.1."""
    arch: str
    libc: str
    digest: str
    path: Path

    @property
    def name(self) -> str:
        """Returns the name of the folder into which the host unpacks this Python."""
        return f"{self.number}-{self.digest}"

    @property
    def version(self) -> tuple[int, int]:
        return minor_version(self.number)


def bundled_python(build: Build, home: Home, say: Callable[[str], None]) -> PythonArchive:
    """Returns the upload archive for a Python build. Downloads and repacks the build unless it is cached."""
    store = _store(home)
    cached = _find_cached(store, _short_digest(build.sha256)) if build.sha256 else None
    if cached:
        logger.debug("Python %s for %s is cached", build.number, build.arch)
        return cached
    say(f"fetching Python {build.number} for {build.arch} (first time only)")
    cache = uv_setting("python_cache_dir")
    archive = download(build, Path(cache).expanduser() if cache else store)
    try:
        return python_from(archive, home)
    finally:
        if not cache:
            archive.unlink(missing_ok=True)


def python_from(source: Path, home: Home) -> PythonArchive:
    """Repacks the Python in a folder or .tar.gz for upload. Raises LocalError if `source` has no usable Python."""
    digest = hashlib.sha256()
    try:
        if source.is_dir():
            for name, mode, content in _files_of_folder(source):
                data = content if isinstance(content, bytes) else content.encode()
                digest.update(f"{name}\0{mode}\0{len(data)}\0".encode() + data)
        else:
            with source.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256")
        store = _store(home)
        short = _short_digest(digest.hexdigest())
        return _find_cached(store, short) or _pack(source, store, short)
    except tarfile.TarError as error:
        raise LocalError(f"{source}: not a .tar.gz ({error}); {LAYOUT}") from error
    except (OSError, EOFError) as error:
        raise LocalError(f"{source}: {getattr(error, 'strerror', None) or error}; {LAYOUT}") from error


def _store(home: Home) -> Path:
    return home.state / ".packages" / "python"


def _short_digest(source_digest: str) -> str:
    """Returns the hash that names an archive, given the hash of its source."""
    return hashlib.sha256(source_digest.encode() + compiler_id()).hexdigest()[:8]


def _find_cached(store: Path, digest: str) -> PythonArchive | None:
    """Returns the cached Python archive with the hash `digest`; None if there is no such archive."""
    for path in store.glob(f"*-{digest}.tar.gz"):
        number, arch, libc = path.name.removesuffix(f"-{digest}.tar.gz").split("-")
        path.touch()
        return PythonArchive(number, arch, libc, digest, path)
    return None


def _pack(source: Path, store: Path, digest: str) -> PythonArchive:
    """Validates the Python at `source`, and writes its trimmed archive into the cache folder `store`."""
    entries = _files_of_folder(source) if source.is_dir() else _files_of_archive(source)
    files = {name: (mode, content) for name, mode, content in entries}
    interpreter, binary = _find_interpreter(files)
    stdlib = _find_stdlib(files, interpreter)
    if binary is None or stdlib is None:
        raise LocalError(f"{source}: has no python/bin/python3 with its library; {LAYOUT}")
    arch = elf.architecture(binary)
    if arch is None:
        raise LocalError(f"{source}: its Python is not for Linux on {' or '.join(elf.MACHINES.values())}")
    number = _python_version(files, stdlib)
    version = minor_version(number)
    if version < AGENT_PYTHON:
        raise PythonTooOld(f"{source}: has Python {number}")
    libc = "musl" if b"/ld-musl-" in binary else "glibc"
    path = store / f"{number}-{arch}-{libc}-{digest}.tar.gz"
    sent = {}
    for name in sorted(_needed(files, stdlib)):
        mode, content = files[name]
        sent[name] = (mode, elf.without_debug_symbols(content) if isinstance(content, bytes) else content)
    if can_compile_for(version):
        sent |= _bytecode(sent, stdlib)
    # The marker comes last, so its presence on the host shows that the upload was complete.
    sent[BUNDLED_MARKER] = (0o644, b"")
    write_tar(path, ((f"{TOP}/{name}", *file) for name, file in sent.items()), keep=KEPT)
    return PythonArchive(number, arch, libc, digest, path)


def _find_interpreter(files: Files) -> tuple[str, bytes | None]:
    """Follows the symlinks from bin/python3. Returns the final path, and the file's content or None if missing."""
    name = "bin/python3"
    visited = set()
    while name in files and name not in visited:
        visited.add(name)
        _, content = files[name]
        if isinstance(content, bytes):
            return name, content
        name = os.path.normpath(PurePosixPath(name).parent / content)
    return name, None


def _find_stdlib(files: Files, interpreter: str) -> str | None:
    """Returns the standard library folder that is named after the interpreter, else that of the newest Python."""
    folders = [
        name.removesuffix("/os.py") for name in files if re.fullmatch(r"lib/python3\.\d+/os\.py", name)
    ]
    matching = f"lib/{PurePosixPath(interpreter).name}"
    if matching in folders:
        return matching
    return max(folders, key=lambda name: (len(name), name), default=None)  # 3.15 sorts after 3.9


def _python_version(files: Files, stdlib: str) -> str:
    """Returns the full Python version from patchlevel.h, else major.minor from the name of the `stdlib` folder."""
    _, header = files.get(f"include/{stdlib.removeprefix('lib/')}/patchlevel.h", (0, b""))
    if isinstance(header, bytes):
        exact = re.search(rb'define PY_VERSION\s+"(\d+\.\d+\.\d+)', header)
        if exact:
            return exact[1].decode()
    return stdlib.removeprefix("lib/python")


def _bytecode(files: Files, stdlib: str) -> Files:
    """Compiles the standard library."""
    sources = []
    for name, (_, content) in files.items():
        is_module = name.endswith(".py") and not RARELY_USED.fullmatch(name.removeprefix(f"{stdlib}/"))
        if is_module and isinstance(content, bytes):
            sources.append((name, content))
    return {name: (0o644, bytecode) for name, bytecode in compile_modules(sources, STAMP)}


def _needed(files: Files, library: str) -> list[str]:
    """Returns the files needed at run time: the interpreter, the standard library, and the shared libraries they use."""
    found = [name for name in files if re.fullmatch(r"bin/python(3(\.\d+)?)?", name)]
    for name in files:
        if name.startswith(f"{library}/") and not LEFT_OUT.fullmatch(name.removeprefix(f"{library}/")):
            found.append(name)
    shared = {name for name in files if re.fullmatch(r"lib/[^/]*\.so[^/]*", name)}
    for name in found:  # The list grows during the loop, which covers indirect dependencies.
        referenced = _referenced_libraries(files[name][1], shared)
        found += referenced
        shared -= referenced
    return found


def _referenced_libraries(content: bytes | str, libraries: set[str]) -> set[str]:
    """Returns the shared `libraries` whose file name occurs in an ELF binary (bytes) or a symlink target (str)."""
    names = {PurePosixPath(content).name} if isinstance(content, str) else elf.library_names(content)
    return libraries & {f"lib/{name}" for name in names}


def _files_of_folder(source: Path) -> Iterator[Entry]:
    """Yields the files of the Python installation in `source/python`, or in `source` if it has no such subfolder."""
    top = source / TOP if (source / TOP).is_dir() else source
    if not (top / "bin" / "python3").exists():
        raise LocalError(f"{source}: has no python/bin/python3; {LAYOUT}")
    # `top` may be a prefix such as /usr, of which only Python's own files are wanted.
    paths = [*top.glob("bin/python3*"), *top.glob("lib/*.so*"), *top.glob("include/python3.*/patchlevel.h")]
    for library in top.glob("lib/python3.*"):
        if library.resolve().name == library.name:  # skips aliases, such as conda's python3.1 for python3.15
            paths += library.rglob("*")
    for path in sorted(paths):
        name = path.relative_to(top).as_posix()
        if path.is_symlink():
            yield name, 0o755, str(path.readlink())
        elif path.is_file():
            yield name, path.stat().st_mode, path.read_bytes()


def _files_of_archive(source: Path) -> Iterator[Entry]:
    with tarfile.open(source, "r:*") as archive:
        for entry in archive:
            parts = [part for part in entry.name.split("/") if part != "."]
            name = "/".join(parts[1:])
            if parts[:1] != [TOP] or not name or ".." in parts:
                continue
            if entry.issym():
                yield name, 0o755, entry.linkname
            elif entry.isreg() or entry.islnk():
                file = archive.extractfile(entry)
                if file is not None:
                    yield name, entry.mode, file.read()


@dataclass(frozen=True)
class HostPython:
    """The Python interpreter that a host's agent runs on: uploaded by `qd deploy` (`bundled`), or the system's."""

    number: str
    """The Python version, such as 3.15.1."""
    path: str
    """Path of the interpreter on the host."""
    bundled: bool
    archive: PythonArchive | None = None
    """The archive to upload if the host doesn't have this Python yet."""

    @property
    def version(self) -> tuple[int, int]:
        return minor_version(self.number)

    @property
    def name(self) -> str:
        """Returns the folder name of an uploaded Python; an empty string for the system's Python."""
        return PurePosixPath(self.path).parents[1].name if self.bundled else ""

    def record(self) -> PythonRecord:
        return {"path": self.path, "version": [*self.version], "number": self.number, "bundled": self.bundled}
