"""Disables the lines that versions up to 0.6.0 copied into this host's `authorized_operators`."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agent.migrations.copied_lines import CopiedLines, KnownCopies, disable_copied, find_copied
from agent.protocol.ops.operator_lines import Line
from agent.protocol.ops.operators_file import Operators
from agent.system.files.disk_threads import run_on_disk
from agent.system.files.small_files import locked_folder
from agent.system.home import Home, write_editable_file
from agent.system.home.own_keys import back_up
from agent.text.textfiles import decode_text
from discovery.errors import LocalError

logger = logging.getLogger(__name__)


class CopiedLineCleanup:
    """Disables the keys that an older version copied into this host's `authorized_operators` when it joined.

    Unlike the steps of `migrate`, this runs in the agent, because it must wait until the mesh has an unexpired admin. It
    is repeated while possibly copied keys remain, because an admin may be added later, or a key may turn out to belong to
    another host. `own_key()` returns the fingerprint of this host's operator key.
    """

    def __init__(
        self,
        home: Home,
        file: Operators,
        own_key: Callable[[], str | None],
        known_copies: Callable[[], KnownCopies],
        mesh_has_admin: Callable[[], bool],
        emit: Callable[..., Any],
    ) -> None:
        self._home = home
        self._file = file
        self._own_key = own_key
        self._known_copies = known_copies
        self._mesh_has_admin = mesh_has_admin
        self._emit = emit
        self._check_requested = asyncio.Event()
        self.obstacle = ""
        """The reason why copied lines are still in effect; empty if there is none."""

    def admin_changed(self, state: object) -> None:
        if self.obstacle or self.remaining().headers:
            self._check_requested.set()

    async def run(self) -> None:
        while True:
            await self._check_requested.wait()
            self._check_requested.clear()
            await self.clean()

    def remaining(self) -> CopiedLines:
        """Returns the enabled lines of `authorized_operators` that an older version may have copied to this host."""
        text = self._file.text
        own_key = self._own_key()
        lines = find_copied(text, own_key, KnownCopies())
        # Nearly every file has no header, and needs no further evidence.
        return find_copied(text, own_key, self._known_copies()) if lines.undecided else lines

    async def clean(self) -> None:
        """Comments out the keys that an older version copied into `authorized_operators` from another machine.

        Does nothing while the mesh has no unexpired admin.
        """
        self.obstacle = ""
        lines = self.remaining()
        text = self._file.text
        if disable_copied(text, lines) == text:
            return
        if not self._mesh_has_admin():
            logger.debug("copied lines stay in effect: the mesh has no unexpired admin")
            self.obstacle = "the mesh has no unexpired admin"
            return
        own_key = self._own_key()
        try:
            disabled, backup = await run_on_disk(disable_in_file, self._home, own_key, self._known_copies())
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


def disable_in_file(
    home: Home, own_key: str | None, known_copies: KnownCopies
) -> tuple[list[Line], Path | None]:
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
