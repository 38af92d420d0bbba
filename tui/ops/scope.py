"""The options that every command takes, and how a command tells the operator what it does."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agent.process.home import Home

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.keys.signers import Signer
    from tui.ops.sender import TargetResolver


@dataclass(frozen=True)
class Scope:
    """The options that every command takes: home, agent to ask, and output format."""

    home: Home
    via: str | None
    mesh: str | None
    operator_key: Path | None
    json: bool
    more: dict[str, Any]
    """Further shared options of this command, by name."""
    _signers: list[Signer] = field(default_factory=list)

    @property
    def timeout_s(self) -> float:
        return int(self.more.get("timeout") or 30_000) / 1000

    async def signer(self) -> Signer:
        """Returns the operator's key. It is loaded once, because that may ask for a passphrase."""
        from tui.keys.signers import find_signer

        if not self._signers:
            self._signers.append(await find_signer(self.home, self.operator_key))
        return self._signers[0]

    def resolver(self) -> TargetResolver:
        from tui.ops.sender import TargetResolver

        return TargetResolver(self.home, self.via, self.mesh, self.operator_key, say)

    async def attach(self) -> Client:
        """Returns a client of the agent that answers this command."""
        from tui.client.attach import attach

        return await attach(self.home, self.via, self.mesh, self.operator_key, tell=say)


def say(line: str) -> None:
    """Prints one line for people, always on stderr."""
    from agent.core.safe_text import clean

    click.echo(clean(line), err=True)
