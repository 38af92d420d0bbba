"""The protocol between `qd deploy` and its installer on a host: one JSON request (an order), then response lines.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import json
import sys
from typing import Any

from tui.deploy.installer.host_facts import Record

MARK = "quarterdeck "
"""Prefix that distinguishes the installer's response lines from other output of the ssh session."""
NOEXEC = "its file system is mounted noexec, so no program runs from there; mount it with exec"


class Order(Record, total=False):
    """A request to the installer on a host: the method `do` of `on_host.Orders`, the agent's paths, and its settings."""

    do: str
    dry_run: bool
    """True if the inspection must not repair anything."""
    code: str
    home: str
    folder: str
    units: str
    user: bool
    ssh_port: int | None
    programs: dict[str, str]
    shared_libraries: str
    """The hash of the third-party libraries, if the upload omits them because the installed version has the same ones."""
    leaves: bool
    max_role: str | None
    bind: str | None
    metrics: str | None
    read_only: bool | None
    """The mode to switch to; None keeps the host's mode."""
    drop_in: str
    """The text of the unit's drop-in, in case the agent is or becomes read-only."""
    trusted: str
    """A `reclaim_home.TrustedAccess` in JSON, for a host that returns to root."""
    damaged: list[str]
    replaces_key: bool
    """True if the host's mesh key has to be replaced, whatever its generation."""
    node: str
    """Id of the node that has just been admitted."""
    attempt: str
    """Idempotency key for starting a version: a request with the same key only returns the stored result."""


class InstallError(Exception):
    """An expected failure of the installer, with a one-line message for the operator."""


def respond(**fields: Any) -> None:
    """Writes one response line to stdout. Ignores write errors, so that the installer survives a lost connection."""
    try:
        sys.stdout.write(MARK + json.dumps(fields) + "\n")
        sys.stdout.flush()
    except OSError:
        pass


def last_message(text: str) -> str:
    """Returns the last non-empty line of a command's output, without the prefix `qd: `."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return lines[-1].removeprefix("qd: ") if lines else ""
