"""The files of the versions on a host: unpacks them, and removes those that nothing needs.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

from __future__ import annotations

import os
import shlex
import shutil
import tarfile
from pathlib import Path
from typing import IO

from tui.deploy.agent_service import read
from tui.deploy.host_facts import LIBRARIES, Libraries, damaged_file, unknown_certificates, write_checksums
from tui.deploy.host_order import Trouble
from tui.deploy.installation import Installation

SHEBANG_MAX = 120
"""Characters of a path that every kernel takes in the first line of a program."""
FULL_BYTES = 2**20
"""A disk with less free space counts as full."""


def add_version(here: Installation, payload: IO[bytes]) -> None:
    """Unpacks the ordered version beside the others, completely or not at all. It replaces a damaged copy of itself."""
    versions = here.code / "versions"
    for left in versions.glob(".*"):
        shutil.rmtree(left, ignore_errors=True)
    target = versions / here.order["version"]
    if target.is_dir() and not damaged_file(target):
        return
    new = versions / f".{target.name}"
    try:
        unpack(here, payload, new)
        os.sync()  # a name that is there after a power cut stands for a version that is whole
        if target.is_dir():
            target.rename(new.with_name(".damaged"))
        new.rename(target)
    except OSError:
        discard(here, new)
        raise
    finally:
        for left in versions.glob(".*"):
            shutil.rmtree(left, ignore_errors=True)


def unpack(here: Installation, payload: IO[bytes], new: Path) -> None:
    """Makes a virtual environment in `new` with the packages of the archive."""
    interpreter = Path(here.order["python"]["path"])
    site = new / "lib" / "python{}.{}".format(*here.order["python"]["version"]) / "site-packages"
    site.mkdir(parents=True)
    (new / "bin").mkdir()
    with tarfile.open(fileobj=payload, mode="r|gz") as archive:
        if hasattr(tarfile, "data_filter"):
            archive.extraction_filter = tarfile.data_filter
        archive.extractall(site)
    if here.order.get("has_libraries"):
        share_libraries(here, site)
    settings = f"home = {interpreter.parent}\ninclude-system-site-packages = false\n"
    (new / "pyvenv.cfg").write_text(settings, encoding="utf-8")
    for name in ("python3", "python"):
        (new / "bin" / name).symlink_to(interpreter)
    for name, module in here.order["programs"].items():
        begin = first_lines(here.current / "bin" / "python3")
        program = new / "bin" / name
        text = f"{begin}\nimport sys\n\nfrom {module} import main\n\nsys.exit(main())\n"
        program.write_text(text, encoding="utf-8")
        program.chmod(0o755)
    if file := unknown_certificates(new / "bin" / "python3"):
        text = f'import os\n\nos.environ.setdefault("SSL_CERT_FILE", "{file}")\n'
        (site / "sitecustomize.py").write_text(text, encoding="utf-8")
    write_checksums(new)


def share_libraries(here: Installation, site: Path) -> None:
    """Gives a new version the libraries of the current one, as hard links. So they take no room, and each version stays a
    folder that can be checked and removed alone."""
    (digest, source), wanted = here.libraries(), read(site / LIBRARIES, Libraries)
    if wanted is None or wanted["digest"] != digest or damaged_file(here.current):
        raise Trouble("its libraries have changed meanwhile; run the command again")
    for name in set(wanted["files"]):
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(source / name, site / name)
        except OSError:  # some file systems have no links
            shutil.copy2(source / name, site / name)


def discard(here: Installation, folder: Path) -> None:
    """Removes a version that the disk can't take, and the Python that an upgrade has brought for it."""
    shutil.rmtree(folder, ignore_errors=True)
    if here.has_run():
        forget_pythons(here)


def make_room(here: Installation) -> None:
    """Removes the ordered version if it doesn't run and the disk is full: it has fitted, but its compiled files have
    taken the rest."""
    ordered = here.order["version"]
    unused = ordered != here.version() and not here.trial_file.exists()
    if unused and shutil.disk_usage(here.code).free < FULL_BYTES:
        discard(here, here.code / "versions" / ordered)


def forget_pythons(here: Installation) -> None:
    """Removes the Pythons that no version here needs any more."""
    versions = (here.code / "versions").glob("*/bin/python3")
    needed = {path.readlink().parents[1] for path in versions if path.is_symlink()}
    for folder in (here.code / "python").glob("[!.]*"):
        if folder not in needed:
            shutil.rmtree(folder, ignore_errors=True)


def first_lines(interpreter: Path) -> str:
    """Returns the beginning of a program for this Python. The kernel itself takes a short path without spaces only."""
    path = str(interpreter)
    if len(path) <= SHEBANG_MAX and not any(c.isspace() for c in path):
        return f"#!{path}"
    return f"#!/bin/sh\n'''exec' {shlex.quote(path)} \"$0\" \"$@\"\n' '''"
