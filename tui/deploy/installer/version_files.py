"""Unpacks versions of Quarterdeck on a host, and removes unused versions and Pythons.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import io
import marshal
import os
import shlex
import shutil
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from tui.deploy.installer.agent_service import read_json, run_command
from tui.deploy.installer.host_facts import (
    LIBRARIES,
    STAMP,
    Libraries,
    damaged_file,
    fallback_ca_file,
    write_checksums,
)
from tui.deploy.installer.host_order import InstallError
from tui.deploy.installer.installation import Installation

SHEBANG_MAX = 120
"""Longest interpreter path that every kernel accepts in a `#!` line."""
OWN_PYTHON = """
import io
import marshal
import zlib
from collections.abc import Iterator
import os
import sys

PYTHON = {python!a}
if sys.executable != PYTHON:
    os.execv(PYTHON, [PYTHON, *sys.argv])
"""
COMPILE_TIMEOUT_S = 300.0
READ_BYTES = 2**18
FULL_BYTES = 2**20
"""A disk counts as full if fewer than this many bytes are free."""


def add_version(install: Installation, payload: IO[bytes]) -> None:
    """Atomically unpacks the uploaded version into `versions/`. An existing copy is replaced only if it is damaged."""
    versions = install.code / "versions"
    for leftover in versions.glob(".*"):
        shutil.rmtree(leftover, ignore_errors=True)
    target = versions / install.order["version"]
    if target.is_dir() and not damaged_file(target):
        return
    new = versions / f".{target.name}"
    try:
        unpack(install, payload, new)
        # With SELinux, new files inherit their folder's label, and the agent would then run in systemd's domain.
        run_command(["restorecon", "-R", str(new)])
        os.sync()  # Flush before the rename, so that a power loss can't leave a partial version.
        if target.is_dir():
            target.rename(new.with_name(".damaged"))
        new.rename(target)
    except OSError:
        discard(install, new)
        raise
    finally:
        for leftover in versions.glob(".*"):
            shutil.rmtree(leftover, ignore_errors=True)


def unpack(install: Installation, payload: IO[bytes], new: Path) -> None:
    """Makes a virtual environment in `new` with the uploaded packages."""
    interpreter = Path(install.order["python"]["path"])
    site = new / "lib" / "python{}.{}".format(*install.order["python"]["version"]) / "site-packages"
    site.mkdir(parents=True)
    (new / "bin").mkdir()
    checksums = extract(payload, site)
    if install.order.get("shared_libraries"):
        share_libraries(install, site)
    if not (site / LIBRARIES).exists():
        raise EOFError("it ends before the libraries")
    settings = f"home = {interpreter.parent}\ninclude-system-site-packages = false\n"
    (new / "pyvenv.cfg").write_text(settings, encoding="utf-8")
    for name in ("python3", "python"):
        (new / "bin" / name).symlink_to(interpreter)
    for name, module in install.order["programs"].items():
        write_program(new / "bin" / name, module, install.code, install.order["version"])
    if file := fallback_ca_file(new / "bin" / "python3"):
        text = f'import os\n\nos.environ.setdefault("SSL_CERT_FILE", "{file}")\n'
        (site / "sitecustomize.py").write_text(text, encoding="utf-8")
    if not (site / "tui/__pycache__").exists():  # The operator's machine couldn't compile this version.
        compiler = [str(new / "bin" / "python3"), "-I", "-m", "tui.deploy.compile_code"]
        run_command(compiler, timeout=COMPILE_TIMEOUT_S)
    write_checksums(new, checksums)


def extract(payload: IO[bytes], site: Path) -> dict[str, int]:
    """Unpacks the archives of `archives.write_packages`, and returns the checksum of each file by its path.

    Raises EOFError if they are incomplete or damaged.
    """
    folders = set()
    checksums = {}
    for name, content in _read_files(payload):
        if name.startswith("/") or ".." in name.split("/"):
            raise InstallError(f"{name}: not a file of a package")
        folder = name.rpartition("/")[0]
        if folder not in folders:
            folders.add(folder)
            (site / folder).mkdir(parents=True, exist_ok=True)
        path = f"{site}/{name}"
        with open(path, "wb") as file:  # noqa: PTH123 - thousands of times
            file.write(content)
        os.utime(path, (STAMP, STAMP))
        checksums[path] = zlib.crc32(content)
    return checksums


def _read_files(payload: IO[bytes]) -> Iterator[tuple[str, bytes]]:
    from compression import zstd  # noqa: PLC0415 - only the order `put` is certain to run on the agent's Python

    try:
        with io.BufferedReader(zstd.open(payload), READ_BYTES) as stream:
            while stream.peek(1):
                yield marshal.load(stream)
    except zstd.ZstdError as error:
        raise EOFError(error) from error


def write_program(file: Path, module: str, code: Path, version: str) -> None:
    """Writes a launcher script that runs the function `main` of a module.

    The agent's script uses its version's own folder, so that an upgrade doesn't change the files that it imports later.
    If `qd update` runs that script with another Python, the script re-executes itself with the right one.
    """
    if file.name == "qd-agent":
        python = os.path.normpath(code / "versions" / version / "bin" / "python3")
        header = shebang(Path(python)) + OWN_PYTHON.format(python=python)
    else:
        header = shebang(code / "current" / "bin" / "python3") + "\nimport sys\n"
    file.write_text(f"{header}\nfrom {module} import main\n\nsys.exit(main())\n", encoding="utf-8")
    file.chmod(0o755)


def share_libraries(install: Installation, site: Path) -> None:
    """Hard-links the current version's third-party libraries into `site`, the site-packages of a new version.

    Hard links need no space, and each version's folder can still be verified and deleted independently.
    """
    digest, source = install.libraries()
    listing = read_json(source / LIBRARIES, Libraries)
    if listing is None or digest != install.order["shared_libraries"] or damaged_file(install.current):
        raise InstallError("its libraries have changed meanwhile; run the command again")
    for name in {*listing["files"], LIBRARIES}:
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(source / name, site / name)
        except OSError:  # some file systems have no links
            shutil.copy2(source / name, site / name)


def discard(install: Installation, folder: Path) -> None:
    """Deletes a version that didn't fit on the disk and, after an upgrade, any Python that was uploaded only for it."""
    shutil.rmtree(folder, ignore_errors=True)
    if install.has_run():
        remove_unused_pythons(install)


def make_room(install: Installation) -> None:
    """Frees a full disk by deleting the version that was just uploaded, unless that version is in use.

    The upload may have succeeded, but left no room for the files that a start writes.
    """
    ordered = install.order["version"]
    unused = ordered != install.version() and not install.trial_file.exists()
    if unused and shutil.disk_usage(install.code).free < FULL_BYTES:
        discard(install, install.code / "versions" / ordered)


def remove_unused_pythons(install: Installation) -> None:
    """Deletes the uploaded Python interpreters that no installed version uses."""
    versions = (install.code / "versions").glob("*/bin/python3")
    needed = {path.readlink().parents[1] for path in versions if path.is_symlink()}
    for folder in (install.code / "python").glob("[!.]*"):
        if folder not in needed:
            shutil.rmtree(folder, ignore_errors=True)


def shebang(interpreter: Path) -> str:
    """Returns the `#!` header for a Python script. Goes through /bin/sh if the path is too long or has spaces."""
    path = str(interpreter)
    if len(path) <= SHEBANG_MAX and not any(c.isspace() for c in path):
        return f"#!{path}"
    return f"#!/bin/sh\n'''exec' {shlex.quote(path)} \"$0\" \"$@\"\n' '''"
