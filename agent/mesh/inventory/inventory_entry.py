"""A node's inventory entry, and the rules that decide when a node counts as absent or dead. Pure.

A node signs its own record, so any member can forward it. A departure is recorded by other nodes, and applies only
while the node is absent.

When two entries for a node are merged, the higher incarnation (restart counter) wins. In a tie, the more specific cause
of departure wins: a leave message, then an exited process, then mere silence.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.chain.admin.admin_state import Ended
from discovery.errors import RemoteError
from discovery.host_facts import HostFacts
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State
from discovery.member import Member, Record, SignedRecord, open_record
from discovery.time_units import MINUTE_MS

AWAY_MAX = 1_000
"""Maximum number of absent nodes; the oldest are dropped first."""
NAMES_MAX = 8
CARD_CONTEXT = b"quarterdeck/machine/1\0"
CARD_MAX_BYTES = 512
FORGOTTEN_GRACE_MS = 10 * MINUTE_MS
"""A forgotten node is listed again if it departs more than this long after it was forgotten. Allows for clock skew."""
UNTRACKED_KIND = "console"
"""Kind of node that is never reported as away."""

type EntryVersion = tuple[int, int, int]
"""The version of an entry: (incarnation, rank of the departure's evidence, start time in the host facts)."""
type Verify = Callable[[bytes, bytes, bytes], bool]
type Time = Annotated[int, Meta(ge=0, le=2**53)]


class HostCard(msgspec.Struct, frozen=True, array_like=True):
    """The facts that a node reports about its host. `start_ms` is the agent's start time, which grows with each restart."""

    start_ms: Time
    machine: HostFacts
    operator_key: Annotated[str, Meta(max_length=64)] | None = None
    """Fingerprint of the operator key in the node's configuration folder; empty if there is none, None if unknown."""


class SignedHostCard(msgspec.Struct, frozen=True, array_like=True):
    """An encoded `HostCard`, with the signature of the node that it describes."""

    blob: Annotated[bytes, Meta(max_length=CARD_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]


class DepartedNode(msgspec.Struct, frozen=True, array_like=True):
    """How and when a node departed, as observed by other nodes."""

    evidence: Evidence
    at_ms: Time
    by: Annotated[list[Annotated[str, Meta(max_length=128)]], Meta(max_length=NAMES_MAX)] = []
    """Names of the nodes that found it dead."""


class KnownNode(msgspec.Struct, frozen=True, array_like=True):
    """The serialized form of an inventory entry. The field order is the disk and wire format, so only append fields."""

    record: SignedRecord
    """The last record of the node."""
    met_ms: Time
    """Time when this incarnation was first seen."""
    gone: DepartedNode | None = None
    card: SignedHostCard | None = None


class Entry(msgspec.Struct, frozen=True):
    """One node's inventory entry, with its member record and host facts decoded and their signatures verified."""

    known: KnownNode
    record: Record
    card: HostCard | None = None
    dead: bool = False
    """True if the node is away and counts as dead. `Inventory.away` sets it."""

    @property
    def id(self) -> int:
        return self.record.id

    @property
    def card_start_ms(self) -> int:
        """The Unix time at which the node's agent started, according to its host facts; 0 if it has sent none."""
        return self.card.start_ms if self.card else 0

    @property
    def stamp(self) -> EntryVersion:
        gone = self.known.gone
        evidence_rank = _EVIDENCE_RANK[gone.evidence] if gone else 0
        return self.record.incarnation, evidence_rank, self.card_start_ms

    @property
    def row_version(self) -> tuple[EntryVersion, bool]:
        """A comparison key that changes whenever an absent node's row must be sent to clients again."""
        return self.stamp, self.dead

    @property
    def began_ms(self) -> int:
        """The Unix time at which the node's agent started or, if it didn't report that, was first seen running."""
        return self.card.start_ms if self.card is not None else self.known.met_ms


_EVIDENCE_RANK = {Evidence.SILENT: 1, Evidence.EXITED: 2, Evidence.LEFT: 3}

_encode = msgspec.msgpack.Encoder().encode
_card_decoder = msgspec.msgpack.Decoder(HostCard)


def sign_card(card: HostCard, sign: Callable[[bytes], bytes]) -> SignedHostCard:
    blob = _encode(card)
    return SignedHostCard(blob, sign(CARD_CONTEXT + blob))


def open_card(signed: SignedHostCard, pub: bytes, verify: Verify) -> HostCard:
    """Decodes and verifies a node's signed host facts.

    Raises RemoteError if they are malformed or `pub` didn't sign them.
    """
    try:
        card = _card_decoder.decode(signed.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"the record of a machine can't be decoded: {error}") from error
    if not verify(pub, CARD_CONTEXT + signed.blob, signed.sig):
        raise RemoteError("the record of a machine was signed by another key")
    return card


def read_entry(known: KnownNode, mesh: str, verify: Verify) -> Entry:
    """Decodes a serialized inventory entry, and verifies its signatures.

    Raises RemoteError if a signature is invalid, or if the node doesn't belong to `mesh`.
    """
    record = open_record(known.record, verify)
    if record.mesh != mesh:
        raise RemoteError("a node of another mesh")
    card = open_card(known.card, record.pub, verify) if known.card is not None else None
    return Entry(known, record, card)


def merge_entries(local: Entry, remote: Entry) -> Entry:
    """Merges two entries for the same node, keeping the newer record and the newer host facts."""
    with_newer_card = max(local, remote, key=lambda entry: entry.card_start_ms)
    # Compare the incarnation, and then the evidence. In a tie, the local entry wins.
    newer = max(local, remote, key=lambda entry: entry.stamp[:2])
    known = msgspec.structs.replace(newer.known, card=with_newer_card.known.card)
    if newer.record.incarnation == min(local.record.incarnation, remote.record.incarnation):
        known = msgspec.structs.replace(known, met_ms=min(local.known.met_ms, remote.known.met_ms))
    return Entry(known, newer.record, with_newer_card.card)


def is_outdated(local: EntryVersion | None, remote: EntryVersion) -> bool:
    """Returns True if the `remote` version of an entry has a newer record, departure or host facts than `local`."""
    return local is None or remote[:2] > local[:2] or remote[2] > local[2]


def is_expected_away(entry: Entry, ended: Ended | None) -> bool:
    """Returns True if a node's absence is no problem: it is a console, or an operator stopped or removed it.

    `ended` is the operator's decision, if any. It no longer applies once the node has started again.
    """
    if entry.record.kind == UNTRACKED_KIND:
        return True
    if ended is None:
        return False
    if ended.incarnation is None:
        return entry.began_ms <= ended.at_ms
    if entry.record.incarnation > ended.incarnation:
        return False
    gone = entry.known.gone
    return gone is None or gone.at_ms <= ended.at_ms + FORGOTTEN_GRACE_MS


def replaced_nodes(entries: Iterable[Entry]) -> set[int]:
    """Returns the ids of the nodes whose host was reinstalled, so that a newer node has the same name and hostname."""
    by_name: dict[tuple[str, str], list[Entry]] = {}
    for entry in entries:
        if entry.card is not None:
            by_name.setdefault((entry.record.name, entry.card.machine.host), []).append(entry)
    replaced: set[int] = set()
    for group in by_name.values():
        _newest, *older = sorted(group, key=lambda entry: -entry.began_ms)
        replaced.update(entry.id for entry in older)
    return replaced


def away_entries(
    entries: Iterable[Entry], present: Container[int], ended: Mapping[int, Ended]
) -> list[Entry]:
    """Returns the departed nodes, most recent first, except those that were replaced, forgotten or stopped on purpose."""
    entries = list(entries)
    replaced = replaced_nodes(entries)
    away = []
    for entry in entries:
        if entry.id in present or entry.id in replaced:
            continue
        if entry.known.gone is not None and not is_expected_away(entry, ended.get(entry.id)):
            away.append(entry)
    return sorted(away, key=lambda entry: (-last_seen_ms(entry), entry.id))


def may_be_suspended(record: Record, evidence: Evidence | None) -> bool:
    """Returns True if an absent host may just be asleep, and so shouldn't count as dead.

    The host must be allowed to stay offline (`back_within = "never"`). And `evidence`, the way it disappeared, must be
    mere silence, because a host sends no leave message when it suspends.
    """
    return record.is_host and record.back_within_s == 0 and evidence is Evidence.SILENT


def dead_from_ms(entry: Entry, start_ms: int | None) -> int | None:
    """Returns the Unix time from which an absent node counts as dead, or None if it never does.

    A node that left cleanly has its configured `back_within` time to return. If all nodes were off, so that none
    observed the departure, the absent node may still be booting. Its time then counts from `start_ms`, the start of the
    calling node. A console or workstation passes None, because its start doesn't suggest that the hosts are booting.
    """
    gone = entry.known.gone
    within_s = entry.record.back_within_s
    if gone is None or entry.record.workstation or may_be_suspended(entry.record, gone.evidence):
        return None
    if gone.evidence is Evidence.LEFT:
        return gone.at_ms + within_s * 1000 if within_s else None
    if gone.by or within_s is None:
        return gone.at_ms
    if not within_s:
        return None
    if start_ms is None:
        return gone.at_ms
    return max(gone.at_ms, start_ms) + within_s * 1000


def with_dead_flag(entry: Entry, now_ms: int, start_ms: int | None) -> Entry:
    """Returns a copy of an absent node's entry, with `dead` set if the node is overdue at `now_ms`."""
    at_ms = dead_from_ms(entry, start_ms)
    return msgspec.structs.replace(entry, dead=at_ms is not None and at_ms <= now_ms)


def last_seen_ms(entry: Entry) -> int:
    """Returns the time when a node was last present, as far as is known."""
    return entry.known.gone.at_ms if entry.known.gone is not None else entry.known.met_ms


def away_member(entry: Entry, now: float, wall_ms: int) -> Member:
    """Returns a Member for the inventory entry of an absent node, with its times on this host's monotonic clock."""
    gone = entry.known.gone
    at = now - max(0, wall_ms - last_seen_ms(entry)) / 1000
    return Member(
        record=entry.record,
        signed=entry.known.record,
        state=State.DEAD if entry.dead else State.LEAVING,
        since=at,
        last_seen=at,
        received=at,
        evidence=gone.evidence if gone is not None else Evidence.SILENT,
    )


def evidence_text(entry: Entry) -> str:
    """Describes how a node departed, without a relative time that would become stale."""
    gone = entry.known.gone
    return "" if gone is None else departure_text(gone.evidence, gone.by, dead=entry.dead)


def departure_text(evidence: Evidence, by: Iterable[str], *, dead: bool) -> str:
    """Describes how a node departed.

    `by` names the nodes that detected it, and `dead` is True if the node counts as dead.
    """
    if evidence is Evidence.LEFT and dead:
        return "stopped or shut down, and not back in time"
    text = EVIDENCE_TEXT[evidence]
    names = ", ".join(by)
    return f"{text}: refused to {names}" if evidence is Evidence.EXITED and names else text
