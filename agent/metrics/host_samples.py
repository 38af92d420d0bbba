"""Metrics of each file system, and of pending patches."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from math import inf

from msgspec.structs import replace

from agent.metrics.samples import NODE_LABELS, Sample, SampleSet, label_value, node_labels, seconds
from agent.protocol.lists.disks import DISKS, OK, ListedDisk
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.patches import PATCHES, ListedPatches
from agent.rpc.lists import Lists
from discovery.errors import QuarterdeckError

logger = logging.getLogger(__name__)

TIMEOUT_S = 6.5
CACHE_S = 30.0
"""Cache lifetime of the rows. The metrics pages need no login, and a refresh queries every host."""
DISKS_MAX = 5000
DISK_LABELS = (*NODE_LABELS, "mountpoint", "fstype")
_DISK_METRICS: tuple[tuple[str, str, Callable[[ListedDisk], object]], ...] = (
    ("filesystem_ok", "1 if the file system's state is ok.", lambda disk: disk.state == OK),
    ("filesystem_size_bytes", "Size of the file system.", lambda disk: disk.size_bytes),
    ("filesystem_avail_bytes", "Space that ordinary users can still fill.", lambda disk: disk.free_bytes),
    ("filesystem_used_ratio", "Space in use, 0 to 1, as df counts.", lambda disk: disk.used),
    ("filesystem_inodes_used_ratio", "Inodes in use, 0 to 1.", lambda disk: disk.inodes_used),
)
_PATCH_METRICS: tuple[tuple[str, str, Callable[[ListedPatches], object]], ...] = (
    ("patches_pending", "Packages that have an upgrade.", lambda row: row.pending),
    ("patches_security", "Packages that have a security fix.", lambda row: row.security),
    ("patches_reboot_needed", "1 if the host needs a reboot.", lambda row: row.reboot_needed),
    ("patches_lists_age_seconds", "Age of the package lists.", lambda row: seconds(row.lists_age_ms)),
)


class HostSamples:
    """Provides the Prometheus metrics of disks and pending patches, and caches their data for CACHE_S."""

    def __init__(self, lists: Lists) -> None:
        self._lists = lists
        self._disks: list[ListedDisk] = []
        self._patches: list[ListedPatches] = []
        self._read_s = -inf

    async def read(self, query: Query, nodes: Sequence[ListedNode]) -> list[Sample]:
        if time.monotonic() > self._read_s + CACHE_S:
            # A brief query returns the known patches, without starting the package manager.
            disks, patches = await asyncio.gather(
                self._rows(DISKS, query), self._rows(PATCHES, replace(query, brief=True))
            )
            self._disks = DISKS.parse(disks[:DISKS_MAX])
            self._patches = [replace(row, packages=[]) for row in PATCHES.parse(patches)]
            self._read_s = time.monotonic()
        return host_samples(nodes, self._disks, self._patches)

    async def _rows(self, spec: ListSpec, query: Query) -> list[Row]:
        """Fetches the rows of the list `spec`, such as the disks, from the nodes.

        Returns no rows after an error or a timeout, so that the other metrics are still served.
        """
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return (await self._lists.gather(spec, query)).rows
        except (QuarterdeckError, OSError) as error:
            logger.debug("no metrics of %s: %s", spec.name, type(error).__name__)
            return []


def host_samples(
    nodes: Iterable[ListedNode], disks: Iterable[ListedDisk], patches: Iterable[ListedPatches]
) -> list[Sample]:
    """Returns the Prometheus metrics of the nodes' disks and patches, omitting unknown or outdated values."""
    labels: dict[str | None, tuple[str, ...]] = {row.id: node_labels(row) for row in nodes}
    samples = SampleSet()
    for disk in disks:
        if disk.node_id in labels and not disk.ago_ms:
            values = (*labels[disk.node_id], label_value(disk.mount), label_value(disk.fstype))
            for name, text, read_disk in _DISK_METRICS:
                samples.add(name, text, DISK_LABELS, values, read_disk(disk))
    for row in patches:
        if row.node_id in labels:
            for name, text, read_patches in _PATCH_METRICS:
                samples.add(name, text, NODE_LABELS, labels[row.node_id], read_patches(row))
    return [sample for sample in samples.values() if sample.values]
