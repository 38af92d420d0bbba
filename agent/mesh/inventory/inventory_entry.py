"""The stored entry of a node, and the rules that decide which nodes are away. Pure: clock readings are
arguments.

A node signs its own records, so they are valid whoever sends them. Its end is what other nodes saw, and counts
only while the node is absent. Two nodes that compare their entries reach the same result: the newest
incarnation, with its best-known end.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from agent.chain.admin.admin_state import Ended
from discovery.errors import RemoteError
from discovery.host_facts import HostFacts
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State
from discovery.member import Member, Record, SignedRecord, open_record

AWAY_MAX = 1_000
"""Maximum number of absent nodes; the oldest are dropped first."""
NAMES_MAX = 8
CARD_CONTEXT = b"quarterdeck/machine/1\0"
CARD_MAX_BYTES = 512
FORGOTTEN_GRACE_MS = 10 * 60_000
"""Time after which a node's death counts as a new one although the node was forgotten, whatever the clocks say."""
UNTRACKED_KIND = "console"
"""Kind of node that is never reported as away."""

EntryVersion = tuple[int, int, int]
"""Version of an entry: incarnation, quality of the evidence about its end, and start time in its host card. The
greater one is newer."""
Verify = Callable[[bytes, bytes, bytes], bool]
Time = Annotated[int, Meta(ge=0, le=2**53)]


class HostCard(msgspec.Struct, frozen=True, array_like=True):
    """A node's own facts about its host. `start_ms` is when its process began, and always later than that of
    its earlier processes."""

    start_ms: Time
    machine: HostFacts
    operator_key: Annotated[str, Meta(max_length=64)] | None = None
    """Fingerprint of the operator key in the node's configuration folder; empty if there is none. None before 0.7.0."""


class SignedHostCard(msgspec.Struct, frozen=True, array_like=True):
    """The exact bytes of a host card and the signature of its node."""

    blob: Annotated[bytes, Meta(max_length=CARD_MAX_BYTES)]
    sig: Annotated[bytes, Meta(min_length=64, max_length=64)]


class DepartedNode(msgspec.Struct, frozen=True, array_like=True):
    """The end of a node, as other nodes saw it."""

    evidence: Evidence
    at_ms: Time
    by: Annotated[list[Annotated[str, Meta(max_length=128)]], Meta(max_length=NAMES_MAX)] = []
    """Names of the nodes that found it dead."""


class KnownNode(msgspec.Struct, frozen=True, array_like=True):
    """One node as it is stored and sent. The order of the fields is the format on disk and wire: only append
    fields."""

    record: SignedRecord
    """The last record of the node."""
    met_ms: Time
    """Time when this incarnation was first seen."""
    gone: DepartedNode | None = None
    card: SignedHostCard | None = None


class Entry(msgspec.Struct, frozen=True):
    """A stored entry after its signatures were verified."""

    known: KnownNode
    record: Record
    card: HostCard | None = None
    dead: bool = False
    """True if the node is away and counts as dead. `Inventory.away` sets it."""

    @property
    def id(self) -> int:
        return self.record.id

    @property
    def stamp(self) -> EntryVersion:
        gone, card = self.known.gone, self.card
        return self.record.incarnation, _RANK[gone.evidence] if gone else 0, card.start_ms if card else 0

    @property
    def row_stamp(self) -> tuple[EntryVersion, bool]:
        """Returns a value that changes whenever viewers should get the row of this node again while it is away."""
        return self.stamp, self.dead

    @property
    def began_ms(self) -> int:
        """Start time of this incarnation by its own clock, or else the time when it was first seen."""
        return self.card.start_ms if self.card is not None else self.known.met_ms


_RANK = {Evidence.SILENT: 1, Evidence.EXITED: 2, Evidence.LEFT: 3}

_encode = msgspec.msgpack.Encoder().encode
_card = msgspec.msgpack.Decoder(HostCard)


def sign_card(card: HostCard, sign: Callable[[bytes], bytes]) -> SignedHostCard:
    blob = _encode(card)
    return SignedHostCard(blob, sign(CARD_CONTEXT + blob))


def open_card(signed: SignedHostCard, pub: bytes, verify: Verify) -> HostCard:
    """Returns the host card. Raises RemoteError if this key did not sign it."""
    try:
        card = _card.decode(signed.blob)
    except (msgspec.MsgspecError, ValueError) as error:
        raise RemoteError(f"the record of a machine can't be decoded: {error}") from error
    if not verify(pub, CARD_CONTEXT + signed.blob, signed.sig):
        raise RemoteError("the record of a machine was signed by another key")
    return card


def read_entry(known: KnownNode, mesh: str, verify: Verify) -> Entry:
    """Returns the verified entry. Raises RemoteError for an invalid signature or another mesh."""
    record = open_record(known.record, verify)
    if record.mesh != mesh:
        raise RemoteError("a node of another mesh")
    card = open_card(known.card, record.pub, verify) if known.card is not None else None
    return Entry(known, record, card)


def merge_entries(mine: Entry, theirs: Entry) -> Entry:
    """Returns the combination of two entries of the same node."""
    carded = max(mine, theirs, key=lambda entry: entry.stamp[2])
    newer = max(mine, theirs, key=lambda entry: entry.stamp[:2])  # for equal versions the local entry wins
    known = msgspec.structs.replace(newer.known, card=carded.known.card)
    if newer.record.incarnation == min(mine.record.incarnation, theirs.record.incarnation):
        known = msgspec.structs.replace(known, met_ms=min(mine.known.met_ms, theirs.known.met_ms))
    return Entry(known, newer.record, carded.card)


def has_news(mine: EntryVersion | None, theirs: EntryVersion) -> bool:
    """Returns True if a node with the version `mine` would learn something from one with `theirs`."""
    return mine is None or theirs[:2] > mine[:2] or theirs[2] > mine[2]


def is_expected_away(entry: Entry, ended: Ended | None) -> bool:
    """Returns True if the node was stopped on purpose or is forgotten."""
    if entry.record.kind == UNTRACKED_KIND:
        return True
    if ended is None:
        return False
    if ended.incarnation is None:
        return entry.began_ms <= ended.at_ms
    gone = entry.known.gone
    return entry.record.incarnation <= ended.incarnation and (
        gone is None or gone.at_ms <= ended.at_ms + FORGOTTEN_GRACE_MS
    )


def replaced_nodes(entries: Iterable[Entry]) -> set[int]:
    """Returns the ids of the nodes whose host was installed again: a newer node has the same name and hostname."""
    namesakes: dict[tuple[str, str], list[Entry]] = {}
    for entry in entries:
        if entry.card is not None:
            namesakes.setdefault((entry.record.name, entry.card.machine.host), []).append(entry)
    return {
        entry.id for same in namesakes.values() for entry in sorted(same, key=lambda each: -each.began_ms)[1:]
    }


def away_entries(entries: Iterable[Entry], there: Container[int], ended: Mapping[int, Ended]) -> list[Entry]:
    """Returns the absent nodes that no other has replaced, the last one to leave first. `there` contains the present
    ones."""
    entries = list(entries)
    replaced = replaced_nodes(entries)
    found = [
        entry
        for entry in entries
        if entry.id not in there and entry.id not in replaced
        if entry.known.gone is not None and not is_expected_away(entry, ended.get(entry.id))
    ]
    return sorted(found, key=lambda entry: (-last_seen_ms(entry), entry.id))


def may_be_suspended(record: Record, evidence: Evidence | None) -> bool:
    """Returns True if a host with `back_within = "never"` has gone silent. A host that suspends says no goodbye."""
    return record.is_host and record.back_within_s == 0 and evidence is Evidence.SILENT


def dead_from_ms(entry: Entry, start_ms: int | None) -> int | None:
    """Returns the time from which a node that is away counts as dead, or None if it is not missed.

    A node that said goodbye has as long as its goodbye says. If nobody saw a node go, because all others were off too,
    it has that long from `start_ms`, the start of the node that asks. That is None for a console or workstation,
    whose start is no sign that the hosts are booting.
    """
    gone, within_s = entry.known.gone, entry.record.back_within_s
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


def with_death(entry: Entry, now_ms: int, start_ms: int | None) -> Entry:
    """Returns the entry of a node that is away, with `dead` as it is at `now_ms`."""
    at_ms = dead_from_ms(entry, start_ms)
    return msgspec.structs.replace(entry, dead=at_ms is not None and at_ms <= now_ms)


def last_seen_ms(entry: Entry) -> int:
    """Returns the time when a node was last present, as far as is known."""
    return entry.known.gone.at_ms if entry.known.gone is not None else entry.known.met_ms


def away_member(entry: Entry, now: float, wall_ms: int) -> Member:
    """Returns the member row of an absent node, with times of this host's clock."""
    gone, at = entry.known.gone, now - max(0, wall_ms - last_seen_ms(entry)) / 1000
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
    """Returns a description of a node's end that stays true however long ago it was."""
    gone = entry.known.gone
    return "" if gone is None else departure_text(gone.evidence, gone.by, dead=entry.dead)


def departure_text(evidence: Evidence, by: Iterable[str], *, dead: bool) -> str:
    """Returns the description for evidence and the names of its witnesses. `dead`: the node counts as dead."""
    if evidence is Evidence.LEFT and dead:
        return "stopped or shut down, and not back in time"
    text, names = EVIDENCE_TEXT[evidence], ", ".join(by)
    return f"{text}: refused to {names}" if evidence is Evidence.EXITED and names else text
