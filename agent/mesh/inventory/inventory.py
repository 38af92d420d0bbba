"""The inventory of all nodes that have been seen in this mesh.

It is stored on disk, so absent nodes stay listed after a restart. Only changes are written: one line for each
incarnation (restart counter) of a node, and one for its departure.

Members regularly compare their inventories; see `inventory_sync`. The replicated log of operators' decisions (the admin
chain) lists the nodes that were killed or removed on purpose.
"""

import asyncio
import base64
import contextlib
import logging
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
    is_expected_away,
    is_outdated,
    last_seen_ms,
    merge_entries,
    open_card,
    read_entry,
    replaced_nodes,
    sign_card,
    with_dead_flag,
)
from agent.system.clocks.steady_clock import steady_ms
from agent.system.home.own_keys import key_fingerprint
from agent.system.platform.os_info import host_facts
from agent.system.platform.privileges import agent_user
from agent.system.processes.machine import machine
from discovery import versions
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from discovery.host_facts import HostFacts, with_later_uptime
from discovery.identity import id_text, verify
from discovery.lifecycle import Evidence, State
from discovery.member import Member, Record
from discovery.swim import Swim

logger = logging.getLogger(__name__)


ENTRY_FACT_PREFIX = "known "
"""Prefix of the journal keys that store one inventory entry each."""
NAME_FACT_PREFIX = "called "
"""Prefix of the journal keys that store the names of forgotten nodes."""
FIRST_KEY_FACT_PREFIX = "first key "
"""Prefix of the journal keys that store the operator key which each node reported first."""
FORGOTTEN_NAMES_MAX = 2_000
SETTLE_S = 5.0
"""Time after this node's start within which previously running nodes must reappear, or be marked as away."""
CHECK_DELAY_S = 0.5
"""Delay between a change and the check for overdue nodes, so that a burst of changes causes only one check."""


class Inventory:
    """Tracks this mesh's nodes and their host facts, including the nodes that are away (dead or departed)."""

    def __init__(self, context: NodeContext, swim: Swim, name_of: Callable[[int], str]) -> None:
        self._context = context
        self._swim = swim
        self._name_of = name_of
        operator_key = key_fingerprint(context.home.operator_key_file) or ""
        self._card = HostCard(
            context.start_ms, machine().facts(host_facts(context.system_name, agent_user())), operator_key
        )
        self._machines: dict[int, tuple[HostFacts, float]] = {
            context.id: (self._card.machine, time.monotonic())
        }
        """(host facts, monotonic time of their collection) for each running node, by id."""
        self.changed_machines: set[int] = set()
        """Nodes whose host facts changed since a reader last emptied this set."""
        self.card = sign_card(self._card, context.identity.sign)
        self._entries: dict[int, Entry] = {}
        self._forgotten_names: dict[int, str] = {}
        """Names of forgotten nodes, in the order in which they were forgotten."""
        self._ended: dict[int, Ended] = {}
        self._away: list[Entry] | None = None
        self._replaced: set[int] | None = None
        self._checksum: tuple[int, bytes] | None = None
        self.version = 0
        """Increases when the result of `away` may have changed."""
        last_records = context.journal.tail(1)
        self._last_run_ms = last_records[0].emitted_at_ms if last_records else 0
        """Unix time of the last journal record that the previous agent process wrote."""
        self._present: set[int] = set()
        self._seen_hosts = BoundedDict[int, None]()
        self._changed_members = swim.watch_changes()
        self._expected: set[int] = set()
        """Nodes that this agent's last run or another member saw running, and that must appear or be marked as away."""
        self._settled_at = time.monotonic() + SETTLE_S
        self._started = False
        self._timer: asyncio.TimerHandle | None = None
        """Timer of the next check for nodes whose return is overdue."""
        self._checked_ms = context.start_ms
        self._load()

    def _load(self) -> None:
        journal = self._context.journal
        for key in journal.keys(ENTRY_FACT_PREFIX):
            try:
                packed = base64.b64decode(journal.get(key))
                known = msgspec.msgpack.decode(packed, type=KnownNode)
                # the signature was verified on arrival
                entry = read_entry(known, self._context.mesh, lambda *_: True)
            except QuarterdeckError, msgspec.MsgspecError, ValueError, TypeError:
                logger.debug("deleting the unreadable inventory entry %s", key)
                self._write(key, None)
                continue
            self._entries[entry.id] = entry
            self._keep_first_key(entry.id, entry.card)
            if entry.known.gone is None:
                self._expected.add(entry.id)

        for key in journal.keys(NAME_FACT_PREFIX):
            with contextlib.suppress(ValueError):
                self._forgotten_names[int(key.removeprefix(NAME_FACT_PREFIX), 16)] = journal.get(key, "")

    def last_name(self, node: int) -> str | None:
        """Returns a node's last known name, or None. Works even after `qd forget`, as old records refer to the node."""
        entry = self._entries.get(node)
        return self._forgotten_names.get(node) if entry is None else entry.record.name

    # --- changes

    def update_members(self) -> list[int]:
        """Records the members that have joined or left since the last call.

        Returns the ids of the members that have joined or restarted.
        """
        changed = set(self._changed_members)
        present = self._swim.present
        arrived = []
        has_departures = False
        self._changed_members.clear()
        for node in changed:
            member = present.get(node)
            if member is not None:
                if self._add_arrival(member) or node not in self._present:
                    arrived.append(node)
                self._present.add(node)
                if member.record.is_host:
                    self._seen_hosts[node] = None
            elif node in self._present:
                self._present.discard(node)
                self._member_gone(node)
                has_departures = True
        if has_departures:
            self._context.journal.start_commit()  # so that the change survives a kill
        if arrived or has_departures:
            self._invalidate()
        return arrived

    def _member_gone(self, node: int) -> None:
        member = self._swim.members.get(node)
        tombstone = self._swim.tombstones.get(node)
        if member is not None:
            self._add_departure(member, member.evidence or Evidence.SILENT, member.evidence_by)
        elif tombstone is not None:
            gone = Member(
                tombstone.record, tombstone.signed, State.DEAD, tombstone.at, tombstone.at, tombstone.at
            )
            self._add_departure(gone, tombstone.evidence, tombstone.by)

    def update_ended(self, state: AdminState) -> bool:
        """Updates the set of nodes that operators ended with `qd kill` or `qd forget`. Returns True if it has changed."""
        ended = {
            int(node, 16): desired.ended for node, desired in state.nodes.items() if desired.ended is not None
        }
        if ended == self._ended:
            return False
        self._ended = ended
        self.prune()
        self._invalidate()
        return True

    def _add_arrival(self, member: Member) -> bool:
        """Stores the entry of a running member that is new, or whose incarnation (restart counter) has grown.

        Returns True if the entry was stored. Consoles are never stored.
        """
        stored = self._entries.get(member.id)
        self._expected.discard(member.id)
        if member.record.kind == UNTRACKED_KIND:
            return False
        if stored is not None and stored.record.incarnation >= member.record.incarnation:
            return False
        known = KnownNode(member.signed, steady_ms(), None, stored.known.card if stored is not None else None)
        self._store(Entry(known, member.record, stored.card if stored is not None else None))
        return True

    def _add_departure(self, member: Member, evidence: Evidence, by: Iterable[int]) -> None:
        self._machines.pop(member.id, None)
        if member.record.kind == UNTRACKED_KIND:
            return
        stored = self._entries.get(member.id)
        names = [self._name_of(node) for node in by][:NAMES_MAX]
        at_ms = steady_ms() - round((time.monotonic() - member.last_seen) * 1000)
        met_ms = stored.known.met_ms if stored is not None else at_ms
        card = stored.known.card if stored is not None else None
        known = KnownNode(member.signed, met_ms, DepartedNode(evidence, max(0, at_ms), names), card)
        self._store(Entry(known, member.record, stored.card if stored is not None else None))
        self.prune()

    def _store(self, entry: Entry) -> None:
        self._entries[entry.id] = entry
        self._keep_first_key(entry.id, entry.card)
        packed = base64.b64encode(msgspec.msgpack.encode(entry.known)).decode()
        self._write(f"{ENTRY_FACT_PREFIX}{id_text(entry.id)}", packed)
        self._invalidate()

    def _keep_first_key(self, node: int, card: HostCard | None) -> None:
        fact = f"{FIRST_KEY_FACT_PREFIX}{id_text(node)}"
        if card is not None and card.operator_key is not None and self._context.journal.get(fact) is None:
            self._write(fact, card.operator_key)

    def _store_forgotten_name(self, node: int, name: str) -> None:
        self._forgotten_names.pop(node, None)
        self._forgotten_names[node] = name
        self._write(f"{NAME_FACT_PREFIX}{id_text(node)}", name)
        while len(self._forgotten_names) > FORGOTTEN_NAMES_MAX:
            oldest = next(iter(self._forgotten_names))
            del self._forgotten_names[oldest]
            self._write(f"{NAME_FACT_PREFIX}{id_text(oldest)}", None)

    def _write(self, key: str, value: str | None) -> None:
        # the journal counts the failure, and a full disk is reported elsewhere
        with log_and_ignore(logger, "storing an inventory entry", Refused):
            self._context.journal.set(key, value)

    def _invalidate(self) -> None:
        self._away = self._checksum = self._replaced = None
        self.version += 1
        self._context.topics.view_changed.publish(())
        self._schedule_dead_check(CHECK_DELAY_S)

    # --- nodes that don't come back in time

    def start(self) -> None:
        """Starts reporting nodes that have left cleanly, but don't return within their announced time."""
        self._started = True
        self._schedule_dead_check(SETTLE_S)

    def close(self) -> None:
        self._started = False
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_dead_check(self, delay_s: float) -> None:
        """Schedules a check for absent nodes whose return is overdue, unless one is scheduled sooner."""
        if not self._started:
            return
        loop = asyncio.get_running_loop()
        at = loop.time() + delay_s
        if self._timer is None or at < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_at(at, self._check_dead)

    def _check_dead(self) -> None:
        """Reports the absent nodes that have become overdue since the last check, and schedules the next check."""
        self._timer = None
        now_ms = steady_ms()
        last_ms = self._checked_ms
        self._checked_ms = now_ms
        overdue = []
        upcoming_ms = []
        for entry in self.away():
            deadline_ms = self.dead_from_ms(entry)
            if deadline_ms is None:
                continue
            if deadline_ms > now_ms:
                upcoming_ms.append(deadline_ms)
            elif deadline_ms > last_ms:
                overdue.append(entry)

        for entry in overdue:
            gone = entry.known.gone
            # Gossip has already reported a failure that other nodes detected.
            if gone is not None and not gone.by:
                self._context.events.emit(
                    "node.changed",
                    node=entry.record.name,
                    id=id_text(entry.id),
                    from_=State.LEAVING.word,
                    to=State.DEAD.word,
                    source=gone.evidence.value,
                )
        if overdue:
            self._invalidate()
            self._context.topics.members_changed.publish()
        elif upcoming_ms:
            self._schedule_dead_check((min(upcoming_ms) - now_ms) / 1000)

    def prune(self) -> None:
        """Deletes the entries of absent nodes that an operator stopped or removed, and the oldest ones beyond AWAY_MAX."""
        present = self._present_ids()
        absent = [
            entry
            for node, entry in self._entries.items()
            if entry.known.gone is not None and node not in present
        ]
        to_delete = [entry for entry in absent if is_expected_away(entry, self._ended.get(entry.id))]
        if len(absent) - len(to_delete) > AWAY_MAX:
            remaining = [entry for entry in absent if entry not in to_delete]
            remaining.sort(key=last_seen_ms)
            to_delete += remaining[:-AWAY_MAX]
        for entry in to_delete:
            logger.debug("%s: removed from the inventory", entry.record.name)
            self._store_forgotten_name(entry.id, entry.record.name)
            del self._entries[entry.id]
            self._write(f"{ENTRY_FACT_PREFIX}{id_text(entry.id)}", None)

    # --- queries

    def _present_ids(self) -> set[int]:
        return {self._context.id, *self._swim.present}

    def away(self) -> list[Entry]:
        """Returns the nodes that are dead or have left, most recent departure first.

        A dead node is included whether or not the gossip protocol still has it in its member list.
        """
        if self._expected and time.monotonic() >= self._settled_at:
            self._mark_missing()
        if self._away is None:
            now_ms = steady_ms()
            self._away = [
                with_dead_flag(entry, now_ms, self._host_start_ms)
                for entry in away_entries(self.all_entries(), self._present_ids(), self._ended)
            ]
        return self._away

    async def wait_until_complete(self) -> None:
        """Returns once each known node is running or among those `away`, which can take SETTLE_S after the start."""
        if self.not_yet_seen():
            await asyncio.sleep(self._settled_at - time.monotonic())

    def not_yet_seen(self) -> list[Entry]:
        """Returns the nodes that were running when last recorded, but aren't current members of the mesh.

        Such nodes are common just after this node has started or joined. `away()` omits them, because no departure is
        recorded yet. Forgotten nodes, and nodes that are expected to be offline, aren't returned.
        """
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
        """Returns the Unix time from which an absent node counts as dead, or None if it may stay away indefinitely."""
        return dead_from_ms(entry, self._host_start_ms)

    def _mark_missing(self) -> None:
        """Marks the nodes that were running when this agent last ran, and haven't reappeared, as departed.

        The recorded cause is `SILENT`: the node disappeared without a leave message.
        """
        missed = self._expected - self._present_ids()
        self._expected = set()
        for node in missed & self._entries.keys():
            entry = self._entries[node]
            if entry.known.gone is None:
                logger.debug("%s: not seen since this node started, so it counts as away", entry.record.name)
                at_ms = max(self._last_run_ms, entry.known.met_ms)
                known = msgspec.structs.replace(entry.known, gone=DepartedNode(Evidence.SILENT, at_ms))
                self._store(Entry(known, entry.record, entry.card))

    def entry(self, node: int) -> Entry | None:
        """Returns the inventory entry of a running or departed node, or None if there is none."""
        return self._entries.get(node)

    def operator_keys(self) -> dict[str, str]:
        """Returns the fingerprint of the operator key that each other host had at its last start, by node id."""
        keys = {}
        for entry in self._entries.values():
            if entry.record.is_host and entry.card is not None and entry.card.operator_key is not None:
                keys[id_text(entry.id)] = entry.card.operator_key
        return keys

    def first_operator_keys(self) -> dict[str, str]:
        """Returns the first operator key that each other node reported, by node id. Taking over a node can't change it."""
        journal = self._context.journal
        facts = journal.keys(FIRST_KEY_FACT_PREFIX)
        return {fact.removeprefix(FIRST_KEY_FACT_PREFIX): journal.get(fact, "") for fact in facts}

    def is_forgotten(self, record: Record) -> bool:
        """Returns True if a dead node must no longer be shown, because of `qd forget` or because a new node replaced it."""
        if self._replaced is None:
            self._replaced = replaced_nodes(self.all_entries())
        if record.id in self._replaced:
            return True
        ended = self._ended.get(record.id)
        return ended is not None and ended.incarnation is not None and record.incarnation <= ended.incarnation

    def uptimes_ms(self) -> list[int]:
        """Returns the uptime of each other host that is present."""
        own_host = self._swim.local.record.host
        uptimes = []
        for member in self._swim.members.values():
            record = member.record
            if not member.present or not record.is_host or record.host == own_host:
                continue
            facts = self.machine(record.id)
            if facts is not None and facts.up_ms is not None:
                uptimes.append(facts.up_ms)
        return uptimes

    def are_all_hosts_accounted_for(self) -> bool:
        """Returns True if every known host is running, or has left cleanly and isn't overdue."""
        for entry in self.away():
            gone = entry.known.gone
            has_vanished = gone is not None and gone.evidence is not Evidence.LEFT
            if entry.dead or (entry.record.is_host and has_vanished):
                return False
        return self._expected <= self._present_ids()

    def has_seen(self, node: int) -> bool:
        """Returns True if a host has been present at some time since this process started."""
        return node in self._seen_hosts

    def has_seen_any_host(self) -> bool:
        return bool(self._seen_hosts)

    def machine(self, node: int) -> HostFacts | None:
        """Returns the current facts about a node's host. For an absent node the uptime is left out."""
        reported = self._machines.get(node)
        if reported is not None:
            facts, collected_at = reported
            return with_later_uptime(facts, (time.monotonic() - collected_at) * 1000)
        entry = self._entries.get(node)
        if entry is None or entry.card is None:
            return None
        return msgspec.structs.replace(entry.card.machine, up_ms=None)

    # --- exchange with members

    def all_entries(self) -> Iterator[Entry]:
        """Yields an up-to-date entry for this node, and then all stored entries."""
        local = self._swim.local
        yield Entry(
            KnownNode(local.signed, self._context.start_ms, None, self.card), local.record, self._card
        )
        yield from self._entries.values()

    def _shared_entries(self) -> Iterator[Entry]:
        """Yields the entries to replicate: all except consoles, and nodes that operators stopped or removed."""
        for entry in self.all_entries():
            if entry.record.kind == UNTRACKED_KIND:
                continue
            if entry.known.gone is None or not is_expected_away(entry, self._ended.get(entry.id)):
                yield entry

    def checksum(self) -> bytes:
        """Returns an 8-byte checksum of the replicated entries, independent of their order."""
        incarnation = self._swim.local.record.incarnation
        if self._checksum is None or self._checksum[0] != incarnation:
            checksum = 0
            for node, stamp in self.entry_versions():
                packed = msgspec.msgpack.encode([node, *stamp])
                checksum ^= crc32(packed) << 32 | crc32(packed[::-1])
            self._checksum = incarnation, checksum.to_bytes(8, "big")
        return self._checksum[1]

    def entry_versions(self) -> list[tuple[int, EntryVersion]]:
        """Returns (node id, version) for each replicated entry, so that a member can compute the difference."""
        return [(entry.id, entry.stamp) for entry in self._shared_entries()]

    def entries_lacking_at(self, stamps: Mapping[int, EntryVersion]) -> list[Entry]:
        """Returns the inventory entries that another member lacks, or has only in an older version.

        `stamps` has the versions of that member's entries, by node id.
        """
        return [entry for entry in self._shared_entries() if is_outdated(stamps.get(entry.id), entry.stamp)]

    def card_age_ms(self, node: int) -> int | None:
        """Returns how long ago a running node collected the facts about its host, or None if it has sent none."""
        reported = self._machines.get(node)
        if reported is None:
            return None
        _, collected_at = reported
        return round((time.monotonic() - collected_at) * 1000)

    def set_host_card(self, member: Member, signed: SignedHostCard, age_ms: int) -> None:
        """Stores the facts that a member reports about its host. Raises RemoteError unless that member signed them."""
        card = open_card(signed, member.record.pub, verify)
        self._machines[member.id] = card.machine, time.monotonic() - age_ms / 1000
        self.changed_machines.add(member.id)
        self._keep_first_key(member.id, card)
        stored = self._entries.get(member.id)
        if stored is None or stored.card_start_ms >= card.start_ms:
            self._context.topics.view_changed.publish(())
            return
        self._store(Entry(msgspec.structs.replace(stored.known, card=signed), stored.record, card))

    def merge_entry(self, known: KnownNode, ahead_ms: int, card_age_ms: int | None) -> None:
        """Merges an entry from another member, whose wall clock is `ahead_ms` ahead of this node's.

        Raises RemoteError if the entry's signatures are invalid.
        """
        gone = known.gone
        if gone is not None:
            gone = msgspec.structs.replace(gone, at_ms=max(0, gone.at_ms - ahead_ms))
        shifted = msgspec.structs.replace(known, met_ms=max(0, known.met_ms - ahead_ms), gone=gone)
        entry = read_entry(shifted, self._context.mesh, verify)
        stored = self._entries.get(entry.id)
        if entry.id == self._context.id or (gone and is_expected_away(entry, self._ended.get(entry.id))):
            return
        if stored is None and not self._swim.admits(entry.id):
            return
        # An agent that is too old counts as away here, even if the other member sees it running.
        is_kept_out = gone is None and versions.is_too_old(entry.record)
        if is_kept_out and stored is not None and stored.known.gone is not None:
            return
        if stored is not None and not is_outdated(stored.stamp, entry.stamp):
            return
        merged = merge_entries(stored, entry) if stored is not None else entry
        if merged.card is not None and card_age_ms is not None and merged.known.gone is None:
            self._machines[entry.id] = merged.card.machine, time.monotonic() - card_age_ms / 1000
            self.changed_machines.add(entry.id)
        if is_kept_out:
            self._expected.add(entry.id)
        else:
            self._expected.discard(entry.id)
        self._store(merged)
