"""Builds the rows of `qd meshes`, one per mesh."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol, cast

from agent.context.node_context import NodeContext
from agent.mesh.federation.authorized_meshes import AuthorizedMeshes
from agent.mesh.federation.directory_client import DirectoryClient
from agent.mesh.federation.directory_server import DirectoryServer
from agent.mesh.federation.mesh_watch import MeshWatch
from agent.mesh.federation.node_backbone import NodeBackbone
from agent.mesh.federation.publisher_candidates import PublisherCandidates
from agent.mesh.federation.watch_table import MeshState, WatchedMesh
from agent.protocol.api.meshes import ImpostorInfo, MeshInfo, PublisherInfo
from agent.system.clocks.steady_clock import steady_ms
from discovery.directory import Directory, MeshEntry
from discovery.identity import Identity, id_text
from discovery.lease import Lease
from discovery.lifecycle import State
from discovery.member import Member, addr_text
from discovery.sshkey import pub_fingerprint
from discovery.summary import Summary
from discovery.swim import Swim


class Owner(Protocol):
    """The part of `Federation` that `MeshRows` uses."""

    identity: Identity | None
    authorized_meshes: AuthorizedMeshes
    lease: Lease
    directory: Directory
    candidates: PublisherCandidates
    backbone: NodeBackbone
    directory_client: DirectoryClient
    directory_server: DirectoryServer
    watch: MeshWatch

    def is_expired(self, listing: MeshEntry) -> bool: ...


_NOT_RECEIVED = cast("MeshInfo", {})


@dataclass
class MeshRows:
    """A callable that returns the current rows of `qd meshes`."""

    context: NodeContext
    swim: Swim
    name_of: Callable[[int], str]
    federation: Owner

    def __call__(self) -> list[MeshInfo]:
        """Returns the rows of `qd meshes`: this node's own mesh first, then the others by name."""
        federation = self.federation
        source_rows = {} if federation.candidates.active else federation.directory_client.mesh_rows
        own = self._own_row()
        if own["mesh"] in source_rows:
            _complete_own_row(own, *source_rows[own["mesh"]])
        rows = [own]
        listings = federation.directory.meshes
        watch = federation.watch
        for mesh in sorted({*listings, *watch.table.entries}):
            state = watch.state(mesh)
            _, received = source_rows.get(mesh, (0.0, _NOT_RECEIVED))
            if state is MeshState.DOWN:
                # A console of that mesh may still publish it, so the directory doesn't count.
                rows.append(self._down_row(watch.table.entries[mesh], own, received))
            elif mesh in listings:
                row = self._remote_row(listings[mesh], received)
                if state is MeshState.OFF and row["listed"] is False:
                    # The counts of its last summary lack the hosts that stopped earlier.
                    row["hosts"] = _last_known_hosts(watch.table.entries[mesh])
                    row["reason"] = "its hosts are off as planned"
                rows.append(row)
        return rows

    def _own_row(self) -> MeshInfo:
        swim = self.swim
        members = [swim.local, *swim.members.values()]
        lease = self.federation.lease
        expires_s = lease.expires_in_s(time.monotonic())
        cpu, mem = summary_load(members)
        return {
            "mesh": self.context.mesh,
            "publisher": self._own_publisher(members),
            "epoch": lease.epoch or None,
            "version": self.federation.directory_server.version if lease.is_holder else None,
            "expires_in_ms": None if expires_s is None else _ms(expires_s),
            "expired": False,
            "nodes": _counts(Counter(member.state for member in members)),
            "hosts": _counts(Counter(member.state for member in members if member.record.is_host)),
            "cpu": _fraction(cpu),
            "mem": _fraction(mem),
            "age_ms": 0,
            "home": True,
            "pub": pub_fingerprint(self.federation.identity.pub) if self.federation.identity else None,
            "impostors": self._impostors(self.context.mesh),
            "backbone": self.federation.backbone.mode,
            "route": None,
            "rtt_ms": None,
            "listed": None,
            "reason": None,
        }

    def _own_publisher(self, members: Iterable[Member]) -> PublisherInfo:
        holder = self.federation.lease.holder
        if holder is None:
            return {"id": None, "name": None, "addr": None}
        publisher = next((member for member in members if member.id == holder), None)
        addr = None
        if publisher is not None:
            addr = publisher.addr or next(iter(publisher.record.addrs), None)
        return {
            "id": id_text(holder),
            "name": self.name_of(holder),
            "addr": addr_text(addr) if addr else None,
        }

    def _remote_row(self, listing: MeshEntry, received: MeshInfo) -> MeshInfo:
        """Returns the `qd meshes` row of another mesh.

        `received` is the row that a member of this mesh has sent for that mesh, or else empty. It supplies the
        connection details, such as the route, that this node lacks unless it subscribes to the other mesh itself.
        """
        now = time.monotonic()
        summary = listing.summary
        subscription = self.federation.directory_client.subscriptions.get(listing.mesh)
        counts, hosts = _count_states(listing)
        # `listing.expired` only means that the summary is too old to show its numbers. The row is marked as expired
        # only if the mesh stopped reporting unexpectedly, and not during planned downtime.
        expired = self.federation.is_expired(listing)
        expires_s = self.federation.directory.expires_in_s(listing.mesh, now)
        rtt_s = subscription.rtt_s if subscription else None
        return {
            "mesh": listing.mesh,
            "publisher": _publisher(summary),
            "epoch": summary.epoch,
            "version": summary.version,
            "expires_in_ms": _ms(expires_s) if expires_s is not None else None,
            "expired": expired,
            "nodes": _counts(counts, known=not listing.expired),
            "hosts": _counts(hosts, known=not listing.expired),
            "cpu": _fraction(None if listing.expired else summary.cpu),
            "mem": _fraction(None if listing.expired else summary.mem),
            "age_ms": _ms(listing.silent_s(now)),
            "home": listing.pub in self.federation.authorized_meshes.home_meshes(),
            "pub": pub_fingerprint(listing.pub),
            "impostors": self._impostors(listing.mesh) or received.get("impostors") or [],
            "backbone": self.federation.backbone.mode or received.get("backbone"),
            "route": subscription.route if subscription else received.get("route"),
            "rtt_ms": round(rtt_s * 1000, 3) if rtt_s is not None else received.get("rtt_ms"),
            "listed": subscription.listed if subscription else received.get("listed"),
            "reason": (subscription.problem if subscription else received.get("reason")) or None,
        }

    def _down_row(self, entry: WatchedMesh, own: MeshInfo, received: MeshInfo) -> MeshInfo:
        """Returns the row of a mesh whose hosts are unreachable, based on its last summary."""
        summary = entry.summary
        subscription = self.federation.directory_client.subscriptions.get(entry.name)
        listed = subscription.listed if subscription else received.get("listed")
        nodes = hosts = _last_known_hosts(entry)
        listing = self.federation.directory.meshes.get(entry.name)
        if listing is not None and len(listing.members) > nodes["total"]:
            # The rows include consoles, and may be newer than the last summary.
            nodes = {**hosts, "total": len(listing.members)}
        return {
            "mesh": entry.name,
            "publisher": _publisher(summary),
            "epoch": summary.epoch,
            "version": summary.version,
            "expires_in_ms": 0,
            "expired": True,
            "nodes": nodes,
            "hosts": hosts,
            "cpu": None,
            "mem": None,
            "age_ms": max(0, steady_ms() - entry.seen_ms),
            "home": summary.mesh_pub in self.federation.authorized_meshes.home_meshes(),
            "pub": pub_fingerprint(summary.mesh_pub),
            "impostors": self._impostors(entry.name) or received.get("impostors") or [],
            "backbone": own["backbone"],
            "route": None,
            "rtt_ms": None,
            "listed": bool(listed),  # clients take null for the agent's own mesh
            "reason": None,
        }

    def _impostors(self, mesh: str) -> list[ImpostorInfo]:
        now = time.monotonic()
        return [
            {
                "pub": pub_fingerprint(pub),
                "publisher": impostor.publisher,
                "addr": addr_text(impostor.addr) if impostor.addr else None,
                "age_ms": _ms(now - impostor.last_at),
            }
            for pub, impostor in self.federation.directory.impostors.get(mesh, {}).items()
        ]


def summary_load(members: Iterable[Member]) -> tuple[int | None, int | None]:
    """Returns the mean (CPU, memory) usage of the running members, in permille. A value is None if no member reports it."""
    loads = [member.vitals for member in members if member.present and member.vitals]
    cpu = [vitals.cpu for vitals in loads if vitals.cpu is not None]
    mem = [vitals.mem for vitals in loads if vitals.mem is not None]
    mean_cpu = round(sum(cpu) / len(cpu)) if cpu else None
    mean_mem = round(sum(mem) / len(mem)) if mem else None
    return mean_cpu, mean_mem


def _last_known_hosts(entry: WatchedMesh) -> dict[str, int]:
    return _counts({State.DEAD: entry.hosts.total}, known=False)


def _publisher(summary: Summary) -> PublisherInfo:
    addr = addr_text(summary.addrs[0]) if summary.addrs else None
    return {"id": id_text(summary.publisher_id), "name": summary.publisher_name, "addr": addr}


def _count_states(listing: MeshEntry) -> tuple[Counter[State], Counter[State]]:
    """Returns (all nodes by state, hosts by state), from a mesh's node list if available, or else from its summary."""
    if not listing.has_rows:
        return Counter(listing.summary.counts), _host_states(listing.summary)
    members = listing.members.values()
    host_states = Counter(member.state for member in members if member.record.is_host)
    return Counter(member.state for member in members), host_states


def _host_states(summary: Summary) -> Counter[State]:
    """Estimates the number of hosts in each state, from a mesh summary that counts all nodes by state.

    The summary doesn't say which states its consoles and workstations are in. They are subtracted from the joining
    nodes first, then from the alive nodes, and then from the degraded nodes.
    """
    states = Counter(summary.counts)
    if summary.hosts is None:
        return states
    surplus = states.total() - states[State.DEAD] - states[State.LEAVING] - summary.hosts.running
    for state in (State.JOINING, State.ALIVE, State.DEGRADED):
        removed = max(0, min(surplus, states[state]))
        states[state] -= removed
        surplus -= removed
    return states


def _complete_own_row(own: MeshInfo, received_at: float, received: MeshInfo) -> None:
    """Fills in the version, backbone and lease expiry of `own`, the `qd meshes` row of this node's mesh.

    The values come from `received`: the same row as built by a member that is connected to the other meshes. That row
    arrived at the monotonic time `received_at`.
    """
    if own["version"] is None:
        own["version"] = received.get("version")
    if own["backbone"] is None:
        own["backbone"] = received.get("backbone")
    expires_ms = received.get("expires_in_ms")
    if own["publisher"]["id"] is not None and isinstance(expires_ms, int):
        own["expires_in_ms"] = max(0, expires_ms - _ms(time.monotonic() - received_at))


def _counts(states: Mapping[State, int], *, known: bool = True) -> dict[str, int]:
    """Returns the number of nodes in each state by the state's name, and their sum under `total`.

    `known` is False if the mesh's data has expired. Only the total is then kept, and every other count is 0.
    """
    counts = {"total": sum(states.values())}
    for state in State:
        counts[state.word] = states.get(state, 0) if known else 0
    return counts


def _fraction(permille: int | None) -> float | None:
    return None if permille is None else permille / 1000


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))
