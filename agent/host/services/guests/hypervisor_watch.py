"""Polls one hypervisor, and keeps its last guests while it can't be read."""

import importlib
import logging
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

from agent.host.changes import host_parts
from agent.host.services.expectations import Boot, Expectations
from agent.host.services.guests.failed_backups import FailedBackups
from agent.host.services.guests.guest import BackupLog, Guest, Hypervisor
from agent.host.services.guests.guest_expectations import ExpectedGuests, Moment
from agent.host.services.guests.hypervisors import HypervisorKind
from agent.host.services.service import Service, mark_stale
from agent.host.services.systemd.systemd_dbus import MANAGER, ROOT, find_bus, open_systemd
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.reading import Reading
from agent.system.files.path_calls import PathHangs, call_on_path
from agent.system.platform.privileges import group_grant, needs_root
from agent.system.runtime.event_log import wall_ms
from agent.text.masking import Source, mask
from discovery.errors import Refused, Unreachable
from discovery.text import os_text

logger = logging.getLogger(__name__)

LIST_TIMEOUT_S = 2.0
"""Time to wait for a hypervisor's files. After a timeout, the host's other services are still shown."""
QUIET_FRESH_S = 15.0
"""Time for which a reading without problems is reused, so that every second poll is skipped."""


def current_moment() -> Moment:
    return Moment(Boot(*host_parts.boot()), wall_ms(), time.clock_gettime(time.CLOCK_BOOTTIME))


class HypervisorWatch:
    """The guests of one installed hypervisor."""

    def __init__(self, kind: HypervisorKind, root: Path, expectations: Expectations) -> None:
        module, _, class_name = kind.backend.partition(":")
        backend_class = getattr(importlib.import_module(f"{__package__}.{module}"), class_name)
        self.backend: Hypervisor = backend_class(root)
        self.kind = kind
        self.reading = Reading[Sequence[Guest]](kind.engine, ())
        self.expected = ExpectedGuests(kind.engine, expectations)
        self.backups = FailedBackups(kind.engine, expectations)
        self.moved: set[str] = set()
        """Ids of the guests that have migrated to another host."""
        self._folder = root / kind.folder
        self._read_at = current_moment()
        self._is_closing = False

    async def close(self) -> None:
        """Reads the guests one last time, so that a stop request that only this process has seen is stored."""
        self._is_closing = True
        if self.expected.has_tracked_guests and not self.reading.unread():
            await self.refresh()

    async def refresh(self) -> None:
        await self.reading.refresh(self._read, LIST_TIMEOUT_S)

    async def _read(self) -> None:
        engine = self.kind.engine
        try:
            listed = await call_on_path(self._folder, self.backend.read)
            if isinstance(self.backend, BackupLog):
                read_backups = partial(self.backend.backups_after, self.backups.last_id)
                backups = await call_on_path(self._folder, read_backups)
                self.backups.update(backups, self.backend.guest_ids(), current_moment())
        except PermissionError as error:
            advice = group_grant(self.kind.group) if self.kind.group else needs_root()
            message = f"{engine}: no permission to read its guests; {advice}"
            raise Refused("not_permitted", message) from error
        except Refused as error:
            # A refusal of the first read means "not installed", which would resolve the alerts of known guests.
            if self.expected.has_tracked_guests:
                raise Unreachable(error.sentence) from None
            raise
        except PathHangs as error:
            raise Unreachable(f"{engine}: {error}") from error
        except OSError as error:
            path = os_text(str(error.filename or self._folder))
            raise Unreachable(f"{engine}: can't read {path}: {error.strerror}") from error

        guests = [guest for guest in listed if not guest.moved_to]
        needs_decision = any(self.expected.is_undecided(guest) and not guest.busy for guest in guests)
        in_transition = needs_decision and await _is_host_in_transition(self.kind.boot_unit)
        if in_transition is None:  # a shutdown of the host stops both D-Bus and the agent
            in_transition = self._is_closing
        self._read_at = current_moment()
        self.expected.update(guests, self._read_at, in_transition=in_transition)
        self.moved = {guest.id for guest in listed if guest.moved_to}
        self.reading.succeed(guests)

    def unread(self) -> list[UnreadSource]:
        """Returns one `UnreadSource` if the last read failed, or lacked some data."""
        if self.backend.gap and self.reading.ago_ms is None:
            return [UnreadSource(self.kind.engine, self.backend.gap, age_ms=self.reading.age_ms)]
        return self.reading.unread()

    @property
    def has_problems(self) -> bool:
        has_failed_backup = any(row.bad for row in self.backups.rows())
        return has_failed_backup or any(map(self.expected.may_have_problem, self.reading.value))

    @property
    def is_due(self) -> bool:
        """True if the guests should be read again: the last result is old, or has a problem or an unexplained stop."""
        is_old = time.monotonic() - self.reading.read_at >= QUIET_FRESH_S
        return is_old or self.has_problems or any(map(self.expected.is_undecided, self.reading.value))

    def row(self, guest: Guest) -> Service:
        """Returns a guest's service row as of the last successful read."""
        row = self.expected.row(guest, self._read_at)
        if row.reason:
            row = msgspec.structs.replace(row, reason=mask(Source.QUOTED_LOG, row.reason))
        return mark_stale(row, self.reading.ago_ms)

    def explains_unit(self, guest: Guest) -> bool:
        """Returns True if a failure of a guest's own unit needs no alert, because the guest's state accounts for it."""
        if guest.state not in ("stopped", "failed"):
            return False
        was_stopped = guest.stop is not None and guest.stop.cause == "requested"
        return was_stopped or bool(guest.busy) or self.expected.is_tracked(guest)


async def _is_host_in_transition(boot_unit: str) -> bool | None:
    """Returns True if the host is shutting down, or if `boot_unit` is starting or stopping the guests; None if unknown."""
    bus = await find_bus(own=False)
    if bus is None:
        return None
    try:
        async with open_systemd(bus) as manager:
            is_stopping = await manager.get(ROOT, MANAGER, "SystemState") == "stopping"
            return is_stopping or boot_unit in await manager.jobs()
    except (Refused, Unreachable) as error:
        logger.debug("can't read systemd's state: %s", type(error).__name__)
        return None
