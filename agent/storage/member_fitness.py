"""Derives the inputs of replica placement from members' gossip records, load and round-trip times."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from agent.programs.reconciler.maintenance import DRAINING
from agent.storage.holder_score import HolderCandidate
from discovery.errors import Refused
from discovery.lifecycle import State
from discovery.member import Member
from discovery.swim import Swim

ZONE_TAG = "zone"
CONSOLE = "console"
"""Node kind that takes no replicas, because it ends when its window is closed."""

type LacksSecrets = Callable[[int], bool]
"""Returns True if the node with this id was admitted without the right `secrets`."""

_DRAINING_STATES = frozenset(state.value for state in DRAINING)


def is_draining(member: Member) -> bool:
    """Returns True if a member is draining or in maintenance, so its copies don't count as replicas."""
    return member.state is State.DRAINING or member.record.maintenance in _DRAINING_STATES


def live_hosts(members: Mapping[int, Member]) -> dict[int, Member]:
    return {node: member for node, member in members.items() if member.present and member.record.is_host}


def backup_candidates(members: Mapping[int, Member], lacks_secrets: LacksSecrets) -> dict[int, Member]:
    """Returns the live hosts that may store backups of other nodes' state, logs and snapshots, by id."""
    return {node: member for node, member in live_hosts(members).items() if not lacks_secrets(node)}


def require_backup_right(swim: Swim, lacks_secrets: LacksSecrets) -> None:
    """Raises Refused `no_secrets` unless this node may store backups of other nodes."""
    if lacks_secrets(swim.local.id):
        raise Refused("no_secrets", "was admitted with --no-secrets, and keeps no copies for other hosts")


class NonHosts:
    """Tracks the ids of the nodes that are consoles or workstations rather than managed hosts.

    Only changed members are re-examined, so the cost doesn't grow with the size of the mesh.
    """

    def __init__(self, swim: Swim) -> None:
        self._swim = swim
        self._changed = swim.watch_changes()
        self._ids = set() if swim.local.record.is_host else {swim.local.id}

    def ids(self) -> set[int]:
        while self._changed:
            node = self._changed.pop()
            member = self._swim.local if node == self._swim.local.id else self._swim.members.get(node)
            if member is None or member.record.is_host:
                self._ids.discard(node)
            else:
                self._ids.add(node)
        return self._ids


@dataclass(eq=False)
class PlacementCandidates(Mapping[int, HolderCandidate]):
    """A lazy mapping from node id to `HolderCandidate`, for all members and this node."""

    me: Member
    members: Mapping[int, Member]
    make: Callable[[Member], HolderCandidate]

    def __getitem__(self, node: int) -> HolderCandidate:
        return self.make(self.me if node == self.me.id else self.members[node])

    def __iter__(self) -> Iterator[int]:
        yield from self.members
        yield self.me.id

    def __len__(self) -> int:
        return len(self.members) + 1


def placement_candidate(
    member: Member, avoided: bool, *, draining: bool = False, disk_budget: float = 95.0
) -> HolderCandidate:
    """Converts a member to a `HolderCandidate`.

    `disk_budget` is the maximum disk usage in percent for members that are too old to report their own.
    """
    record = member.record
    vitals = member.vitals
    per_mille = (None, None, None) if vitals is None else (vitals.disk, vitals.cpu, vitals.mem)
    disk, cpu, mem = (None if value is None else value / 1000 for value in per_mille)
    if vitals is not None and vitals.disk_budget is not None:
        disk_budget = vitals.disk_budget / 10

    return HolderCandidate(
        member.id,
        record.name,
        live=member.present,
        cordoned=record.takes_no_replicas or record.kind == CONSOLE,
        workstation=record.workstation,
        draining=draining or is_draining(member),
        avoided=avoided,
        disk=disk,
        cpu=cpu,
        mem=mem,
        rtt_ms=None if member.rtt_s is None else member.rtt_s * 1000,
        zone=record.tags.get(ZONE_TAG, ""),
        least_free=1 - disk_budget / 100,
    )
