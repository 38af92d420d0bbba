"""Directory of the other meshes: summaries arrive by gossip, rows from publishers. No I/O.

**Which key is trusted.** A mesh is identified by its key. The first key heard under a mesh name is pinned, or the
configured one. A summary with another key comes from an impostor: it is reported and shown with its claims, and never
merged, however high its epoch. This node's own mesh is pinned too. `impostors` has the impostors by mesh name, and a
`MeshEntry` refers to the same mapping. A pinned name that was never heard of can have impostors, but no `MeshEntry`.

**How long a summary is valid.** A summary is valid for its ttl from its creation. Its age is added up on the way and
isn't signed, so these rules must hold for any claimed age:

- An accepted summary is newer than all accepted before, as long as this process lives, even after the mesh was dropped.
So a replay changes nothing, and never makes a silent mesh live again.

- One summary is valid for at most one ttl after its first arrival here, whatever ages its copies have. A copy with a
greater age shortens nothing once a younger copy has arrived.

- A summary older than its ttl isn't accepted, so a liar can't hide a mesh by a copy that arrives before the true one.

One attack remains: somebody with the backbone key can hold back n summaries that this node never heard, release them
one at a time, and so show the counts of a silent mesh as live for n further ttls. For a node that has just started, any
recording is new. Rows aren't affected, because they come from the publisher itself (see `rows_at`).

**When epochs start again** (all nodes of a mesh lost their disks), summaries are refused like replays, because the two
look the same. `PublisherBehind` asks the caller to send the newest known summary to that publisher. For the publisher,
that is a summary of its own mesh under its own key: `home_order` gives the order above which it has to continue. What
it signs then is new to every node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import ceil, inf
from types import MappingProxyType

from discovery.bounded_dict import BoundedDict
from discovery.directory import directory_events as ev
from discovery.directory.mesh_entry import (
    DirectoryConfig,
    Impostor,
    MeshEntry,
    Pin,
    Rank,
    is_material_change,
    summary_rank,
)
from discovery.directory.node_entry import (
    NodeEntry,
    RemoteNode,
    entry_refusal_code,
    intern_strings,
    is_ip,
    remote_of,
    update_row,
)
from discovery.errors import RemoteError
from discovery.member import RECORD_CONTEXT, Addr, Record, SignedRecord, open_record, supersedes
from discovery.summary import SUMMARY_CONTEXT, SignedSummary, Summary, open_summary
from discovery.swim.timers import Timers

Verify = Callable[[bytes, bytes, bytes], bool]


class Directory:
    """Directory of all meshes except this node's own. Every input takes the time as `now`. No data from other nodes
    raises an error: refused data changes nothing and is counted in `counters` under a stable code."""

    def __init__(
        self,
        *,
        home: str,
        home_pub: bytes | None,
        verify: Verify,
        pins: Mapping[str, bytes] | None = None,
        remembered: Mapping[str, bytes] | None = None,
        config: DirectoryConfig | None = None,
    ) -> None:
        """Sets the pins: `pins` are configured keys by mesh name, `remembered` those that an earlier process saw first.
        Both are binding, but only configured keys are exempt from limits. Without `home_pub`, this node can't tell its
        own mesh from an impostor, and ignores both."""
        self.home, self._home_pub = home, home_pub
        self.config = config or DirectoryConfig()
        self.counters: Counter[str] = Counter()
        self.rows = 0
        """Number of rows of all meshes."""
        self.home_order = (0, 0)
        """Highest (epoch, renewal) heard of this node's own mesh under its own key, its own summaries included."""
        self._verify = verify
        configured = {**(pins or {}), **({home: home_pub} if home_pub is not None else {})}
        self._pins = {mesh: Pin(pub, True) for mesh, pub in configured.items()}
        self._configured = len(self._pins)
        for mesh, pub in list((remembered or {}).items())[-self.config.max_pins :]:
            self._pins.setdefault(mesh, Pin(pub, False))
        self._meshes: dict[str, MeshEntry] = {}
        self.meshes: Mapping[str, MeshEntry] = MappingProxyType(self._meshes)
        self._owners: dict[int, tuple[str, ...]] = {}
        self._impersonated: set[str] = set()
        self._verified = BoundedDict[bytes, tuple[bytes, Record | None]](self.config.max_verified_records)
        self._timers = Timers()
        self._events: list[ev.Event] = []
        self._changed_rows: dict[str, tuple[set[int], set[int]]] = {}

    # summaries

    def merge_summary(
        self,
        signed: SignedSummary,
        age_s: float,
        now: float,
        addr: Addr | None = None,
        *,
        even_expired: bool = False,
    ) -> bool:
        """Merges a summary that is `age_s` old and was passed on by `addr`. Returns True if the backbone should pass it
        on: a new or revived mesh, or a newer summary with another content (see `is_material_change`). Returns False for
        plain renewals, old summaries, this node's own mesh and impostors.

        `even_expired` is for a member of this node's own mesh that passes on its whole directory. It may include an
        expired mesh, which is then listed as expired.
        """
        try:
            summary = open_summary(signed, _accept_any_signature)
        except (RemoteError, RecursionError):
            return self._count("bad_summary")
        if not all(is_ip(host) for host, _ in summary.addrs):
            return self._count("bad_addr")
        mesh, ttl_s = summary.mesh, self._ttl_s(summary)
        age_s = max(age_s, 0.0)  # With this order of arguments, NaN stays NaN and counts as late.
        late = not age_s < ttl_s
        if mesh == self.home and self._home_pub is None:
            return self._count("home_without_key")
        self._wake_if_due(now)
        pin, mesh_entry = self._pins.get(mesh), self._meshes.get(mesh)
        if pin is not None and pin.pub != summary.mesh_pub:
            return (
                self._count("late_summary") if late else self._count_impostor(pin, summary, signed, now, addr)
            )
        if mesh == self.home:
            return self._merge_home_summary(summary, signed)
        new = summary_rank(summary, signed)
        if pin is not None and pin.rank is not None and new <= pin.rank:
            if new == pin.rank and mesh_entry is not None:
                return self._merge_copy(mesh_entry, age_s, ttl_s, now)
            if not late and (mesh_entry is None or mesh_entry.expired):
                self._report_publisher_behind(pin, new, summary, signed, now)
            return self._count("old_summary")
        if late:
            reported_dead = even_expired and (mesh_entry is None or mesh_entry.expired)
            if not (reported_dead and age_s < ttl_s + self.config.drop_after_s):
                return self._count("late_summary")
        if not self._is_signed(summary, signed):
            return self._count("bad_summary")
        if mesh_entry is None:
            return self._add_mesh(summary, signed, new, now - age_s, now)
        return self._replace_summary(mesh_entry, summary, signed, new, now - age_s, now)

    def live_summaries(self, now: float) -> list[tuple[SignedSummary, float]]:
        """Returns every valid summary with its age in seconds, for a push/pull."""
        return [(one.signed, now - one.made_at) for one in self._meshes.values() if one.is_live(now)]

    @property
    def impostors(self) -> dict[str, Mapping[bytes, Impostor]]:
        """Impostor keys by mesh name, also of this node's own mesh and of unlisted ones."""
        return {mesh: self._pins[mesh].impostors for mesh in sorted(self._impersonated)}

    @property
    def remembered(self) -> dict[str, bytes]:
        """Keys that were pinned as the first ones seen, the oldest first. Store them all on disk."""
        return {mesh: pin.pub for mesh, pin in self._pins.items() if not pin.configured}

    def pin(self, mesh: str, pub: bytes) -> None:
        """Pins a mesh name to this key, because an operator says so. A mesh listed under another key is dropped, and
        its newest order is forgotten."""
        held = self._pins.get(mesh)
        self._configured += held is None or not held.configured
        if held is not None and held.pub == pub:
            held.configured = True
            return
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is not None:
            self._drop_mesh(mesh_entry)
        self._pins[mesh] = Pin(pub, True)
        self._impersonated.discard(mesh)
        if mesh == self.home:
            self._home_pub, self.home_order = pub, (0, 0)

    def drop(self, mesh: str) -> None:
        """Removes a listed mesh now. Its pin stays, and a newer summary lists it again."""
        self._drop_mesh(self._meshes[mesh])

    def is_pinned(self, pub: bytes) -> bool:
        """Returns True for the key of a mesh that is or was listed, or is configured."""
        return any(pin.pub == pub for pin in self._pins.values())

    def expires_in_s(self, mesh: str, now: float) -> float | None:
        """Returns the remaining time of a mesh's summary: 0 once expired, None for an unlisted mesh."""
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is None:
            return None
        return 0.0 if mesh_entry.expired else max(0.0, mesh_entry.expires_at - now)

    def _ttl_s(self, summary: Summary) -> float:
        return min(summary.ttl_ms / 1000, self.config.ttl_max_s)

    def _is_signed(self, summary: Summary, signed: SignedSummary) -> bool:
        return self._verify(summary.mesh_pub, SUMMARY_CONTEXT + signed.blob, signed.sig)

    def _count(self, code: str) -> bool:
        self.counters[code] += 1
        return False

    def _merge_home_summary(self, summary: Summary, signed: SignedSummary) -> bool:
        if summary.order > self.home_order:
            if not self._is_signed(summary, signed):
                return self._count("bad_summary")
            self.home_order = summary.order
        return False

    def _merge_copy(self, mesh_entry: MeshEntry, age_s: float, ttl_s: float, now: float) -> bool:
        """Merges another copy of the current summary. The youngest claimed age is valid, but the creation can't be
        later than the first arrival."""
        born = min(mesh_entry.first_heard_at, now - age_s)
        if born <= mesh_entry.made_at:
            return self._count("old_summary")
        mesh_entry.made_at, mesh_entry.expires_at = born, born + ttl_s
        return self._revive(mesh_entry) if now < mesh_entry.expires_at else False

    def _report_publisher_behind(
        self, pin: Pin, new: Rank, summary: Summary, signed: SignedSummary, now: float
    ) -> None:
        due = pin.behind_reported_at is None or now - pin.behind_reported_at >= self.config.behind_spacing_s
        if due and pin.signed is not None and new != pin.rank and self._is_signed(summary, signed):
            pin.behind_reported_at = now
            self._events.append(ev.PublisherBehind(summary.mesh, summary.publisher_id, pin.signed))

    def _count_impostor(
        self, pin: Pin, summary: Summary, signed: SignedSummary, now: float, addr: Addr | None
    ) -> bool:
        self.counters["impostor"] += 1
        known = pin.impostors.get(summary.mesh_pub)
        if known is not None and now - known.last_at < self.config.impostor_spacing_s:
            known.count += 1
            return False
        idle = None
        if known is None and len(pin.impostors) >= self.config.max_impostors:
            idle = min(pin.impostors, key=lambda pub: pin.impostors[pub].last_at)
            if now - pin.impostors[idle].last_at < self.config.impostor_report_spacing_s:
                return self._count("impostors_full")
        if not self._is_signed(summary, signed):
            return self._count("bad_summary")
        mesh, name = summary.mesh, summary.publisher_name
        if known is None:
            if idle is not None:
                del pin.impostors[idle]
            known = pin.impostors[summary.mesh_pub] = Impostor(addr, now, 0, name, -inf)
            self._impersonated.add(mesh)
            self._timers.set_sooner(("impostors", mesh), now + self.config.impostor_shown_s)
        known.addr, known.last_at, known.publisher, known.count = addr, now, name, known.count + 1
        if now - known.reported_at >= self.config.impostor_report_spacing_s:
            known.reported_at = now
            self._events.append(ev.ImpostorSeen(mesh, summary.mesh_pub, name, addr, known.count))
        return False

    def _add_mesh(self, summary: Summary, signed: SignedSummary, new: Rank, born: float, now: float) -> bool:
        mesh, pin = summary.mesh, self._pins.get(summary.mesh)
        if not (pin is not None and pin.configured) and not self._make_room_for_mesh():
            return self._count("meshes_full")
        if pin is None:
            pin = self._pins[mesh] = Pin(summary.mesh_pub, False)
            self._events.append(ev.Pinned(mesh, pin.pub))
        pin.rank, pin.signed = new, signed
        mesh_entry = MeshEntry(
            mesh=mesh,
            pub=pin.pub,
            summary=summary,
            signed=signed,
            first_heard_at=now,
            made_at=born,
            expires_at=born + self._ttl_s(summary),
            impostors=pin.impostors,
            last_news=summary,
            owner_tuple=(mesh,),
        )
        self._meshes[mesh] = mesh_entry
        self._trim_pins()
        self._events.append(ev.MeshSeen(mesh))
        self._timers.set(mesh, mesh_entry.expires_at)
        self._wake_if_due(now)
        return not mesh_entry.expired

    def _replace_summary(
        self,
        mesh_entry: MeshEntry,
        summary: Summary,
        signed: SignedSummary,
        new: Rank,
        born: float,
        now: float,
    ) -> bool:
        pin, old = self._pins[mesh_entry.mesh], mesh_entry.summary
        pin.rank, pin.signed = new, signed
        mesh_entry.summary, mesh_entry.signed, mesh_entry.first_heard_at = summary, signed, now
        ttl_s = self._ttl_s(summary)
        if now < born + ttl_s:
            born = max(
                born, mesh_entry.made_at
            )  # It was created after the summary before it, whatever its age says.
        mesh_entry.made_at, mesh_entry.expires_at = born, born + ttl_s
        revived = self._revive(mesh_entry) if now < mesh_entry.expires_at else False
        if mesh_entry.expired:
            mesh_entry.expired_at = mesh_entry.expires_at
        else:
            self._timers.set_sooner(mesh_entry.mesh, mesh_entry.expires_at)
        if summary.publisher != old.publisher:
            self._events.append(
                ev.PublisherChanged(mesh_entry.mesh, old.publisher, summary.publisher, summary.epoch)
            )
        news = revived or (not mesh_entry.expired and is_material_change(mesh_entry.last_news, summary))
        if news:
            mesh_entry.last_news = summary
        return news

    def _revive(self, mesh_entry: MeshEntry) -> bool:
        if not mesh_entry.expired:
            return False
        mesh_entry.expired, mesh_entry.expired_at = False, None
        self._timers.set(mesh_entry.mesh, mesh_entry.expires_at)
        self._events.append(ev.Revived(mesh_entry.mesh))
        return True

    def _make_room_for_mesh(self) -> bool:
        """Returns True if one more mesh may be listed. If necessary, drops the mesh that expired first."""
        if len(self._meshes) < self.config.max_meshes:
            return True
        mortal = [one for one in self._meshes.values() if not self._pins[one.mesh].configured]
        if len(mortal) < self.config.max_meshes:
            return True
        silent = [one for one in mortal if one.expired]
        if silent:
            self._drop_mesh(min(silent, key=lambda one: one.expires_at))
        return bool(silent)

    def _trim_pins(self) -> None:
        if len(self._pins) - self._configured > self.config.max_pins:
            idle = (
                mesh for mesh, pin in self._pins.items() if not pin.configured and mesh not in self._meshes
            )
            mesh = next(idle, None)
            if mesh is not None:
                del self._pins[mesh]
                self._impersonated.discard(mesh)
                self.counters["pins_full"] += 1

    # rows

    def verified_record(self, signed: SignedRecord) -> Record | None:
        """Returns the record if it is well formed and signed by its subject, else None. Results are cached by the exact
        bytes. The caller of a long `merge_rows` can verify records a few at a time before, so that the merge is short.
        """
        held = self._verified.get(signed.sig)
        if held is not None and held[0] == signed.blob:
            return held[1]
        record: Record | None = None
        try:
            record = open_record(signed, _accept_any_signature)
        except (RemoteError, RecursionError):
            pass
        if record is not None:
            for mesh in self._owners.get(record.id, ()):
                row = self._meshes[mesh].members[record.id]
                if row.signed == signed:
                    return row.record
            if not self._verify(record.pub, RECORD_CONTEXT + signed.blob, signed.sig):
                record = None
            else:
                intern_strings(record)
        self._verified[signed.sig] = (signed.blob, record)
        return record

    def merge_rows(
        self, mesh: str, entries: Iterable[NodeEntry], gone: Iterable[int], now: float, *, full: bool
    ) -> bool:
        """Merges rows of a listed mesh, from its publisher or from a member of this node's own mesh. First the ids in
        `gone` are removed, then the entries are merged. Returns False if nothing was accepted.

        A full feed is the whole directory of the mesh: rows that it lacks are removed, so the caller must collect all
        parts first. Otherwise a record is only replaced by a newer one; after a full feed from a new publisher it may
        be older.
        """
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is None:
            return self._count("unknown_mesh")
        accepted = list[tuple[NodeEntry, Record]]()
        bad = 0
        for entry in entries:
            record = self.verified_record(entry.record)
            if record is None:
                bad += 1
                self.counters["bad_record"] += 1
                if bad > self.config.max_bad_records:
                    return self._count("feed_refused")
                continue
            code = entry_refusal_code(entry, record, mesh)
            if code is None:
                accepted.append((entry, record))
            else:
                self.counters[code] += 1
        for node in list(gone):
            if isinstance(node, int) and node in mesh_entry.members:
                self._remove_row(mesh_entry, node)
        if full:
            for node in mesh_entry.members.keys() - {record.id for _, record in accepted}:
                self._remove_row(mesh_entry, node)
        for entry, record in accepted:
            self._merge_row(mesh_entry, entry, record, now, full)
            self._verified.pop(entry.record.sig, None)
        if full or mesh_entry.has_rows:
            mesh_entry.rows_at = now
        return True

    def clear_rows(self, mesh: str) -> None:
        """Removes all rows of a listed mesh, so that only the counts of its summary are known."""
        mesh_entry = self._meshes[mesh]
        for node in list(mesh_entry.members):
            self._remove_row(mesh_entry, node)
        mesh_entry.rows_at = None

    def mark_rows_current(self, mesh: str, now: float) -> None:
        """Marks the rows as current, because the publisher reports no changes. This doesn't extend the mesh's summary."""
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is not None and mesh_entry.has_rows:
            mesh_entry.rows_at = now

    def find(self, node: int) -> RemoteNode | None:
        """Returns the row of a node id in any mesh. If there are several, a live mesh has priority, then the most
        recent rows."""
        mesh = self.mesh_of(node)
        return None if mesh is None else self._meshes[mesh].members[node]

    def mesh_of(self, node: int) -> str | None:
        """Returns the name of the mesh whose row `find` returns."""
        owners = self._owners.get(node)
        if owners is None:
            return None
        if len(owners) == 1:
            return owners[0]
        listings = (self._meshes[mesh] for mesh in owners)
        return max(listings, key=lambda one: (not one.expired, one.rows_at or -inf, one.mesh)).mesh

    def _merge_row(
        self, mesh_entry: MeshEntry, entry: NodeEntry, record: Record, now: float, full: bool
    ) -> None:
        mesh, node = mesh_entry.mesh, record.id
        owners = self._owners.get(node, ())
        for owner in owners:
            if self._meshes[owner].members[node].record.pub != record.pub:
                self.counters["second_key"] += 1
                return
        row = mesh_entry.members.get(node)
        if row is None:
            of_mesh = len(mesh_entry.members)
            if self.rows >= self.config.max_rows or of_mesh >= self.config.max_rows_of_mesh:
                self.counters["rows_full"] += 1
                return
            mesh_entry.members[node] = remote_of(entry, record, now)
            self._owners[node] = (*owners, mesh) if owners else mesh_entry.owner_tuple
            self.rows += 1
        elif not full and row.signed != entry.record and not supersedes(record, row.record):
            self.counters["old_record"] += 1
            return
        elif not update_row(row, entry, record, now):
            return
        changed, gone = self._changed_rows.setdefault(mesh, (set(), set()))
        changed.add(node)
        gone.discard(node)

    def _remove_row(self, mesh_entry: MeshEntry, node: int) -> None:
        del mesh_entry.members[node]
        self.rows -= 1
        others = tuple(mesh for mesh in self._owners[node] if mesh != mesh_entry.mesh)
        if others:
            self._owners[node] = others
        else:
            del self._owners[node]
        changed, gone = self._changed_rows.setdefault(mesh_entry.mesh, (set(), set()))
        changed.discard(node)
        gone.add(node)

    # time

    def wake(self, now: float) -> None:
        """Runs due timers: meshes expire, and later they are dropped."""
        while (due := self._timers.pop(now)) is not None:
            key = due[0]
            if isinstance(key, tuple):
                self._forget_impostors(key[1], now)
            elif isinstance(key, str) and (mesh_entry := self._meshes.get(key)) is not None:
                self._check_expiry(mesh_entry, now)

    def deadline(self) -> float:
        """Returns the time of the next `wake` call, rounded up to a grid so that many meshes share one; infinity if
        there is none."""
        at, grid = self._timers.next(), self.config.wake_grid_s
        return at if at == inf or grid <= 0 else ceil(at / grid) * grid

    def drain(self) -> list[ev.Event]:
        """Returns the events since the last call, the oldest first. Row changes come last, in one event per mesh."""
        events, self._events = self._events, []
        for mesh, (changed, gone) in self._changed_rows.items():
            if changed or gone:
                events.append(ev.RowsChanged(mesh, tuple(sorted(changed)), tuple(sorted(gone))))
        self._changed_rows.clear()
        return events

    def _wake_if_due(self, now: float) -> None:
        if self._timers.next() <= now:
            self.wake(now)

    def _check_expiry(self, mesh_entry: MeshEntry, now: float) -> None:
        """Handles the one timer of a mesh. It is set for the earliest possible expiry, so that most renewals need not
        change it."""
        if not mesh_entry.expired:
            if now < mesh_entry.expires_at:
                self._timers.set(mesh_entry.mesh, mesh_entry.expires_at)
                return
            mesh_entry.expired, mesh_entry.expired_at = True, mesh_entry.expires_at
            self._events.append(ev.Expired(mesh_entry.mesh, mesh_entry.silent_s(now)))
        drop_at = mesh_entry.expires_at + self.config.drop_after_s
        if now < drop_at:
            self._timers.set(mesh_entry.mesh, drop_at)
        else:
            self._drop_mesh(mesh_entry)

    def _drop_mesh(self, mesh_entry: MeshEntry) -> None:
        for node in list(mesh_entry.members):
            self._remove_row(mesh_entry, node)
        del self._meshes[mesh_entry.mesh]
        self._timers.cancel(mesh_entry.mesh)
        self._events.append(ev.Dropped(mesh_entry.mesh))

    def _forget_impostors(self, mesh: str, now: float) -> None:
        pin = self._pins.get(mesh)
        if pin is None or mesh not in self._impersonated:
            return
        limit = now - self.config.impostor_shown_s
        for pub in [pub for pub, one in pin.impostors.items() if one.last_at <= limit]:
            del pin.impostors[pub]
        if pin.impostors:
            oldest = min(one.last_at for one in pin.impostors.values())
            self._timers.set(("impostors", mesh), oldest + self.config.impostor_shown_s)
        else:
            self._impersonated.discard(mesh)


def _accept_any_signature(pub: bytes, data: bytes, sig: bytes) -> bool:
    """Replaces `verify` where only form and names are checked, because nothing is merged yet."""
    return True
