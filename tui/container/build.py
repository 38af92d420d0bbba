"""Assembles the files of the container image. The Containerfile runs `python3 -m tui.container.build ROOT` in the sources.

The result has a Python that needs no library of the host: it includes the base image's loader and C library, and works
in any folder. This module runs before any package is installed, so it uses only the standard library.
"""

import os
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import tempfile
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path

from agent.system.platform.container_paths import CODE, PYTHON

PREFIX = "opt/quarterdeck"
PYTHON_SCRIPT = """\
#!/bin/sh
prefix=${0%/bin/*}
exec "$prefix/loader/python3" --library-path "$prefix/lib" --argv0 "$0" "$prefix/bin/interpreter" "$@"
"""
"""Starts Python through the image's loader, whose file name becomes the process name. Unlike LD_LIBRARY_PATH, these
options don't affect the host's programs. `--argv0` makes this script `sys.executable`, which helper processes use."""
QD_SCRIPT = f"""\
#!/bin/sh
exec /{PREFIX}/bin/python3 -I -m tui.container.entry qd "$@"
"""
UNUSED_STDLIB = (
    *("site-packages", "__pycache__", "config-*", "ensurepip", "test", "tests", "_test*"),
    *("idlelib", "tkinter", "_tkinter*", "turtledemo"),
)
RUNTIME_LIBRARIES = ("libnss_*.so.2", "libresolv.so.2", "libgcc_s.so.1")
"""Libraries that glibc loads on demand, so that no file lists them as dependencies."""


def locked_requirements(lock: str) -> list[tuple[str, str]]:
    """Returns (package name, line with version and hashes) for each entry of requirements.txt."""
    lines = lock.replace("\\\n", " ").splitlines()
    return [(line.partition("==")[0], line) for line in lines if line[:1].isalnum()]


def _pip(*arguments: str | Path) -> None:
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-cache-dir"]
    subprocess.run([*pip, *arguments], check=True, env={**os.environ, "PIP_ROOT_USER_ACTION": "ignore"})


def _install_files(target: Path, *arguments: str | Path) -> None:
    _pip("install", "--no-index", "--no-deps", "--no-compile", "--target", target, *arguments)
    shutil.rmtree(target / "bin", ignore_errors=True)  # these scripts would start the base image's Python


def _install_locked(wanted: Sequence[str], target: Path) -> None:
    """Installs packages and their dependencies, with the versions and hashes of requirements.txt.

    That file also lists the build backend, so a download first determines which entries are needed.
    """
    locked = locked_requirements(Path("requirements.txt").read_text())
    with tempfile.TemporaryDirectory() as folder:
        versions = Path(folder, "versions.txt")
        versions.write_text("\n".join(line.partition("--hash")[0] for _, line in locked))
        _pip("download", "--only-binary=:all:", "--constraint", versions, "--dest", folder, *wanted)

        needed = {
            re.sub("[_.]", "-", wheel.name.partition("-")[0]).lower() for wheel in Path(folder).glob("*.whl")
        }
        unlocked = needed - {name for name, _ in locked}
        if unlocked:
            sys.exit(f"requirements.txt: lacks {', '.join(sorted(unlocked))}; run `make lock`")
        hashes = Path(folder, "hashes.txt")
        hashes.write_text("\n".join(line for name, line in locked if name in needed))
        _install_files(target, "--require-hashes", "--find-links", folder, "--requirement", hashes)


def _install_packages(target: Path) -> None:
    """Installs Quarterdeck from the current folder, and its dependencies."""
    pyproject = tomllib.loads(Path("pyproject.toml").read_text())
    _install_locked(pyproject["project"]["dependencies"], target)
    with tempfile.TemporaryDirectory() as folder:
        _install_locked(pyproject["build-system"]["requires"], Path(folder))
        command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder]
        subprocess.run(command, check=True, env={**os.environ, "PYTHONPATH": folder})
        _install_files(target, *Path(folder).glob("*.whl"))


def _own_loader() -> Path:
    """Returns the dynamic loader of this process."""
    match = re.search(r"/\S*/ld-linux\S*", Path("/proc/self/maps").read_text())
    if match is None:
        sys.exit("base image: has no recent glibc; use one such as python:3.15-slim")
    return Path(match[0])


def needed_libraries(binary: Path) -> list[Path]:
    """Returns the shared libraries that a program or library loads, as `ldd` does."""
    env = {**os.environ, "LD_TRACE_LOADED_OBJECTS": "1"}
    listing = subprocess.run([_own_loader(), binary], env=env, capture_output=True, text=True).stdout
    return [Path(path) for path in re.findall(r"=> (/\S+)", listing)]


def _copy_python(prefix: Path) -> None:
    """Copies this Python to `prefix`, with the shared libraries that Python and the packages in `prefix` need."""
    interpreter = Path(sys.executable).resolve()
    stdlib = Path(sysconfig.get_path("stdlib"))
    loader = _own_loader()
    is_unused = shutil.ignore_patterns(*UNUSED_STDLIB)
    extensions = [path for path in stdlib.glob("lib-dynload/*.so") if not is_unused("", [path.name])]
    on_demand = [path for pattern in RUNTIME_LIBRARIES for path in loader.parent.glob(pattern)]

    libraries = {path.name: path for path in on_demand}
    # If two libraries have the same name, the last one wins, which is the one that Python was built for.
    for binary in (*on_demand, *prefix.rglob("*.so"), *extensions, interpreter):
        libraries |= {path.name: path for path in needed_libraries(binary) if not path.is_relative_to(prefix)}

    shutil.copytree(stdlib, prefix / sys.platlibdir / stdlib.name, ignore=is_unused, dirs_exist_ok=True)
    for folder in ("bin", "lib", "loader"):
        (prefix / folder).mkdir(exist_ok=True)
    for library in libraries.values():
        shutil.copy(library, prefix / "lib")
    shutil.copy(loader, prefix / "loader/python3")
    shutil.copy(interpreter, prefix / "bin/interpreter")
    _write_script(prefix / "bin/python3", PYTHON_SCRIPT)


def _write_script(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def _compile(prefix: Path) -> None:
    """Compiles the code to bytecode in advance, because the agent can't write to its code folder."""
    # Bytecode is valid only for the same file times, so they must survive in an image layer.
    now_s = int(time.time())
    for source in prefix.rglob("*.py"):
        os.utime(source, (now_s, now_s))
    CODE.parent.mkdir(parents=True)
    CODE.symlink_to(prefix)
    subprocess.run([PYTHON, "-I", "-m", "tui.deploy.compile_code"], check=True)
    subprocess.run([PYTHON, "-I", "-m", "compileall", "-q", prefix], check=True)


def build(root: Path) -> None:
    """Fills `root` with the files that the image adds to its base."""
    os.umask(0o022)
    prefix = root / PREFIX
    _install_packages(Path(site.getsitepackages([str(prefix)])[0]))
    _copy_python(prefix)
    _compile(prefix)
    _write_script(root / "usr/local/bin/qd", QD_SCRIPT)


if __name__ == "__main__":
    try:
        build(Path(sys.argv[1]))
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # the program has printed the cause
