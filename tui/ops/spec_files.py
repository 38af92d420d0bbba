"""Specs on the operator's machine: the saved copies, and the editor for drafts."""

import hashlib
import logging
import os
import shlex
import shutil
from pathlib import Path

from agent.protocol.saved_specs import saved_spec_name
from agent.system.files.small_files import locked_folder
from agent.system.home.home import Home, write_private
from discovery.errors import LocalError
lazy from tui.client import attach

logger = logging.getLogger(__name__)

EDITORS = ("sensible-editor", "nano", "vim", "vi")
TEMPLATE = """# The spec of mesh {mesh}: its checks, alerts, host settings and programs. For example:
#
# [[check]]
# name = "shop"
# url = "https://shop.example.org"
#
# [[daemon]]
# name = "web"
# command = ["python3", "-m", "http.server", "8080"]
# on = "kind=compute"
# count = 2
"""


def configured_editor() -> str:
    return (os.environ.get("VISUAL") or os.environ.get("EDITOR") or "").strip()


def editor() -> list[str]:
    """Returns the command line of the user's editor. Raises LocalError if there is none."""
    command = configured_editor()
    try:
        argv = shlex.split(command)
    except ValueError as error:
        raise LocalError(f"EDITOR {command!r}: {error}; set it to a program") from error
    if argv:
        return argv
    for name in EDITORS:
        if shutil.which(name):
            return [name]
    raise LocalError("no editor found; set EDITOR to one")


def drafts_folder(home: Home) -> Path:
    return home.state / "spec.drafts"


def save_copy(home: Home | None, mesh: str, text: str) -> str:
    """Saves an applied spec in the configuration folder. Keeps the previous copy under another name.

    Returns a warning if that fails, else an empty string.
    """
    if home is None or attach.ssh_session_client is not None:
        logger.debug("no copy of the spec: this session has no configuration folder")
        return ""
    path = home.config / saved_spec_name(mesh)
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        with locked_folder(path.parent):
            previous = path.read_bytes() if path.exists() else None
            if previous is not None and previous != text.encode():
                sha256 = hashlib.sha256(previous).hexdigest()
                write_private(home.config / saved_spec_name(mesh, sha256), previous)
            write_private(path, text.encode())
    except OSError as error:
        return f"the spec was applied, but its copy {path} was not saved: {error.strerror or error}"
    return ""
