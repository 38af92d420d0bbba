"""Predicts which monitoring a host loses when its root agent becomes read-only."""

import asyncio
import logging
from collections import Counter
from collections.abc import Container, Iterable, Iterator

from agent.protocol.lists.checks import CHECKS, COMMAND, DISABLED, ListedCheck
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.disks import DISKS, ListedDisk
from agent.protocol.lists.hardware import HARDWARE, ListedHardware
from agent.protocol.lists.listing import Query
from agent.protocol.lists.services import SERVICES, ListedService
from agent.protocol.ops.probe_result import PING_NEEDS_GRANT
from discovery.errors import QuarterdeckError
from discovery.text import clean
from discovery.wording import counted, some_names
lazy from tui.client.client import Client
lazy from tui.deploy.installer.user_limits import UserLimits

logger = logging.getLogger(__name__)

ALWAYS_UNWATCHED = ("needed restarts", "files in private folders", "any future containers and guests")
MAYBE_UNWATCHED = (
    "any containers, guests, user units, drives, storage pools, disks in private folders and ping checks"
)
"""Stands for the details if the host doesn't respond."""


async def forecast_gaps(
    client: Client, node_id: str, converted: Container[str], mesh: str, limits: UserLimits | None
) -> list[str]:
    """Returns a phrase, such as `3 docker containers`, for each thing that a host can't monitor once it is read-only.

    `converted` has the ids of all hosts that become read-only. `limits` describes what the host hides from a non-root
    user, and is None if that couldn't be read.
    """
    query = Query(mesh=mesh, nodes=(node_id,), all=True, usage=False)
    try:
        services, devices, disks, checks = await asyncio.gather(
            client.fetch(SERVICES, query),
            client.fetch(HARDWARE, query),
            client.fetch(DISKS, query),
            client.fetch(CHECKS, Query(mesh=mesh)),
        )
    except QuarterdeckError as error:
        logger.debug("can't list what the host monitors: %s", type(error).__name__)
        return [MAYBE_UNWATCHED, *ALWAYS_UNWATCHED]
    if limits is None or any(listing.missing.names for listing in (services, devices, disks)):
        return [MAYBE_UNWATCHED, *ALWAYS_UNWATCHED]
    phrases = [
        *_checks(checks.rows, node_id, converted, may_ping=limits["may_ping"]),
        *_private_disks(disks.rows, limits["private_mounts"]),
        *_services(services.rows),
        *_storage(devices.rows, disks.rows),
    ]
    if limits["hides_processes"]:
        phrases.append("other users' processes")
    return [*map(clean, phrases), *ALWAYS_UNWATCHED]


async def adopted_only_on(client: Client, node_id: str, converted: Container[str], mesh: str) -> list[str]:
    """Returns the daemons that manage an existing unit or container on this host, and run on no host outside `converted`."""
    try:
        services = await client.fetch(SERVICES, Query(mesh=mesh, nodes=(node_id,), all=True, usage=False))
        daemons = await client.fetch(DAEMONS, Query(mesh=mesh))
    except QuarterdeckError as error:
        logger.debug("can't list the adopted services: %s", type(error).__name__)
        return []
    adopted = {row.wanted_as for row in services.rows if row.wanted_as}
    elsewhere = {row.name for row in daemons.rows if row.state and row.node_id not in converted}
    return sorted(adopted - elsewhere)


def _checks(
    checks: Iterable[ListedCheck], node_id: str, converted: Container[str], *, may_ping: bool
) -> Iterator[str]:
    """Yields phrases for the checks that a read-only host can't run, noting which of them no other host runs."""
    stopped_kinds = (COMMAND,) if may_ping else (COMMAND, "ping")
    names: dict[tuple[bool, str], list[str]] = {}
    for check in checks:
        runners = {result.node_id or "" for result in check.results if result.detail != PING_NEEDS_GRANT}
        if check.kind in stopped_kinds and check.state != DISABLED and node_id in runners:
            is_shared = any(runner not in converted for runner in runners)
            names.setdefault((is_shared, check.kind), []).append(check.name)
    for (is_shared, kind), group in sorted(names.items()):
        extent = "only on this host" if is_shared else "run by no other host"
        grant = "" if kind == COMMAND else ", needs net.ipv4.ping_group_range"
        noun = "check" if len(group) == 1 else "checks"
        yield f"{kind} {noun} {', '.join(group)} ({extent}{grant})"


def _private_disks(disks: Iterable[ListedDisk], private_mounts: Container[str]) -> Iterator[str]:
    for disk in disks:
        if disk.mount in private_mounts:
            problem = "" if disk.state == "ok" else f" (now {disk.state.replace('_', '-')})"
            yield f"disk {disk.mount}{problem}"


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
