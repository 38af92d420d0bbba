"""Options of a console."""

from __future__ import annotations  # noqa: TID251

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import msgspec

lazy from agent.protocol.lists.nodes import ListedNode
lazy from agent.system.home import Home
lazy from tui.client.client import Client
lazy from tui.client.local.spawner import Spawner
lazy from tui.console.guide import Guide
lazy from tui.keys.signers import Signer
lazy from tui.ops.permissions import FetchRoles


class ConsoleOptions(msgspec.Struct, frozen=True):
    """All options from configuration, flags and environment."""

    locator: str = ""
    """The view to open first; Fleet if empty."""
    mesh: str | None = None
    """Show this mesh at first; all if None."""
    read_only: bool = False
    """Start in read-only mode and stay in it."""
    unlocked_by: str = "start again without --read-only"
    """How to leave read-only mode."""
    recorded: str = ""
    """Name of the incident file that is shown; empty for a fleet."""
    visiting: bool = False
    """The user came over ssh, and may use neither files nor programs of this host."""
    theme: str = "auto"
    """auto, dark, light, basic (sixteen colours) or plain."""
    glyphs: str = "unicode"
    """unicode, or ascii for terminals that draw some characters two cells wide."""
    bell: bool = False
    """Ring the terminal's bell when another alert fires."""
    keys: Mapping[str, str | Sequence[str]] = msgspec.field(default_factory=dict)
    """Action id → key or keys."""
    bookmarks: Path | None = None
    """File with the bookmarks, one locator a line; None keeps them in memory."""
    last_used_file: Path | None = None
    """Its modification time is the console's last use; None records nothing."""
    drafts: Path | None = None
    """Folder of edited specs that weren't applied; None discards them."""
    home: Home | None = None
    """The operator's folders, which get a copy of each applied spec."""
    export_dir: Path | None = None
    """Folder for exports; None is the current one."""
    spawner: Spawner | None = None
    """Starts nodes; None without a home."""
    shell_command: Callable[[Client, ListedNode, Sequence[str]], Awaitable[list[str]]] | None = None
    """Returns the command line of a shell on the host of a row; None where a shell is impossible."""
    rights: FetchRoles | None = None
    """Returns the roles of the operator's key; None if they are unavailable."""
    commands: object = None
    """`[[command]]` of the configuration, unchecked."""
    find_signer: Callable[[], Awaitable[Signer]] | None = None
    """Finds the operator's signer for ops that concern no node; None if signing is disabled."""
    guide: Guide | None = None
    """A guided tour, shown below the views."""
