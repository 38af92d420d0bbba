"""The nodes of this mesh that a node has met. They are stored in its journal, so that absent nodes stay known
after a restart.

Members compare their inventories with every push/pull (`inventory_sync`). The admin chain says which nodes
operators killed or forgot. Only changes are written: one line per node and incarnation, and one for its end.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from zlib import crc32

import msgspec

from agent.chain.admin.admin_state import AdminState, Ended
from agent.context.node_context import NodeContext
from agent.mesh.inventory.inventory_entry import (
    AWAY_MAX,
    NAMES_MAX,
    UNTRACKED_KIND,
    DepartedNode,
    Entry,
    EntryVersion,
    HostCard,
    KnownNode,
    SignedHostCard,
    away_entries,
    dead_from_ms,
    has_news,
    is_expected_away,
    merge_entries,
    open_card,
    read_entry,
    replaced_nodes,
    sign_card,
    with_death,
)
from agent.process.event_log import wall_ms
from agent.process.home.own_keys import key_fingerprint
from agent.process.machine import machine
from agent.process.system.os_info import host_facts
from discovery.bounded_dict import BoundedDict
from discovery.errors import QuarterdeckError, Refused
from discovery.host_facts import HostFacts, matches_host, with_later_uptime
from discovery.identity import id_text, verify
from discovery.lifecycle import Evidence, State
from discovery.member import Member, Record
from discovery.swim import Swim

ENTRY_FACT_PREFIX = "known "
"""Prefix of the journal facts that hold an entry each."""
NAME_FACT_PREFIX, FORGOTTEN_NAMES_MAX = "called ", 2_000
"""Prefix of the journal facts with the names of forgotten nodes, and their maximum number."""
SETTLE_S = 5.0
"""Time that the previously present nodes have to appear after this node starts."""
CHECK_DELAY_S = 0.5
"""Delay after a change until `Inventory` looks for nodes that count as dead, so that many changes cause one look."""


class Inventory:
    """The known nodes, their hosts, and the nodes that are away."""

    def __init__(self, context: NodeContext, swim: Swim, name_of: Callable[[int], str]) -> None:
        me = self._context = context
        self._swim = swim
        self._name_of = name_of
        operator_key = key_fingerprint(me.home.operator_key_file) or ""
        self._card = HostCard(me.start_ms, machine().facts(host_facts(me.system_name)), operator_key)
        self._machines: dict[int, tuple[HostFacts, float]] = {me.id: (self._card.machine, time.monotonic())}
        """Host facts of the present nodes, with the time of each by this host's monotonic clock."""
        self.changed_machines: set[int] = set()
        """Nodes whose host facts changed since a reader last emptied this set."""
        self.card = sign_card(self._card, me.identity.sign)
        self._entries: dict[int, Entry] = {}
        self._forgotten_names: dict[int, str] = {}
        """Names of forgotten nodes, in the order in which they were forgotten."""
        self._ended: dict[int, Ended] = {}
        self._away: list[Entry] | None = None
        self._replaced: set[int] | None = None
        self._checksum: tuple[int, bytes] | None = None
        self.version = 0
        """Increases when the result of `away` may have changed."""
        last = me.journal.tail(1)
        self._last_run_ms = last[0].emitted_at_ms if last else 0
        """Time of the last record of the previous process."""
        self._present: set[int] = set()
        self._met = BoundedDict[int, None]()
        self._news = swim.watch_changes()
        self._expected: set[int] = set()
        self._settled_at = time.monotonic() + SETTLE_S
        self._started = False
        self._timer: asyncio.TimerHandle | None = None
        """Next check for nodes that count as dead."""
        self._checked_ms = me.start_ms
        self._load()

    def _load(self) -> None:
        journal = self._context.journal
        for key in journal.keys(ENTRY_FACT_PREFIX):
            try:
                packed = base64.b64decode(journal.get(key))
                known = msgspec.msgpack.decode(packed, type=KnownNode)
                # the signature was verified on arrival
                entry = read_entry(known, self._context.mesh, lambda *_: True)
            except (QuarterdeckError, msgspec.MsgspecError, ValueError, TypeError):
                self._write(key, None)
                continue
            self._entries[entry.id] = entry
            if entry.known.gone is None:
                self._expected.add(entry.id)

        for key in journal.keys(NAME_FACT_PREFIX):
            with contextlib.suppress(ValueError):
                self._forgotten_names[int(key.removeprefix(NAME_FACT_PREFIX), 16)] = journal.get(key, "")

    def last_name(self, node: int) -> str | None:
        """Returns the name of a node that was met once, even if it is forgotten, because old records mention
        it."""
        entry = self._entries.get(node)
        return self._forgotten_names.get(node) if entry is None else entry.record.name

    # --- changes

    def update_members(self) -> list[int]:
        """Handles the members that came and left since the last call. Returns those that came or have a new
        incarnation."""
        news, present, came, left = set(self._news), self._swim.present, [], False
        self._news.clear()
        for node in news:
            member = present.get(node)
            if member is not None:
                if self._add_arrival(member) or node not in self._present:
                    came.append(node)
                self._present.add(node)
                if member.record.is_host:
                    self._met[node] = None
            elif node in self._present:
                self._present.discard(node)
                self._member_gone(node)
                left = True
        if left:
            self._context.journal.start_commit()  # so that the change survives a kill
        if came or left:
            self._invalidate()
        return came

    def _member_gone(self, node: int) -> None:
        member, stone = self._swim.members.get(node), self._swim.tombstones.get(node)
        if member is not None:
            self._add_departure(member, member.evidence or Evidence.SILENT, member.evidence_by)
        elif stone is not None:
            gone = Member(stone.record, stone.signed, State.DEAD, stone.at, stone.at, stone.at)
            self._add_departure(gone, stone.evidence, stone.by)

    def update_ended(self, state: AdminState) -> bool:
        """Takes the killed and forgotten nodes from the admin chain. Returns True if they changed."""
        ended = {
            int(node, 16): word for node, each in state.nodes.items() if (word := each.ended) is not None
        }
        if ended == self._ended:
            return False
        self._ended = ended
        self.prune()
        self._invalidate()
        return True

    def _add_arrival(self, member: Member) -> bool:
        """Stores the incarnation of a present member, once. Returns True if it is a new one."""
        held = self._entries.get(member.id)
        self._expected.discard(member.id)
        if member.record.kind == UNTRACKED_KIND or (
            held and held.record.incarnation >= member.record.incarnation
        ):
            return False
        known = KnownNode(member.signed, wall_ms(), None, held.known.card if held is not None else None)
        self._store(Entry(known, member.record, held.card if held is not None else None))
        return True

    def _add_departure(self, member: Member, evidence: Evidence, by: Iterable[int]) -> None:
        self._machines.pop(member.id, None)
        if member.record.kind == UNTRACKED_KIND:
            return
        held = self._entries.get(member.id)
        names = [self._name_of(node) for node in by][:NAMES_MAX]
        at_ms = wall_ms() - round((time.monotonic() - member.last_seen) * 1000)
        met_ms = held.known.met_ms if held is not None else at_ms
        card = held.known.card if held is not None else None
        known = KnownNode(member.signed, met_ms, DepartedNode(evidence, max(0, at_ms), names), card)
        self._store(Entry(known, member.record, held.card if held is not None else None))
        self.prune()

    def _store(self, entry: Entry) -> None:
        self._entries[entry.id] = entry
        self._write(
            f"{ENTRY_FACT_PREFIX}{id_text(entry.id)}",
            base64.b64encode(msgspec.msgpack.encode(entry.known)).decode(),
        )
        self._invalidate()

    def _keep_name(self, node: int, name: str) -> None:
        self._forgotten_names.pop(node, None)
        self._forgotten_names[node] = name
        self._write(f"{NAME_FACT_PREFIX}{id_text(node)}", name)
        while len(self._forgotten_names) > FORGOTTEN_NAMES_MAX:
            oldest = next(iter(self._forgotten_names))
            del self._forgotten_names[oldest]
            self._write(f"{NAME_FACT_PREFIX}{id_text(oldest)}", None)

    def _write(self, key: str, value: str | None) -> None:
        # the journal counts the failure, and a full disk is reported elsewhere
        with contextlib.suppress(Refused):
            self._context.journal.set(key, value)

    def _invalidate(self) -> None:
        self._away = self._checksum = self._replaced = None
        self.version += 1
        self._context.topics.view_changed.publish(())
        self._check_dead_in(CHECK_DELAY_S)

    # --- nodes that don't come back in time

    def start(self) -> None:
        """Begins to report nodes that said goodbye and don't come back in time."""
        self._started = True
        self._check_dead_in(SETTLE_S)

    def close(self) -> None:
        self._started = False
        if self._timer is not None:
            self._timer.cancel()

    def _check_dead_in(self, delay_s: float) -> None:
        """Schedules the next check, unless an earlier one is due."""
        if not self._started:
            return
        loop = asyncio.get_running_loop()
        at = loop.time() + delay_s
        if self._timer is None or at < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_at(at, self._check_dead)

    def _check_dead(self) -> None:
        """Reports the nodes that count as dead since the last check, and schedules the next one."""
        self._timer = None
        now_ms, last_ms = wall_ms(), self._checked_ms
        self._checked_ms = now_ms
        found = [(entry, self.dead_from_ms(entry)) for entry in self.away()]
        late = [entry for entry, at_ms in found if at_ms is not None and last_ms < at_ms <= now_ms]
        for entry in late:
            gone = entry.known.gone
            if gone is not None and not gone.by:  # gossip has reported a death that somebody saw
                self._context.events.emit(
                    "node.changed",
                    node=entry.record.name,
                    id=id_text(entry.id),
                    from_=State.LEAVING.word,
                    to=State.DEAD.word,
                    source=gone.evidence.value,
                )
        if late:
            self._invalidate()
            self._context.topics.members_changed.publish()
        elif later := [at_ms for _, at_ms in found if at_ms is not None and at_ms > now_ms]:
            self._check_dead_in((min(later) - now_ms) / 1000)

    def prune(self) -> None:
        """Drops the entries of nodes that are not missed, and the oldest ones beyond AWAY_MAX."""
        there = self._present_ids()
        gone = [e for node, e in self._entries.items() if e.known.gone is not None and node not in there]
        drop = [e for e in gone if is_expected_away(e, self._ended.get(e.id))]
        if len(gone) - len(drop) > AWAY_MAX:
            left = sorted(
                (e for e in gone if e not in drop), key=lambda e: e.known.gone.at_ms if e.known.gone else 0
            )
            drop += left[:-AWAY_MAX]
        for entry in drop:
            self._keep_name(entry.id, entry.record.name)
            del self._entries[entry.id]
            self._write(f"{ENTRY_FACT_PREFIX}{id_text(entry.id)}", None)

    # --- queries

    def _present_ids(self) -> set[int]:
        return {self._context.id, *self._swim.present}

    def away(self) -> list[Entry]:
        """Returns the nodes that are away, the last one to leave first. This includes nodes that others still
        list as dead."""
        if self._expected and time.monotonic() >= self._settled_at:
            self._mark_missing()
        if self._away is None:
            now_ms = wall_ms()
            self._away = [
                with_death(entry, now_ms, self._host_start_ms)
                for entry in away_entries(self._all_entries(), self._present_ids(), self._ended)
            ]
        return self._away

    def awaited(self) -> list[Entry]:
        """Returns the absent nodes that aren't `away` yet, because nobody has reported their end. They were present when
        this node last ran, or when the member that sent their entry did."""
        present = self._present_ids()
        return [
            entry
            for entry in self._entries.values()
            if entry.known.gone is None
            and entry.id not in present
            and not is_expected_away(entry, self._ended.get(entry.id))
            and not self.is_forgotten(entry.record)
        ]

    @property
    def _host_start_ms(self) -> int | None:
        return self._context.start_ms if self._swim.local.record.is_host else None

    def dead_from_ms(self, entry: Entry) -> int | None:
        """Returns the time from which a node that is away counts as dead, or None if it is not missed."""
        return dead_from_ms(entry, self._host_start_ms)

    def _mark_missing(self) -> None:
        """Marks nodes as away that were present when this node last ran and have not returned. Nobody saw how
        they left."""
        missed, self._expected = self._expected - self._present_ids(), set()
        for node in missed & self._entries.keys():
            entry = self._entries[node]
            if entry.known.gone is None:
                at_ms = max(self._last_run_ms, entry.known.met_ms)
                known = msgspec.structs.replace(entry.known, gone=DepartedNode(Evidence.SILENT, at_ms))
                self._store(Entry(known, entry.record, entry.card))

    def entry(self, node: int) -> Entry | None:
        """Returns the entry of a node, present or away."""
        return self._entries.get(node)

    def operator_keys(self) -> dict[str, str]:
        """Returns the fingerprint of the operator key that each other host had at its last start, by node id."""
        keys = {}
        for entry in self._entries.values():
            if entry.record.is_host and entry.card is not None and entry.card.operator_key is not None:
                keys[id_text(entry.id)] = entry.card.operator_key
        return keys

    def is_forgotten(self, record: Record) -> bool:
        """Returns True if a dead node was forgotten or replaced, and must not be shown any more."""
        if self._replaced is None:
            self._replaced = replaced_nodes(self._all_entries())
        if record.id in self._replaced:
            return True
        ended = self._ended.get(record.id)
        return ended is not None and ended.incarnation is not None and record.incarnation <= ended.incarnation

    def uptimes_ms(self) -> list[int]:
        """Returns the uptime of each other host that is present."""
        me = self._swim.local.record
        records = (member.record for member in self._swim.members.values() if member.present)
        hosts = (r for r in records if r.is_host and r.host != me.host)
        return [facts.up_ms for r in hosts if (facts := self.machine(r.id)) and facts.up_ms is not None]

    def is_everybody_here(self) -> bool:
        """Returns True if no host is dead or has gone without a goodbye, also before this node started."""
        missed = (
            entry.dead
            or (entry.record.is_host and entry.known.gone and entry.known.gone.evidence is not Evidence.LEFT)
            for entry in self.away()
        )
        return not any(missed) and self._expected <= self._present_ids()

    def has_met(self, node: int) -> bool:
        """Returns True if a host has been present at some time since this process started."""
        return node in self._met

    def has_met_any_host(self) -> bool:
        return bool(self._met)

    def machine(self, node: int) -> HostFacts | None:
        """Returns the current facts about a node's host. For an absent node the uptime is left out."""
        reported = self._machines.get(node)
        if reported is not None:
            return with_later_uptime(reported[0], (time.monotonic() - reported[1]) * 1000)
        entry = self._entries.get(node)
        if entry is None or entry.card is None:
            return None
        return msgspec.structs.replace(entry.card.machine, up_ms=None)

    def on_host(self, text: str, nodes: Iterable[int]) -> list[int]:
        """Returns those of the nodes that run on the host with this name."""
        return [node for node in nodes if matches_host(self.machine(node), text)]

    # --- exchange with members

    def _all_entries(self) -> Iterator[Entry]:
        """Yields all entries, and the current one of this node."""
        me = self._swim.local
        yield Entry(KnownNode(me.signed, self._context.start_ms, None, self.card), me.record, self._card)
        yield from self._entries.values()

    def _shared_entries(self) -> Iterator[Entry]:
        """Yields the entries that other members should have too."""
        for entry in self._all_entries():
            gone = entry.known.gone
            if entry.record.kind != UNTRACKED_KIND and not (
                gone and is_expected_away(entry, self._ended.get(entry.id))
            ):
                yield entry

    def checksum(self) -> bytes:
        """Returns eight bytes that are equal on nodes with the same entries."""
        life = self._swim.local.record.incarnation
        if self._checksum is None or self._checksum[0] != life:
            mark = 0
            for node, stamp in self.stamps():
                packed = msgspec.msgpack.encode([node, *stamp])
                mark ^= crc32(packed) << 32 | crc32(packed[::-1])
            self._checksum = life, mark.to_bytes(8, "big")
        return self._checksum[1]

    def stamps(self) -> list[tuple[int, EntryVersion]]:
        """Returns the versions of the shared entries, so that a member can find what it lacks."""
        return [(entry.id, entry.stamp) for entry in self._shared_entries()]

    def entries_lacking_at(self, stamps: Mapping[int, EntryVersion]) -> list[Entry]:
        """Returns the entries that a member with these versions lacks."""
        return [entry for entry in self._shared_entries() if has_news(stamps.get(entry.id), entry.stamp)]

    def card_age_ms(self, node: int) -> int | None:
        """Returns the age of the facts about a present node's host."""
        reported = self._machines.get(node)
        return None if reported is None else round((time.monotonic() - reported[1]) * 1000)

    def set_host_card(self, member: Member, signed: SignedHostCard, age_ms: int) -> None:
        """Stores the facts that a member reports about its host. Raises RemoteError if the signature is not by
        that member."""
        card = open_card(signed, member.record.pub, verify)
        self._machines[member.id] = card.machine, time.monotonic() - age_ms / 1000
        self.changed_machines.add(member.id)
        held = self._entries.get(member.id)
        if held is None or held.stamp[2] >= card.start_ms:
            self._context.topics.view_changed.publish(())
            return
        self._store(Entry(msgspec.structs.replace(held.known, card=signed), held.record, card))

    def merge_entry(self, known: KnownNode, ahead_ms: int, card_age_ms: int | None) -> None:
        """Merges an entry from another member, whose clock is `ahead_ms` ahead of this one's. Raises
        RemoteError if its signatures are invalid."""
        gone = known.gone
        if gone is not None:
            gone = msgspec.structs.replace(gone, at_ms=max(0, gone.at_ms - ahead_ms))
        shifted = msgspec.structs.replace(known, met_ms=max(0, known.met_ms - ahead_ms), gone=gone)
        entry = read_entry(shifted, self._context.mesh, verify)
        held = self._entries.get(entry.id)
        if entry.id == self._context.id or (gone and is_expected_away(entry, self._ended.get(entry.id))):
            return
        if held is not None and not has_news(held.stamp, entry.stamp):
            return
        now = merge_entries(held, entry) if held is not None else entry
        if now.card is not None and card_age_ms is not None and now.known.gone is None:
            self._machines[entry.id] = now.card.machine, time.monotonic() - card_age_ms / 1000
            self.changed_machines.add(entry.id)
        self._expected.discard(entry.id)
        self._store(now)
