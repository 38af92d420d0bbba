"""Tests the list of things that go unwatched when a host becomes read-only."""

import asyncio
from unittest.mock import AsyncMock, Mock

from agent.core.lists.daemons import ListedDaemon
from agent.core.lists.disks import ListedDisk
from agent.core.lists.hardware import ListedHardware
from agent.core.lists.listing import Listing
from agent.core.lists.services import ListedService
from discovery.errors import Unreachable
from tui.ops.unwatched_forecast import ALWAYS_UNWATCHED, MAYBE_UNWATCHED, adopted_only_on, forecast_gaps


def forecast(responses):
    return asyncio.run(forecast_gaps(Mock(fetch=AsyncMock(side_effect=responses)), "id"))


def test_forecast_names_only_what_needs_root():
    services = [ListedService(name=name, kind="container", engine="docker") for name in ("web", "db")]
    services += [ListedService(name=name, kind="unit") for name in ("nginx.service", "ann+sync.service")]
    devices = [
        ListedHardware(kind="drive", name="/dev/sda", state="ok"),
        ListedHardware(kind="raid", name="md0", state="ok"),
    ]
    disks = [ListedDisk(mount="/", state="ok"), ListedDisk(mount="pve/data", fstype="lvm-thin", state="ok")]
    assert forecast(map(Listing.of, (services, devices, disks))) == [
        "2 docker containers",
        "the units of user ann",
        "the SMART data of /dev/sda",
        "the space of thin pool pve/data",
        *ALWAYS_UNWATCHED,
    ]


def test_forecast_without_response_names_all_candidates():
    assert forecast(Unreachable("no response")) == [MAYBE_UNWATCHED, *ALWAYS_UNWATCHED]


def test_adopted_service_is_named_unless_a_remaining_host_has_it():
    services = [
        ListedService(name="x.service", kind="unit", wanted_as=name) for name in ("shop", "web", None)
    ]
    places = [("shop", "a"), ("shop", "b"), ("web", "a"), ("web", "c")]
    daemons = [ListedDaemon(name=name, node_id=node, state="running") for name, node in places]
    client = Mock(fetch=AsyncMock(side_effect=map(Listing.of, (services, daemons))))
    assert asyncio.run(adopted_only_on(client, "a", {"a", "b"}, "lab")) == ["shop"]
