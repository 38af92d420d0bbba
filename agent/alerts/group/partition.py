"""Distinguishes dead nodes from a failure of this node's own network. Pure.

A node that loses its uplink sees all other nodes die. So a death counts only while at least half of the previous
nodes still respond.
"""

import logging
from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import NamedTuple, Protocol

from agent.views.fleet.node_row import NodeRow

logger = logging.getLogger(__name__)


SAME_CAUSE_S = 60.0
"""Longest gap between the losses of two nodes that are treated as one incident."""
SILENT_AFTER_S = 15.0
"""Time after which an unresponsive node counts as unreachable, even if gossip hasn't declared it dead."""
SILENT_AFTER_S_PER_NODE = 0.04
"""Time added to SILENT_AFTER_S per node, because a large mesh is probed gradually."""

CONTACT_FRESH_S = 5.0
"""Time for which responses from other nodes count as proof that this node's network works."""
REJOIN_S = 60.0
"""Time that other nodes get to reappear after this node's network has recovered."""


class Peers(Protocol):
    """Liveness information from gossip about the nodes of this mesh."""

    def is_present(self, node_id: str) -> bool:
        """Returns True if a node is in the mesh now and can report its own state."""

    def responded_at(self, node_id: str) -> float:
        """Returns the time of a present node's last response, or infinity for the local node."""

    def last_loss_at(self) -> float:
        """Returns the time at which gossip last declared a node dead."""

    def started_ms(self, node_id: str) -> int | None:
        """Returns the start of a node's last known process, by its own clock."""

    def has_seen(self, node_id: str) -> bool:
        """Returns True if a host has been present at some time since this process started."""

    def have_all_booted(self) -> bool:
        """Returns True if all online hosts have booted around or after this agent's start, as after a power cut."""


class Verdict(NamedTuple):
    """The ids of the unreachable nodes that may still be alive, as behind a network partition."""

    cut_off_from: frozenset[str] = frozenset()
    """Nodes that were lost together with most of the mesh, which suggests that this node's own network failed."""
    unsure: frozenset[str] = frozenset()
    """Lost nodes that may still be starting, or since whose loss fewer than half of the nodes have responded."""


def classify_losses(lost: Mapping[str, float], present: int, heard: int, *, final: bool = False) -> Verdict:
    """Finds the lost nodes that may be alive behind a network partition.

    `lost` maps node ids to the time last seen. `present` counts the nodes not declared dead, and `heard` counts the
    nodes that responded since the last death. `final` means that no more responses are expected.
    """
    order = sorted(lost, key=lambda node: lost[node])
    # Losses in quick succession form one incident. `ends` has the index after each incident.
    ends = [
        at for at, (one, next_) in enumerate(pairwise(order), 1) if lost[next_] - lost[one] > SAME_CAUSE_S
    ]
    cut_off_from = set[str]()
    unsure = set[str]()
    for start, end in pairwise([0, *ends, len(order)]):
        later = len(order) - end  # Nodes lost later were still present during this incident.
        half = (present + later + end - start) / 2
        if (heard if final else present) + later < half:
            cut_off_from.update(order[start:end])
        elif heard + later < half:
            unsure.update(order[start:end])
    return Verdict(frozenset(cut_off_from), frozenset(unsure))


class PartitionDetector:
    """Detects whether this node is cut off from its mesh, and requests probes of other nodes when in doubt."""

    def __init__(self, peers: Peers, settled_at: float, *, is_host: bool = True) -> None:
        """Initializes the detector. `is_host` is False on a console or workstation.

        Until the time `settled_at`, nodes that haven't been seen since this agent started are assumed to be booting.
        """
        self._peers = peers
        self._settled_at = settled_at
        self._is_host = is_host
        self._unsure_since: float | None = None
        self._rejoining: frozenset[str] = frozenset()
        """Nodes that were unreachable during the last partition, and get time to reappear."""
        self._rejoined_at = 0.0
        self._asked_at: float | None = None
        self._contact_at = float("-inf")
        """Time at which half of the mesh was last confirmed to respond to this node."""
        self._present: list[NodeRow] = []
        self._own_part: set[str] = set()
        """Ids of the nodes on this node's side of the current partition."""
        self._loss_at = 0.0
        """Time at which a node was last declared dead. Kept here, because gossip forgets after a minute."""
        self._probe_since: float | None = None
        self.verdict = Verdict()
        self.missing: dict[str, str] = {}
        """Names of the nodes beyond the partition, by node id."""
        self.seen = 0
        """Number of hosts on this node's side of the partition."""
        self.total = 0
        """Number of hosts on both sides of the partition."""
        self.lasted_s = 0.0
        """Duration of the current partition, counted from the first node that was declared dead."""

    @property
    def is_cut_off(self) -> bool:
        """True if this node sees less than half of its mesh."""
        return bool(self.verdict.cut_off_from)

    @property
    def hosts_seen(self) -> int:
        """Number of present hosts, which includes this node if it is one."""
        return len(self._present)

    def take_probe_request(self) -> float | None:
        """Returns and clears the pending probe request, which is a time: nodes that are silent since then need a probe."""
        since = self._probe_since
        self._probe_since = None
        return since

    def update(self, rows: Collection[NodeRow], now: float) -> bool:
        """Recomputes which dead hosts may only be unreachable from this node. Returns True if the result changed."""
        before = self.verdict
        # A host that announced its shutdown ("left") is certainly down, and not merely unreachable.
        dead = [row for row in rows if row.state == "dead" and row.is_host and row.evidence.kind != "left"]
        self._present = [row for row in rows if row.present and row.is_host]
        if dead or self.is_cut_off:
            absent = {row.id: row for row in rows if not row.present}
            self.verdict = self._next_verdict(dead, absent, now)
        else:
            self.verdict = Verdict()
            self._unsure_since = None
        if self.verdict == before:
            return False
        logger.debug(
            "cut off from %d hosts; %d deaths unconfirmed",
            len(self.verdict.cut_off_from),
            len(self.verdict.unsure),
        )
        return True

    def _next_verdict(self, dead: list[NodeRow], absent: Mapping[str, NodeRow], now: float) -> Verdict:
        """Decides which of the `dead` hosts may in fact be alive.

        In the result, `cut_off_from` has the hosts behind a network partition, and `unsure` the hosts whose death is
        still unconfirmed. The remaining hosts are really down. A first classification, based on how many hosts still
        respond, is corrected for hosts that may be booting or reconnecting.
        """
        previous = self.verdict.cut_off_from
        self._loss_at = max(self._loss_at, self._peers.last_loss_at())
        responding = self._heard_since(self._loss_at)
        last_seen = {row.id: now - (row.age_ms(now) or 0.0) / 1000 for row in dead}
        cut_off_from, unsure = self._classify(last_seen, len(responding), now)
        if cut_off_from and now < self._settled_at:
            # This agent has just started, so the hosts that it hasn't seen may still be booting.
            booting = {row.id for row in dead if row.away} - previous
            unsure |= cut_off_from & booting
            cut_off_from -= booting
        # `_own_part` has the hosts on this node's side of the current partition.
        is_other_side_still_silent = responding <= self._own_part and previous <= absent.keys()
        if is_other_side_still_silent:
            # Only a response from the other side ends a partition; further deaths don't.
            cut_off_from |= previous
            unsure -= cut_off_from
        if cut_off_from:
            self._record_partition(cut_off_from, responding, absent, now)
        else:
            self._own_part = set()
            if now < self._rejoined_at + REJOIN_S:
                # The partition has just healed, and hosts reappear one by one.
                self._rejoining = self._rejoining.intersection(absent)
                unsure |= self._rejoining.intersection(last_seen)
        if self.is_after_outage(now):
            # All hosts have just booted, as after a power failure. A host that lost power a moment before this
            # host is remembered as dead, but may be booting too.
            unsure |= {node for node in last_seen if not self._peers.has_seen(node)} - cut_off_from
        return Verdict(cut_off_from, unsure)

    def _record_partition(
        self, cut_off_from: frozenset[str], responding: set[str], absent: Mapping[str, NodeRow], now: float
    ) -> None:
        """Updates the host names, counts and duration that describe the current partition."""
        self._rejoining = cut_off_from
        self._rejoined_at = now
        self._own_part |= responding
        gone = [absent[node] for node in cut_off_from]
        silent = [row for row in self._present if row.id not in self._own_part]
        self.missing = {row.id: row.name for row in sorted((*gone, *silent), key=lambda row: row.name)}
        self.seen = len(self._present) - len(silent)
        self.total = self.seen + len(self.missing)
        self.lasted_s = max((row.since_ms(now) or 0.0) / 1000 for row in gone)

    def is_after_outage(self, now: float) -> bool:
        """Returns True if all present hosts have just booted, as after a power failure, and more hosts may follow."""
        return self._is_host and now < self._settled_at and self._peers.have_all_booted()

    def _classify(self, lost: Mapping[str, float], heard: int, now: float) -> Verdict:
        present = len(self._present)
        if self._is_host:
            verdict = classify_losses(lost, present, heard)
        else:  # A workstation never reports being cut off, so one responding host must suffice.
            all_lost = frozenset(() if heard else lost)
            verdict = Verdict(unsure=all_lost) if present else Verdict(all_lost)
        if not verdict.unsure:
            self._unsure_since = None
            return verdict
        self._probe_since = self._loss_at
        if self._unsure_since is None:
            self._unsure_since = now
        if now - self._unsure_since > SILENT_AFTER_S + SILENT_AFTER_S_PER_NODE * present:
            return classify_losses(lost, present, heard, final=True)
        return verdict

    def has_contact(self, now: float) -> bool:
        """Returns True if at least half of the online hosts have responded recently, so the local network works.

        Otherwise requests that the hosts be probed, and returns False. The caller should then try again soon.
        """
        if now - self._contact_at < CONTACT_FRESH_S:
            return True
        if self._asked_at is None:
            self._asked_at = now
        heard = len(self._heard_since(self._asked_at))
        if 2 * heard < len(self._present) or (heard < 2 and len(self._present) > 1):
            self._probe_since = self._asked_at
            return False
        self._contact_at = now
        self._asked_at = None
        return True

    def _heard_since(self, since: float) -> set[str]:
        """Returns the ids of the present nodes that have responded after `since`, including this node."""
        return {row.id for row in self._present if self._peers.responded_at(row.id) > since}
