"""Shell completion of names that have to be fetched from the mesh: checks, contacts, secrets and services."""

import logging
import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
lazy import subprocess

import click
import msgspec

from tui.cli.common import complete_node_names

logger = logging.getLogger(__name__)

TIMEOUT_S = 8.0
_SHELL_SAFE = re.compile(r"\w[\w.@:/+-]*")
"""Matches names that are safe to complete. The names come from remote hosts, and bash inserts them unquoted."""


def check_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    return _matching(_listed_names(ctx, "checks"), incomplete)


def contact_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    return _matching(_listed_names(ctx, "contacts"), incomplete)


def secret_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    return _matching(_listed_names(ctx, "secrets"), incomplete)


def service_names(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    """Completes NODE/NAME: first the node, and after the slash its services."""
    node, slash, _ = incomplete.partition("/")
    if not slash:
        return complete_node_names(ctx, param, incomplete)
    names = _listed_names(ctx, "services", "--all", "--", node)
    return _matching((f"{node}/{name}" for name in names), incomplete)


def _matching(names: Iterable[str], incomplete: str) -> list[str]:
    return sorted({name for name in names if name.startswith(incomplete) and _SHELL_SAFE.fullmatch(name)})


class _Named(msgspec.Struct):
    name: str


def _listed_names(ctx: click.Context, command: str, *arguments: str) -> list[str]:
    """Returns the names that a `qd` list command prints. The subprocess has no terminal, so it can't disturb the shell."""
    argv = [sys.executable, "-m", "tui.cli", command, "--json", *_connection_options(ctx), *arguments]
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_COMPLETE")}
    # Import this installation, never a folder `tui` in the working directory.
    environment |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
    environment["SSH_ASKPASS_REQUIRE"] = "never"
    try:
        done = subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=environment,
            timeout=TIMEOUT_S,
            start_new_session=True,
        )
        return [row.name for row in msgspec.json.decode(done.stdout, type=list[_Named])]
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        logger.debug("no completion from `qd %s`: %s", command, type(error).__name__)
        return []


def _connection_options(ctx: click.Context) -> list[str]:
    parent_params = ctx.parent.params if ctx.parent else {}
    options = []
    for name in ("home", "via", "mesh", "operator_key"):
        value = ctx.params.get(name) or parent_params.get(name)
        if value:
            options.append(f"--{name.replace('_', '-')}={value}")
    return options
