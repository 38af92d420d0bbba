"""The options that all commands share, and the printing of notices on stderr."""

from __future__ import annotations  # noqa: TID251

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypedDict

import click

from agent.system.home import Home
from agent.text.suggested_commands import with_mesh_option
from discovery.errors import Refused
lazy from discovery.text import clean
lazy from tui.client import attach
lazy from tui.client.client import Client
lazy from tui.client.meshes.attach_meshes import as_multi_mesh
lazy from tui.client.meshes.mesh_dialer import MeshDialer
lazy from tui.client.meshes.multi_mesh import MultiMeshClient
lazy from tui.keys.signers import Signer, find_signer
lazy from tui.ops.sender import TargetResolver

SUGGESTED_MESH = "tui.ops.suggested_mesh"


class SharedOptions(TypedDict, total=False):
    """The parsed values of the options that several commands share. Durations are in milliseconds.

    A command has only the keys that it names in `scoped`. `agent.protocol.settings.options` declares the options.
    """

    all: bool
    at_once: bool
    attach: str | None
    deadline: int | None
    dry_run: bool
    follow: bool
    kind: str
    limit: int | None
    name: str | None
    plain: bool
    read_only: bool
    retire: int
    show: bool
    ssh_option: tuple[str, ...]
    sudo_password_file: str | None
    tag: tuple[tuple[str, str], ...]
    timeout: int
    ttl: int
    user_service: bool
    wait: str | None
    watch: bool
    wheels: Path | None
    yes: bool


@dataclass(frozen=True)
class Scope:
    """A command's shared options, such as the home, mesh and output format, with methods to connect and sign."""

    home: Home
    via: str | None = None
    mesh: str | None = None
    operator_key: Path | None = None
    json: bool = False
    options: SharedOptions = field(default_factory=lambda: SharedOptions())
    _signers: list[Signer] = field(default_factory=list)

    @property
    def timeout_s(self) -> float:
        return (self.options.get("timeout") or 30_000) / 1000

    async def signer(self) -> Signer:
        """Returns the operator's key. It is loaded once, because that may ask for a passphrase."""
        if not self._signers:
            self._signers.append(await find_signer(self.home, self.operator_key))
        return self._signers[0]

    def with_key(self, operator_key: Path) -> Scope:
        """Returns a copy of these options that logs in and signs with another key."""
        return replace(self, operator_key=operator_key, _signers=[])

    def resolver(self) -> TargetResolver:
        return TargetResolver(self.home, self.via, self.mesh, self.operator_key, print_notice)

    async def attach(self) -> Client:
        """Connects to an agent, chosen according to `--via` and `--mesh`."""
        return await attach.attach(self.home, self.via, self.mesh, self.operator_key, print_line=print_notice)

    async def attach_across(self, *, quiet: bool = False) -> MultiMeshClient:
        """Connects to an agent, and returns a client that can also log in to other meshes, even with `--via`.

        With `quiet`, unreachable meshes are left for the caller to report.
        """
        client = await attach.attach(
            self.home, self.via, self.mesh, self.operator_key, print_line=print_notice, quiet=quiet
        )
        meshes = as_multi_mesh(client, MeshDialer(self.home, self.operator_key, print_notice))
        # A session over ssh must not use the keys of the host that it runs on.
        meshes.connections.is_frozen = attach.ssh_session_client is not None
        return meshes


def require_mesh(client: Client, mesh: str | None, command: str) -> None:
    """Raises Refused `unknown_mesh` if the connected agent is not in `mesh`, so that no command changes the wrong mesh."""
    if mesh is not None and client.mesh != mesh:
        raise Refused(
            "unknown_mesh",
            f"{command}: {client.name} is a node of mesh {client.mesh}; name a node of mesh {mesh} with --via",
        )


def suggest_mesh(mesh: str) -> None:
    """Makes `print_notice` add `--mesh` to suggested commands, for the rest of the current command."""
    context = click.get_current_context(silent=True)
    if context is not None:
        context.meta[SUGGESTED_MESH] = mesh


def format_notice(line: str) -> str:
    """Returns a line without control characters, and with `--mesh` in the commands that it suggests."""
    context = click.get_current_context(silent=True)
    if context is not None and SUGGESTED_MESH in context.meta:
        line = with_mesh_option(line, context.meta[SUGGESTED_MESH])
    return clean(line)


def print_notice(line: str) -> None:
    """Prints a human-readable line on stderr."""
    click.echo(format_notice(line), err=True)
