"""Tests the list of things that go unwatched when a host becomes read-only."""

import asyncio
from unittest.mock import AsyncMock, Mock

from agent.core.lists.disks import ListedDisk
from agent.core.lists.hardware import ListedHardware
from agent.core.lists.listing import Listing
from agent.core.lists.services import ListedService
from discovery.errors import Unreachable
from tui.ops.unwatched_forecast import ALWAYS_UNWATCHED, MAYBE_UNWATCHED, forecast_gaps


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
