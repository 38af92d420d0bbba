"""Predicts which monitoring a host loses when its root agent becomes read-only."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from typing import TYPE_CHECKING

from agent.core.lists.daemons import DAEMONS
from agent.core.lists.disks import DISKS, ListedDisk
from agent.core.lists.hardware import HARDWARE, ListedHardware
from agent.core.lists.listing import Query
from agent.core.lists.services import SERVICES, ListedService
from agent.core.safe_text import clean
from discovery.errors import QuarterdeckError
from discovery.wording import counted, some_names

if TYPE_CHECKING:
    from tui.client.client import Client

logger = logging.getLogger(__name__)

ALWAYS_UNWATCHED = ("needed restarts", "disks and files in private folders")
MAYBE_UNWATCHED = "any containers, guests, user units, drives and storage pools"
"""Stands for the details if the host doesn't respond."""


async def forecast_gaps(client: Client, node_id: str, mesh: str | None = None) -> list[str]:
    """Returns a phrase, such as `3 docker containers`, for each thing that needs root or a grant on this host."""
    query = Query(mesh=mesh, nodes=(node_id,), all=True, usage=False)
    try:
        services, devices, disks = await asyncio.gather(
            client.fetch(SERVICES, query), client.fetch(HARDWARE, query), client.fetch(DISKS, query)
        )
    except QuarterdeckError as error:
        logger.debug("can't list what the host monitors: %s", type(error).__name__)
        return [MAYBE_UNWATCHED, *ALWAYS_UNWATCHED]
    if services.missing.names or devices.missing.names or disks.missing.names:
        return [MAYBE_UNWATCHED, *ALWAYS_UNWATCHED]
    phrases = [*_services(services.typed_rows()), *_storage(devices.typed_rows(), disks.typed_rows())]
    return [*map(clean, phrases), *ALWAYS_UNWATCHED]


async def adopted_only_on(client: Client, node_id: str, converted: Container[str], mesh: str) -> list[str]:
    """Returns the daemons that adopt a unit or container of this host, and of no host outside the ids `converted`."""
    try:
        services = await client.fetch(SERVICES, Query(mesh=mesh, nodes=(node_id,), all=True, usage=False))
        daemons = await client.fetch(DAEMONS, Query(mesh=mesh))
    except QuarterdeckError as error:
        logger.debug("can't list the adopted services: %s", type(error).__name__)
        return []
    adopted = {row.wanted_as for row in services.typed_rows() if row.wanted_as}
    elsewhere = {row.name for row in daemons.typed_rows() if row.state and row.node_id not in converted}
    return sorted(map(clean, adopted - elsewhere))


def _services(services: list[ListedService]) -> Iterator[str]:
    counts = Counter(f"{row.engine} {row.kind}" for row in services if row.engine)
    for noun, count in sorted(counts.items()):
        yield counted(count, noun)
    users = {row.name.partition("+")[0] for row in services if row.kind == "unit" and "+" in row.name}
    if users:
        yield f"the units of user {some_names(sorted(users))}"


def _storage(devices: list[ListedHardware], disks: Iterable[ListedDisk]) -> Iterator[str]:
    names_by_phrase = {
        "the SMART data of": [row.name for row in devices if row.kind == "drive"],
        "the errors of ZFS pool": [row.name for row in devices if row.model == "zfs"],
        "the space of thin pool": [row.mount for row in disks if row.fstype == "lvm-thin"],
    }
    for phrase, names in names_by_phrase.items():
        if names:
            yield f"{phrase} {some_names(names)}"
