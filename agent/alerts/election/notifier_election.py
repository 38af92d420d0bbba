"""Elects the node that notifies, from a few bytes in each member record, so that all nodes agree without asking. Pure.

A capability is what a host needs to notify an alert's receivers: contacts, a program. Alerts with equal needs share one
capability, which is one bit in the member record. Among the nodes that have it, the one that has run longest notifies and
the next stands by. So the task moves only when a node ends. Consoles and workstations offer only what no host has.

A host that is *behind* can't store replicated records, because its disk is full: it would miss new contacts and
silences, and couldn't record its notifications. Such a host ranks after the others, and a host with a wrong clock ranks
lower still.
"""

from collections.abc import Collection, Container, Iterable, Sequence
from heapq import nsmallest
from typing import NamedTuple

from agent.spec.alert_rules import AlertRule, ReceiverNeeds, needs_of
from agent.spec.assignment_bits import HASH_BYTES, AssignmentBits

START_BYTES = 6
STOPPED = 2 ** (8 * START_BYTES) - 1
"""The start time that a stopping node publishes to leave the election. The node's capabilities stay visible."""
HOST_TICK_MS = 64
"""Unit in which hosts publish their start time. The lowest published value wins the election.

Workstations publish milliseconds, and so rank last. Versions that run side by side must use the same unit.
"""
BEHIND = 12 * 10**11
"""Penalty added to the published start time of a host that can't write records.

For scale: hosts publish about 3 * 10**10, and workstations more than 17 * 10**11.
"""
WRONG_CLOCK = 15 * 10**11
"""Penalty added to the published start time of a host with a wrong clock, which ranks it after all other hosts."""
CAPABILITIES_MAX = 256
"""Number of capability bits in a member record for the spec's rules.

Further rules go to the first node, able or not.
"""
FURTHER_MAX = 16
"""Number of additional capability bits in a member record for built-in alerts and heartbeats."""
ELECTED = 2
"""Number of nodes that evaluate an alert: the notifier and the standby node."""
DEFAULT = ""
"""Capability of every node that reads alerts, for alerts without receivers."""


class Candidate(NamedTuple):
    """Describes a present member that can notify at least one receiver."""

    is_console: bool
    """True for a console, which ranks last."""
    start_ms: int
    id: int
    capabilities: frozenset[str]


class Capabilities:
    """Encodes and decodes the bits in a node's gossip record that say which receivers the node can notify.

    The bits for the spec's rules come first. They are followed by the bits for the heartbeat contacts in `pinged`, and
    for the rules that are routed like built-in alerts.
    """

    def __init__(self, rules: Sequence[AlertRule] = (), pinged: Collection[str] = ()) -> None:
        self.needs: dict[str, ReceiverNeeds] = {DEFAULT: ReceiverNeeds()}
        custom = (rule for rule in rules if not rule.builtin and not rule.lacks_receiver)
        self.by_alert = {rule.name: self._add(rule, CAPABILITIES_MAX) for rule in custom}
        """Capability by alert name."""
        of_spec = self._of_spec = set(self.needs)
        most = len(of_spec) + FURTHER_MAX
        self.of_pings = self._add(AlertRule(name="", when="", to=list(pinged)), most)
        self.by_alert |= {
            rule.name: self._add(rule, most) for rule in rules if rule.name not in self.by_alert
        }
        self._bits = AssignmentBits(of_spec)
        self._further_bits = AssignmentBits(self.needs.keys() - of_spec)
        self._further_at = START_BYTES + HASH_BYTES + (len(of_spec) + 7) // 8

    def _add(self, rule: AlertRule, limit: int) -> str:
        needs = needs_of(rule)
        if not (rule.to or rule.run) or (needs.text not in self.needs and len(self.needs) >= limit):
            return DEFAULT
        self.needs[needs.text] = needs
        return needs.text

    def pack(self, start_ms: int, able: Collection[str], *, is_host: bool = True, handicap: int = 0) -> bytes:
        """Encodes a node's election rank and its sending capabilities (`able`) for its gossip record.

        An earlier `start_ms` ranks higher, and `handicap` lowers the rank. Returns empty bytes if `able` is empty.
        """
        if not able:
            return b""
        if start_ms != STOPPED:
            start_ms = min(STOPPED - 1, max(0, start_ms) // (HOST_TICK_MS if is_host else 1) + handicap)
        encoded = start_ms.to_bytes(START_BYTES, "big") + self._bits.encode(able)
        further = self._further_bits.encode(able)
        return encoded.ljust(self._further_at, b"\0") + further if further else encoded

    def offered(self, encoded: bytes) -> frozenset[str] | None:
        """Returns the groups of receivers that a node can notify, decoded from its gossip record.

        Returns None if there are none, or if they were encoded for a different set of rules.
        """
        capabilities = self._bits.decode(encoded[START_BYTES : self._further_at]) or frozenset()
        return capabilities | (self._further_bits.decode(encoded[self._further_at :]) or frozenset()) or None

    def parse(self, node: int, kind: str, encoded: bytes) -> Candidate | None:
        """Decodes the election bytes in another node's gossip record into a candidate for sending alerts.

        Returns None if the node is shutting down, or can send none of the current rules.
        """
        capabilities = self.offered(encoded)
        start_ms = int.from_bytes(encoded[:START_BYTES], "big")
        if not capabilities or start_ms == STOPPED:
            return None
        return Candidate(kind == "console", start_ms, node, capabilities)

    def presume(self, node: int, encoded: bytes, stored: Container[str]) -> Candidate | None:
        """Decodes another host's candidacy leniently, for use while this node's alert rules may be outdated.

        Capability bits that were encoded for different rules can't be decoded. The host is then assumed to be able to
        notify all contacts in `stored`. Returns None if the host offers nothing, or is shutting down.
        """
        start_ms = int.from_bytes(encoded[:START_BYTES], "big")
        if not encoded or start_ms == STOPPED:
            return None
        capabilities = set(self.offered(encoded) or ())
        for bits, part, of in (
            (self._bits, encoded[START_BYTES : self._further_at], self._of_spec),
            (self._further_bits, encoded[self._further_at :], self.needs.keys() - self._of_spec),
        ):
            if bits.decode(part) is None:
                capabilities |= {
                    capability for capability in of if not _is_local(self.needs[capability], stored)
                }
        return Candidate(False, start_ms, node, frozenset(capabilities))

    def missing_on_hosts(
        self, able: Iterable[str], hosts: Iterable[bytes], stored: Container[str]
    ) -> set[str]:
        """Returns the sending capabilities in `able` that no host has.

        A console or workstation stands for election only for these capabilities. `hosts` has the encoded capabilities
        of all hosts, online or not. The contacts in `stored` are replicated, so every host counts as able to notify
        them.
        """
        left = set(able)
        for encoded in hosts:
            left -= self.offered(encoded) or frozenset()
            left = {capability for capability in left if _is_local(self.needs[capability], stored)}
            if not left:
                break
        return left


def _is_local(needs: ReceiverNeeds, stored: Container[str]) -> bool:
    """Returns True if only some hosts can send, because that needs a program or a contact not `stored` in the mesh."""
    return bool(needs.program) or not all(name in stored for name in needs.contacts)


def rank_notifiers(capability: str, candidates: Collection[Candidate]) -> list[int]:
    """Returns the ids of the notifier and its standby, elected among the candidates with a capability.

    If no candidate has the capability, any node that evaluates alerts can be elected. That node notifies the receivers
    that it can reach, and reports the other receivers as failures.
    """
    able = (
        (each.is_console, each.start_ms, each.id) for each in candidates if capability in each.capabilities
    )
    found = [node for _, _, node in nsmallest(ELECTED, able)]
    return found if found or capability == DEFAULT else rank_notifiers(DEFAULT, candidates)
