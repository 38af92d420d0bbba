"""Lists the guests of all hypervisors of this host, and finds them by name or id."""

import asyncio
import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cached_property, partial

import msgspec

from agent.host.services.expectations import Expectations
from agent.host.services.guests.hypervisors import installed_hypervisors
from agent.host.services.service import FoundService, Outcome, Service, lookup_error
from agent.protocol.lists.listing import Report, UnreadSource
from agent.protocol.reading import NEVER
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
lazy from agent.host.services.guests.guest import Guest
lazy from agent.host.services.guests.guest_control import GuestControl
lazy from agent.host.services.guests.hypervisor_watch import HypervisorWatch

logger = logging.getLogger(__name__)

DETECT_INTERVAL_S = 60.0
"""Interval of looking for newly installed hypervisors, if no request does so."""


class Guests:
    """The VMs and system containers of this host. `other_names()` returns container names that may clash with theirs."""

    def __init__(self, expectations: Expectations, other_names: Callable[[], Iterable[str]] = tuple) -> None:
        self._expectations = expectations
        self._other_names = other_names
        self._watches: dict[str, HypervisorWatch] = {}
        self._detected_at = NEVER

    @property
    def has_hypervisor(self) -> bool:
        return bool(self._watches)

    async def rows(self) -> Report[Service]:
        """Lists all guests. For a hypervisor that can't be read, returns its last known guests."""
        await self._detect()
        await self._refresh()
        return Report(self.last_rows(), unread=self.unread())

    async def failed(self, *, force: bool = True) -> list[Service]:
        """Returns the guests that have failed or have a note. Without `force`, reuses a recent result without problems."""
        if time.monotonic() - self._detected_at >= DETECT_INTERVAL_S:
            await self._detect()
        if force or any(watch.is_due for watch in self._watches.values()):
            await self._refresh()
        if not any(watch.has_problems for watch in self._watches.values()):
            return []
        return [row for row in self.last_rows() if row.bad or row.note]

    def last_rows(self) -> list[Service]:
        """Returns the guests and their failed backups as they were last read."""
        guests = self._by_id()
        names = Counter([*self._other_names(), *(guest.name for _, guest in guests.values())])
        rows = [
            msgspec.structs.replace(watch.row(guest), guest_id=guest_id, shares_name=names[guest.name] > 1)
            for guest_id, (watch, guest) in guests.items()
        ]
        return rows + [row for watch in self._watches.values() for row in watch.backups.rows()]

    def _by_id(self) -> dict[str, tuple[HypervisorWatch, Guest]]:
        """Returns the guests by an id that is unique on this host."""
        guests = {}
        for engine, watch in self._watches.items():
            for guest in watch.reading.value:
                guest_id = _escaped(guest.id)
                if guest_id in guests:
                    guest_id = f"{engine}.{guest_id}"
                guests[guest_id] = watch, guest
        return guests

    async def _detect(self) -> None:
        """Starts watching the hypervisors that were installed, and drops those that were removed."""
        self._detected_at = time.monotonic()
        if machine().is_isolated:
            return
        root = machine().root
        with log_and_ignore(logger, "looking for hypervisors", OSError):
            installed = await call_on_path("the folders of hypervisors", partial(installed_hypervisors, root))
            previous = self._watches
            self._watches = {}
            for kind in installed:
                watch = previous.pop(kind.engine, None)
                self._watches[kind.engine] = watch or HypervisorWatch(kind, root, self._expectations)
            for engine, removed in previous.items():
                logger.debug("%s was removed; dropping its guests", engine)
                removed.expected.forget()

    async def _refresh(self) -> None:
        await asyncio.gather(*(watch.refresh() for watch in self._watches.values()))

    async def close(self) -> None:
        await asyncio.gather(*(watch.close() for watch in self._watches.values()))

    def unread(self) -> list[UnreadSource]:
        return [each for watch in self._watches.values() for each in watch.unread()]

    def sources(self) -> list[str]:
        return [engine for engine, watch in self._watches.items() if watch.reading.read_at != NEVER]

    def moved(self) -> set[str]:
        """Returns the ids of the guests that have migrated to another host."""
        return {_escaped(guest_id) for watch in self._watches.values() for guest_id in watch.moved}

    def explained_units(self) -> set[str]:
        """Returns the guests' systemd units whose failure needs no alert, because the guest's state already explains it."""
        return {guest.unit for watch, guest in self._by_id().values() if watch.explains_unit(guest)}

    async def find(self, text: str, node: str) -> FoundService | None:
        """Finds a guest by `NAME`, `guest:ID` or `guest:NAME`. Raises Refused `ambiguous`, or `no_answer` if unsure."""
        report = await self.rows()
        name = text.removeprefix("guest:")
        matches = [row for row in report.rows if row.id == name and name != text]
        matches = matches or [row for row in report.rows if row.name == name]
        if len(matches) > 1:
            choices = " or ".join(f"{node}/guest:{row.id}" for row in matches)
            raise Refused("ambiguous", f"{node}/{name}: several guests have that name; use {choices}")
        if matches:
            return FoundService("guest", matches[0].id, matches[0].name)
        if report.unread and name != text:
            raise lookup_error(f"guest {name}", [each.reason for each in report.unread])
        return None

    @cached_property
    def _control(self) -> GuestControl:
        return GuestControl()

    async def control(self, verb: str, guest_id: str) -> Outcome:
        """Starts, stops or restarts a guest that `find` has just returned. Raises Refused if its state is unknown."""
        found = self._by_id().get(guest_id)
        if found is None:
            return self._dismiss_backup(verb, guest_id)
        watch, guest = found
        if watch.reading.unread():
            raise lookup_error(guest.name, [each.reason for each in watch.reading.unread()])
        return await self._control.control(verb, watch, guest)

    def _dismiss_backup(self, verb: str, name: str) -> Outcome:
        for watch in self._watches.values():
            if any(row.name == name for row in watch.backups.rows()):
                if verb != "stop":
                    raise Refused("off_limits", f"{name} is a backup task; start it in {watch.kind.engine}")
                watch.backups.dismiss(name)
                return "done", "stopped", None
        raise Refused("unknown", f"guest {name} no longer exists")


def _escaped(guest_id: str) -> str:
    """Percent-encodes spaces and colons, which libvirt allows in a guest's id but an operator's command doesn't."""
    return re.sub(r"[\s:]", lambda match: f"%{ord(match[0]):02X}", guest_id)
