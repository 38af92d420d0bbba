"""Writes the agent's bytecode in advance: `python -Xno_debug_ranges -m tui.deploy.compile_code [PREVIOUS]`.

An agent that compiles its own modules starts slowly and keeps 5 MB more memory, and a read-only agent can't store the
result. This program runs as root, so it never reads the agent's home.

PREVIOUS is the folder of another installed version, whose bytecode is reused for unchanged files. Python can't recognize
those, because it compares only size and time, and all deployed files have the same time. Each package therefore lists
the fingerprints of the bytecode that this program wrote.
"""

import hashlib
import importlib
import importlib.util
import py_compile
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

OPTIMIZED_PACKAGES = (
    *("agent", "discovery"),
    *("asyncssh", "click", "cryptography", "dbus_fast", "h11", "ifaddr", "msgspec", "psutil", "zeroconf"),
)
"""The packages that an agent loads. They are compiled as by `-OO`: without docstrings and `assert`."""
AGENT_MODULES = (
    *("agent.node.command", "agent.node.node", "psutil", "zeroconf.asyncio", "dbus_fast.aio", "h11"),
    *("http", "encodings.idna", "concurrent.futures.thread"),
)
"""Importing these modules makes Python compile the parts of its standard library that an agent needs."""
FINGERPRINTS = "__pycache__/fingerprints"


def compile_package(folder: Path, optimize: int) -> None:
    """Compiles a package's modules that have no bytecode yet.

    The files have no `.opt-2` suffix, so that the agent, its helper processes and `qd` all use them without a flag.
    """
    for source, bytecode in _uncompiled(folder):
        if py_compile.compile(str(source), str(bytecode), optimize=optimize):
            _record(folder, _fingerprint(source, bytecode, optimize))


def reuse_bytecode(folder: Path, optimize: int, previous: Path) -> None:
    """Hard-links the bytecode of unchanged modules from `previous`, the same package in another version.

    Such bytecode names the previous version's source file, which Python corrects on import.
    """
    with suppress(OSError):  # The previous version has no fingerprints, or the file system has no links.
        reusable = set((previous / FINGERPRINTS).read_bytes().split())
        for source, bytecode in _uncompiled(folder):
            old = previous / bytecode.relative_to(folder)
            if old.exists() and (fingerprint := _fingerprint(source, old, optimize)) in reusable:
                bytecode.parent.mkdir(exist_ok=True)
                bytecode.hardlink_to(old)
                _record(folder, fingerprint)


def _uncompiled(folder: Path) -> list[tuple[Path, Path]]:
    """Returns the source file and the bytecode's path for each module that has no bytecode."""
    modules = ((each, Path(importlib.util.cache_from_source(str(each)))) for each in folder.rglob("*.py"))
    return [(source, bytecode) for source, bytecode in modules if not bytecode.exists()]


def _fingerprint(source: Path, bytecode: Path, optimize: int) -> bytes:
    """Returns a hash of bytecode and all of its inputs. It changes with the compiler, the source, or any damage."""
    stat = source.stat()
    inputs = (sys.version, sys._xoptions, optimize, int(stat.st_mtime), stat.st_size)
    content = repr(inputs).encode() + source.read_bytes() + bytecode.read_bytes()
    return hashlib.sha256(content).hexdigest().encode()


def _record(folder: Path, fingerprint: bytes) -> None:
    file = folder / FINGERPRINTS
    file.parent.mkdir(exist_ok=True)
    with file.open("ab") as lines:
        lines.write(fingerprint + b"\n")


def main() -> None:
    # The docstrings of `tui` are the help of `qd`.
    for package, optimize in {**dict.fromkeys(OPTIMIZED_PACKAGES, 2), "tui": 0}.items():
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            continue
        folder = Path(spec.origin).parent
        for version in sys.argv[1:]:
            reuse_bytecode(
                folder, optimize, Path(sysconfig.get_path("purelib", "venv", {"base": version}), package)
            )
        compile_package(folder, optimize)
    for module in AGENT_MODULES:
        importlib.import_module(module)


if __name__ == "__main__":
    main()
