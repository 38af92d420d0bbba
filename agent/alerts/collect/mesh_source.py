"""Reads the status of other meshes for alerts, and checks whether a local fault makes one unreachable."""

import asyncio
import logging
import time
from collections.abc import Collection
from typing import NamedTuple

from agent.alerts.collect.mesh_problems import AlertMeshRow
from agent.mesh.federation.federation import Federation
from agent.mesh.federation.watch_table import MeshState
from agent.protocol.api.meshes import MeshInfo
from discovery.bounded_dict import BoundedDict

logger = logging.getLogger(__name__)

PROBE_EVERY_S = 30.0
PROBE_TIMEOUT_S = 3.0
FIND_EVERY_S = 1.0


class ProbeResult(NamedTuple):
    has_responded: bool
    at: float


class MeshSource:
    """Supplies the status of other meshes to the alert rules, and tests whether those meshes are reachable."""

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self._probes = BoundedDict[str, ProbeResult]()

    @property
    def has_others(self) -> bool:
        return bool(self._federation.watch.table.entries)

    async def rows(self, *, only_watched: bool) -> list[AlertMeshRow]:
        """Returns a row for each known mesh.

        With `only_watched`, the mesh directory isn't read unless a mesh is watched.
        """
        federation = self._federation
        watch = federation.watch
        is_idle = only_watched and not self.has_others
        if not is_idle:
            with federation.directory_client.reading():
                await federation.directory_client.ready()
        await asyncio.gather(*map(self._probe, self._due_probes()))

        now = time.monotonic()
        listed = [] if is_idle else federation.rows()
        rows = {data["mesh"]: AlertMeshRow(data, now) for data in listed}
        for name in {*watch.table.entries, *watch.table.forgotten} - rows.keys():
            rows[name] = AlertMeshRow(_unlisted_mesh(name), now)
            rows[name].is_listed = False
        for name, row in rows.items():
            state = watch.state(name)
            row.is_retired = state in (MeshState.FORGOTTEN, MeshState.OFF)
            row.is_undecided = state is MeshState.UNKNOWN
            row.is_local_fault = row.expired and self._is_local_fault(name)
            row.has_responded = self._has_responded(name)
            row.watched_meshes = len(watch.table.entries)
        return list(rows.values())

    async def find(self, names: Collection[str], timeout_s: float) -> bool:
        """Probes the named meshes. Returns True as soon as any mesh is reachable, or False after the timeout."""
        until = time.monotonic() + timeout_s
        while True:
            self._federation.backbone.greet(self._federation.watch.addrs())
            responses = await asyncio.gather(*map(self._probe, names))
            if any(responses) or any(map(self._is_up, names)):
                return True
            if time.monotonic() >= until:
                return False
            await asyncio.sleep(FIND_EVERY_S)

    def _is_up(self, name: str) -> bool:
        return self._federation.watch.state(name) is MeshState.UP

    def _due_probes(self) -> list[str]:
        watch = self._federation.watch
        due = []
        for name in watch.table.entries:
            last = self._probes.get(name)
            if watch.state(name) is not MeshState.DOWN:
                self._probes.pop(name, None)
            elif last is None or time.monotonic() - last.at >= PROBE_EVERY_S:
                due.append(name)
        return due

    async def _probe(self, name: str) -> bool:
        """Returns True if the host that last published the mesh's status responds to a direct request."""
        entry = self._federation.watch.table.entries.get(name)
        if entry is None or not entry.hosts.by_host:
            return False
        has_responded = await self._federation.directory_client.is_publisher_reachable(
            entry.summary, PROBE_TIMEOUT_S
        )
        self._probes[name] = ProbeResult(has_responded, time.monotonic())
        return has_responded

    def _has_responded(self, name: str) -> bool:
        probe = self._probes.get(name)
        return probe is not None and probe.has_responded

    def _is_local_fault(self, name: str) -> bool:
        federation = self._federation
        entries = federation.watch.table.entries
        if name not in entries:
            logger.debug("mesh %s: no alert, because no host of this mesh has seen it", name)
            return True
        if self._has_responded(name):
            logger.debug("mesh %s: no alert, because it responds directly; the backbone has failed", name)
            return True
        if not entries[name].via_gateway or federation.candidates.has_gateway:
            return False
        gateway_is_away = any(entry.record.kind == "gateway" for entry in federation.inventory.away())
        if gateway_is_away and not any(map(self._is_up, entries)):
            logger.debug("mesh %s: no alert, because no mesh has been visible without the gateway", name)
            return True
        return False


def _unlisted_mesh(name: str) -> MeshInfo:
    """Returns a placeholder row for a mesh, when nothing but its name is known."""
    return MeshInfo(
        mesh=name,
        publisher={"id": None, "name": None, "addr": None},
        epoch=None,
        version=None,
        expires_in_ms=None,
        expired=False,
        nodes={},
        cpu=None,
        mem=None,
        age_ms=None,
        home=False,
        pub=None,
        impostors=[],
        backbone=None,
        route=None,
        rtt_ms=None,
        listed=None,
        reason=None,
    )
