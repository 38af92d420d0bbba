"""Elects the node that notifies, from a few bytes in each member record, so that all nodes agree without
asking. Pure.

A capability is what a host needs to notify an alert's receivers: contacts, a program, Apprise. Alerts with
equal needs share one capability, which is one bit in the member record. Among the nodes that have it, the one
that has run longest notifies and the next stands by. So the task moves only when a node ends. Consoles rank
last, because people close them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from heapq import nsmallest
from typing import NamedTuple

from agent.core.spec.alert_rules import AlertRule, ReceiverNeeds, needs_of
from agent.core.spec.assignment_bits import AssignmentBits

START_BYTES = 6
CAPABILITIES_MAX = 256
"""Number of capabilities that fit into a member record. Further alerts go to the first node, able or not."""
ELECTED = 2
"""Number of nodes that evaluate an alert: the notifier and the standby node."""


class Candidate(NamedTuple):
    """Describes a present member that can notify somebody."""

    is_console: bool
    """True for a console, which ranks last."""
    start_ms: int
    id: int
    capabilities: frozenset[str]


class Capabilities:
    """Packs the capabilities for one spec into member records, and parses them."""

    def __init__(self, alerts: Iterable[AlertRule]) -> None:
        self.default = ""
        """Capability of every node that reads alerts, for alerts without receivers."""
        self.needs: dict[str, ReceiverNeeds] = {self.default: ReceiverNeeds()}
        self.by_alert: dict[str, str] = {}
        """Capability by alert name."""
        for alert in alerts:
            needs = needs_of(alert)
            known = bool(alert.to or alert.run) and (
                needs.text in self.needs or len(self.needs) < CAPABILITIES_MAX
            )
            self.by_alert[alert.name] = needs.text if known else self.default
            if known:
                self.needs[needs.text] = needs
        self._bits = AssignmentBits(self.needs)

    def pack(self, start_ms: int, able: Collection[str]) -> bytes:
        """Returns the bytes for the record of a node that began at `start_ms`; empty if it has no capability."""
        bits = self._bits.encode(able)
        return start_ms.to_bytes(START_BYTES, "big") + bits if bits else b""

    def parse(self, node: int, kind: str, tells: bytes) -> Candidate | None:
        """Returns a candidate from another node's record; None if it has no capability or another spec."""
        ways = self._bits.decode(tells[START_BYTES:]) if len(tells) > START_BYTES else None
        if not ways:
            return None
        return Candidate(kind == "console", int.from_bytes(tells[:START_BYTES], "big"), node, ways)


def rank_notifiers(way: str, candidates: Iterable[Candidate]) -> list[int]:
    """Returns the ids of the notifier and the standby node for a capability."""
    able = ((each.is_console, each.start_ms, each.id) for each in candidates if way in each.capabilities)
    return [node for _, _, node in nsmallest(ELECTED, able)]
