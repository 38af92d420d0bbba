"""Disables the lines that versions up to 0.6.0 copied into this host's `authorized_operators`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from agent.chain.admin.admin_state import AdminState
from agent.core.ops.operator_lines import Line
from agent.mesh.access.authority import Authority
from agent.mesh.access.copied_lines import CopiedLines, KnownCopies, disable_copied, find_copied
from agent.mesh.access.key_policy import has_admin
from agent.mesh.admission.genesis_file import first_operator_lines
from agent.process.event_log import wall_ms
from agent.process.home import Home, write_editable_file
from agent.process.home.own_keys import back_up
from agent.process.system.disk_threads import run_on_disk
from agent.process.system.small_files import locked_folder
from agent.process.system.textfiles import decode_text
from discovery.errors import LocalError

logger = logging.getLogger(__name__)


class CopiedLineCleanup:
    """Disables the keys that an older version copied into this host's `authorized_operators` when it joined.

    The cleanup waits until the mesh has a valid admin. It is repeated while possibly copied keys remain, because an
    admin may be added later, or a key may turn out to belong to another host. `host_keys()` returns the fingerprint of
    each known host's own operator key, by node id.
    """

    def __init__(
        self,
        home: Home,
        authority: Authority,
        host_keys: Callable[[], Mapping[str, str]],
        emit: Callable[..., Any],
    ) -> None:
        self._home = home
        self._authority = authority
        self._host_keys = host_keys
        self._emit = emit
        self._revoked: Collection[str] = ()
        self._check_requested = asyncio.Event()
        self.obstacle = ""
        """The reason why copied lines are still in effect; empty if there is none."""

    def admin_changed(self, state: AdminState) -> None:
        self._revoked = state.cuts
        if self.obstacle or self.remaining().headers:
            self._check_requested.set()

    async def run(self) -> None:
        while True:
            await self._check_requested.wait()
            self._check_requested.clear()
            await self.clean()

    def remaining(self) -> CopiedLines:
        """Returns the enabled lines of `authorized_operators` that an older version may have copied to this host."""
        text = self._authority.file.text
        own_key = self._authority.own_key()
        lines = find_copied(text, own_key, KnownCopies())
        # Nearly every file has no header, and needs no further evidence.
        return find_copied(text, own_key, self._known_copies()) if lines.undecided else lines

    async def clean(self) -> None:
        """Comments out the keys that an older version copied into `authorized_operators` from another machine.

        Does nothing while the mesh has no unexpired admin.
        """
        self.obstacle = ""
        lines = self.remaining()
        text = self._authority.file.text
        if disable_copied(text, lines) == text:
            return
        if not has_admin(self._authority.accepted().roster, wall_ms()):
            logger.debug("copied lines stay in effect: the mesh has no unexpired admin")
            self.obstacle = "the mesh has no unexpired admin"
            return
        own_key = self._authority.own_key()
        try:
            disabled, backup = await run_on_disk(_rewrite, self._home, own_key, self._known_copies())
        except (OSError, LocalError) as error:
            logger.debug("copied lines stay in effect: %s", error)
            self.obstacle = f"the file can't be changed: {error}"
            return
        if disabled:
            names = ", ".join(line.comment for line in disabled)
            reason = (
                f"disabled the lines that an earlier version copied to this host: {names}; the mesh's operators "
                f"keep their roles; backup: {backup}"
            )
            keys = [line.key.fingerprint for line in disabled]
            self._emit("operators.disabled", reason=reason, keys=keys)

    def _known_copies(self) -> KnownCopies:
        return KnownCopies(first_operator_lines(self._home), {*self._revoked, *self._host_keys().values()})


def _rewrite(home: Home, own_key: str | None, known_copies: KnownCopies) -> tuple[list[Line], Path | None]:
    """Comments out the keys that an older version copied into `authorized_operators` from another machine.

    Returns (disabled lines, path of the file's backup), or ([], None) if the file needed no change.
    """
    path = home.operators_file
    # Several agents can share the configuration folder, so the file is read again under a lock.
    with locked_folder(home.config):
        text = decode_text(path.read_bytes(), "surrogateescape")
        lines = find_copied(text, own_key, known_copies)
        new_text = disable_copied(text, lines)
        if new_text == text:
            return [], None
        backup = back_up(path)
        write_editable_file(path, new_text.encode("utf-8", "surrogateescape"))
    return lines.copied, backup
