"""Resolves a name on the command line to a unit, container or guest of this host."""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from agent.host.services.containers.container_services import Containers, LookupResult
from agent.host.services.guests.guest_services import Guests
from agent.host.services.service import FoundService, find_service, lookup_error
from agent.host.services.systemd.systemd_services import user_bus_notes
from agent.host.services.systemd.unit_control import find_unit
from agent.host.services.systemd.user_units import UserUnits
from agent.protocol.ops.op_args import Service as ServiceArgs
from agent.spec.unit_names import possible_names
from discovery.errors import Refused

logger = logging.getLogger(__name__)


class UnknownService(Refused):
    """Raised when no service has the requested name. `notes` lists the service managers that could not be searched."""

    def __init__(self, sentence: str, notes: Sequence[str]) -> None:
        super().__init__("unknown", "; ".join([sentence, *notes]))
        self.notes = notes


@dataclass
class ServiceLookup:
    """Finds the units, containers and guests of this host by name. `node` is used in error messages."""

    node: str
    users: UserUnits
    containers: Containers
    guests: Guests

    async def find(self, args: ServiceArgs) -> FoundService:
        """Resolves `NAME` or `KIND:NAME`. A unit, container or Compose project takes precedence over a guest.

        Raises Refused `unknown` if nothing matches, `no_answer` if a service manager couldn't be queried, or
        `ambiguous` if several services match.
        """
        try:
            return await self._find_unit_or_container(args)
        except UnknownService:
            guest = await self.guests.find(args.name, self.node)
            if guest is None or await self._is_project(args.name):
                raise
            return guest

    async def _is_project(self, name: str) -> bool:
        """Returns True for the name of a Compose project, which the client resolves itself."""
        return ":" not in name and any(row.project == name for row in (await self.containers.rows()).rows)

    async def _find_unit_or_container(self, args: ServiceArgs) -> FoundService:
        kind = args.kind if ":" in args.name else ""
        name = args.name.rpartition(":")[2]
        may_be_unit = kind in ("", "unit")
        may_be_container = kind in ("", "container")

        # A name of the form `USER+UNIT` refers to a unit of that user's systemd instance.
        user_manager = self.users.manager_of(name) if may_be_unit else None
        user_unit = await user_manager.find(name) if user_manager is not None else None
        if user_unit is not None:
            return user_unit

        units: dict[str, str] = {}  # maps the matching name to the unit's canonical name
        systemd_error = None
        if may_be_unit:
            try:
                units = await _find_first_unit(possible_names(name))
            except Refused as error:
                logger.debug("looking up a unit failed: %s", error.code)
                systemd_error = error  # matters only if no container has the name either

        containers = await self.containers.look_up(name) if may_be_container else None
        container_names = {name} if containers is not None and containers.container is not None else set()
        try:
            service = find_service(args.name, units, container_names, self.node)
        except Refused as error:
            if error.code != "unknown":
                raise
            if systemd_error is not None:
                raise systemd_error from None
            raise await _not_found_error(name, error, containers) from None
        if service.kind == "unit":
            return FoundService("unit", units[service.name])
        return service


async def _find_first_unit(candidates: Iterable[str]) -> dict[str, str]:
    """Returns {candidate: canonical name} for the first candidate that is an existing unit; empty if none is."""
    for candidate in candidates:
        unit = await find_unit(candidate)
        if unit is not None:
            _bus, canonical_name = unit
            return {candidate: canonical_name}
    return {}


async def _not_found_error(name: str, error: Refused, containers: LookupResult | None) -> Refused:
    """Builds the error for a service name without a match, mentioning the places that could not be searched."""
    if containers is not None and not containers.all_responded:
        return lookup_error(f"container {name}", containers.notes)
    notes = await user_bus_notes()
    if containers is not None:
        notes += containers.notes
    return UnknownService(error.sentence, notes)
