"""Directory of the other meshes: summaries arrive by gossip, rows from publishers. No I/O.

**Which key is trusted.** A mesh is identified by its key. The first key received under a mesh name is pinned, or the
configured one. A summary with another key comes from an impostor: it is reported and shown with its claims, and never
merged, however high its epoch. This node's own mesh is pinned too. `impostors` has the impostors by mesh name, and a
`MeshEntry` refers to the same mapping. A pinned name that has no valid summary yet can have impostors, but no `MeshEntry`.

**How long a summary is valid.** A summary is valid for its TTL from its creation. Its age is added up on the way and
isn't signed, so these rules must hold for any claimed age:

- An accepted summary is newer than all accepted before, as long as this process lives, even after the mesh was dropped.
So a replay changes nothing, and never makes a silent mesh live again.

- One summary is valid for at most one TTL after its first arrival here, whatever ages its copies have. A copy with a
greater age shortens nothing once a younger copy has arrived.

- A summary older than its TTL isn't accepted, so an attacker can't hide a mesh by a copy that arrives before the true one.

One attack remains: an attacker with the backbone key can hold back n summaries that this node never received, release them
one at a time, and so show the counts of a silent mesh as live for n further ttls. For a node that has just started, any
recording is new. Rows aren't affected, because they come from the publisher itself (see `rows_at`).

**When epochs start again** (all nodes of a mesh lost their disks), summaries are refused like replays, because the two
look the same. `PublisherBehind` asks the caller to send the newest known summary to that publisher. For the publisher,
that is a summary of its own mesh under its own key: `home_order` gives the order above which it has to continue.
Its later summaries are new to every node.
"""

import logging
from collections.abc import Mapping
from math import ceil, inf
from types import MappingProxyType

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
    is_ip,
)
from discovery.directory.remote_rows import RemoteRows, Verify, accept_any_signature
from discovery.errors import RemoteError
from discovery.member import Addr
from discovery.summary import SUMMARY_CONTEXT, SignedSummary, Summary, open_summary
from discovery.swim.timers import Timers

logger = logging.getLogger(__name__)


class Directory(RemoteRows):
    """Directory of all meshes except this node's own.

    Every input takes the time as `now`. No data from other nodes raises an error: refused data changes nothing and is
    counted in `counters` under a stable code.
    """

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
        """Creates an empty directory with the given pinned mesh keys.

        `pins` has the configured keys by mesh name, and `remembered` the keys that earlier processes trusted on first
        use. Both are enforced, but only configured keys are exempt from limits. Without `home_pub`, all summaries with
        the name of this node's own mesh are ignored, because they can't be authenticated.
        """
        super().__init__(verify, config or DirectoryConfig())
        self.home = home
        self._home_pub = home_pub
        self.home_order = (0, 0)
        """Highest (epoch, renewal) among the authentic summaries of this node's own mesh."""
        configured = dict(pins or {})
        if home_pub is not None:
            configured[home] = home_pub
        self._pins = {mesh: Pin(pub, True) for mesh, pub in configured.items()}
        self._configured_count = len(self._pins)
        for mesh, pub in list((remembered or {}).items())[-self.config.max_pins :]:
            self._pins.setdefault(mesh, Pin(pub, False))
        self.meshes: Mapping[str, MeshEntry] = MappingProxyType(self._meshes)
        self._impersonated: set[str] = set()
        self._timers = Timers()
        self._events: list[ev.Event] = []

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
        """Merges a received summary of a mesh's state. Returns True if it should be rebroadcast.

        The summary is `age_s` old and came from `addr`. It must use the key that is trusted (pinned) for its mesh name.

        The result is True if the mesh is new, is live again after expiring, or has changed (see `is_material_change`).
        It is False for unchanged or outdated summaries, for this node's own mesh, and for a wrong key.

        With `even_expired`, an expired summary is accepted and listed as expired. Use it when a member of this node's
        own mesh forwards its whole directory.
        """
        try:
            # The signature is expensive to verify, so that happens only if the summary would change something.
            summary = open_summary(signed, accept_any_signature)
        except RemoteError, RecursionError:
            return self._reject("bad_summary")
        if not all(is_ip(host) for host, _ in summary.addrs):
            return self._reject("bad_addr")
        if summary.mesh == self.home and self._home_pub is None:
            return self._reject("home_without_key")

        age_s = max(age_s, 0.0)  # With this order of arguments, NaN stays NaN and counts as expired.
        self._wake_if_due(now)
        pin = self._pins.get(summary.mesh)
        if pin is not None and pin.pub != summary.mesh_pub:
            # A known mesh name with a different key is never merged, and is reported unless the summary has expired.
            if age_s < self._ttl_s(summary):
                return self._record_impostor(pin, summary, signed, now, addr)
            return self._reject("late_summary")
        if summary.mesh == self.home:
            return self._merge_home_summary(summary, signed)

        # The rank orders a mesh's summaries from old to new. `pin.rank` belongs to the newest one accepted so far.
        rank = summary_rank(summary, signed)
        if pin is not None and pin.rank is not None and rank <= pin.rank:
            return self._merge_old_summary(pin, summary, signed, rank, age_s, now)
        return self._merge_new_summary(summary, signed, rank, age_s, now, even_expired)

    def _merge_old_summary(
        self, pin: Pin, summary: Summary, signed: SignedSummary, rank: Rank, age_s: float, now: float
    ) -> bool:
        """Handles a mesh summary that is no newer than the last accepted one.

        Returns True only if the summary is a duplicate that reports a lower age, and so renews an expired mesh.
        """
        mesh_entry = self._meshes.get(summary.mesh)
        ttl_s = self._ttl_s(summary)
        if rank == pin.rank and mesh_entry is not None:
            return self._merge_duplicate(mesh_entry, age_s, ttl_s, now)
        # A recent summary with an old rank from a silent mesh suggests that its publisher lost its epoch.
        if age_s < ttl_s and (mesh_entry is None or mesh_entry.expired):
            self._report_publisher_behind(pin, rank, summary, signed, now)
        return self._reject("old_summary")

    def _merge_new_summary(
        self,
        summary: Summary,
        signed: SignedSummary,
        rank: Rank,
        age_s: float,
        now: float,
        even_expired: bool,
    ) -> bool:
        """Verifies and stores a mesh summary that is newer than all others. Returns True if it should be rebroadcast."""
        mesh_entry = self._meshes.get(summary.mesh)
        max_age_s = self._ttl_s(summary)
        if even_expired and (mesh_entry is None or mesh_entry.expired):
            max_age_s += self.config.drop_after_s
        if not age_s < max_age_s:  # also true for NaN
            return self._reject("late_summary")
        if not self._is_signed(summary, signed):
            return self._reject("bad_summary")
        if mesh_entry is None:
            return self._add_mesh(summary, signed, rank, now - age_s, now)
        return self._replace_summary(mesh_entry, summary, signed, rank, now - age_s, now)

    def live_summaries(self, now: float) -> list[tuple[SignedSummary, float]]:
        """Returns each unexpired mesh summary with its age in seconds, for a full state exchange with a peer."""
        return [(entry.signed, now - entry.made_at) for entry in self._meshes.values() if entry.is_live(now)]

    @property
    def impostors(self) -> dict[str, Mapping[bytes, Impostor]]:
        """The publishers that used a known mesh name with a wrong key, as {mesh name: {key: impostor}}.

        This includes the name of this node's own mesh, and of meshes that aren't currently in the directory.
        """
        return {mesh: self._pins[mesh].impostors for mesh in sorted(self._impersonated)}

    @property
    def remembered(self) -> dict[str, bytes]:
        """The keys that were trusted on first use, by mesh name and oldest first. The caller should persist them."""
        return {mesh: pin.pub for mesh, pin in self._pins.items() if not pin.configured}

    def pin(self, mesh: str, pub: bytes) -> None:
        """Trusts only the public key `pub` for a mesh name from now on, at an operator's request.

        If the mesh is listed with a different key, it is removed from the directory.
        """
        existing = self._pins.get(mesh)
        if existing is None or not existing.configured:
            self._configured_count += 1
        if existing is not None and existing.pub == pub:
            existing.configured = True
            return
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is not None:
            self._drop_mesh(mesh_entry)
        self._pins[mesh] = Pin(pub, True)
        self._impersonated.discard(mesh)
        if mesh == self.home:
            self._home_pub = pub
            self.home_order = (0, 0)

    def drop(self, mesh: str) -> None:
        """Removes a mesh from the directory. Its key stays trusted, so a newer summary adds the mesh again."""
        self._drop_mesh(self._meshes[mesh])

    def is_pinned(self, pub: bytes) -> bool:
        """Returns True if `pub` is the trusted key of some mesh, either by configuration or by trust on first use."""
        return any(pin.pub == pub for pin in self._pins.values())

    def expires_in_s(self, mesh: str, now: float) -> float | None:
        """Returns the seconds until a mesh's summary expires: 0 if it has expired, or None if the mesh isn't listed."""
        mesh_entry = self._meshes.get(mesh)
        if mesh_entry is None:
            return None
        return 0.0 if mesh_entry.expired else max(0.0, mesh_entry.expires_at - now)

    def _ttl_s(self, summary: Summary) -> float:
        return min(summary.ttl_ms / 1000, self.config.ttl_max_s)

    def _is_signed(self, summary: Summary, signed: SignedSummary) -> bool:
        return self._verify(summary.mesh_pub, SUMMARY_CONTEXT + signed.blob, signed.sig)

    def _merge_home_summary(self, summary: Summary, signed: SignedSummary) -> bool:
        if summary.order > self.home_order:
            if not self._is_signed(summary, signed):
                return self._reject("bad_summary")
            self.home_order = summary.order
        return False

    def _merge_duplicate(self, mesh_entry: MeshEntry, age_s: float, ttl_s: float, now: float) -> bool:
        """Extends the validity of a mesh's current summary if a duplicate arrives that reports a lower age.

        The summary never stays valid for more than `ttl_s` after its first arrival. Returns True if the extension makes
        an expired mesh live again.
        """
        created_at = min(mesh_entry.first_received_at, now - age_s)
        if created_at <= mesh_entry.made_at:
            return self._reject("old_summary")
        mesh_entry.made_at = created_at
        mesh_entry.expires_at = created_at + ttl_s
        return now < mesh_entry.expires_at and self._revive(mesh_entry)

    def _report_publisher_behind(
        self, pin: Pin, rank: Rank, summary: Summary, signed: SignedSummary, now: float
    ) -> None:
        is_due = (
            pin.behind_reported_at is None or now - pin.behind_reported_at >= self.config.behind_spacing_s
        )
        if is_due and pin.signed is not None and rank != pin.rank and self._is_signed(summary, signed):
            pin.behind_reported_at = now
            self._events.append(ev.PublisherBehind(summary.mesh, summary.publisher_id, pin.signed))

    def _record_impostor(
        self, pin: Pin, summary: Summary, signed: SignedSummary, now: float, addr: Addr | None
    ) -> bool:
        """Records that a summary used a known mesh name with a wrong key, and emits a rate-limited `ImpostorSeen`.

        Always returns False, which the caller returns to mean "don't rebroadcast".
        """
        self.counters["impostor"] += 1
        impostor = pin.impostors.get(summary.mesh_pub)
        if impostor is not None and now - impostor.last_at < self.config.impostor_spacing_s:
            impostor.count += 1
            return False
        oldest_pub = None
        if impostor is None and len(pin.impostors) >= self.config.max_impostors:
            oldest_pub = min(pin.impostors, key=lambda pub: pin.impostors[pub].last_at)
            if now - pin.impostors[oldest_pub].last_at < self.config.impostor_report_spacing_s:
                return self._reject("impostors_full")
        if not self._is_signed(summary, signed):
            return self._reject("bad_summary")
        mesh = summary.mesh
        name = summary.publisher_name
        if impostor is None:
            if oldest_pub is not None:
                del pin.impostors[oldest_pub]
            impostor = pin.impostors[summary.mesh_pub] = Impostor(addr, now, 0, name, -inf)
            self._impersonated.add(mesh)
            self._timers.set_sooner(("impostors", mesh), now + self.config.impostor_shown_s)
        impostor.addr = addr
        impostor.last_at = now
        impostor.publisher = name
        impostor.count = impostor.count + 1
        if now - impostor.reported_at >= self.config.impostor_report_spacing_s:
            impostor.reported_at = now
            self._events.append(ev.ImpostorSeen(mesh, summary.mesh_pub, name, addr, impostor.count))
        return False

    def _add_mesh(
        self, summary: Summary, signed: SignedSummary, rank: Rank, created_at: float, now: float
    ) -> bool:
        mesh = summary.mesh
        pin = self._pins.get(summary.mesh)
        if not (pin is not None and pin.configured) and not self._make_room_for_mesh():
            return self._reject("meshes_full")
        if pin is None:
            pin = self._pins[mesh] = Pin(summary.mesh_pub, False)
            self._events.append(ev.Pinned(mesh, pin.pub))
        pin.rank = rank
        pin.signed = signed
        mesh_entry = MeshEntry(
            mesh=mesh,
            pub=pin.pub,
            summary=summary,
            signed=signed,
            first_received_at=now,
            made_at=created_at,
            expires_at=created_at + self._ttl_s(summary),
            impostors=pin.impostors,
            last_broadcast=summary,
            owner_tuple=(mesh,),
        )
        self._meshes[mesh] = mesh_entry
        self._trim_pins()
        logger.debug("listed mesh %s", mesh)
        self._events.append(ev.MeshSeen(mesh))
        self._timers.set(mesh, mesh_entry.expires_at)
        self._wake_if_due(now)
        return not mesh_entry.expired

    def _replace_summary(
        self,
        mesh_entry: MeshEntry,
        summary: Summary,
        signed: SignedSummary,
        rank: Rank,
        created_at: float,
        now: float,
    ) -> bool:
        pin = self._pins[mesh_entry.mesh]
        old = mesh_entry.summary
        pin.rank = rank
        pin.signed = signed
        mesh_entry.summary = summary
        mesh_entry.signed = signed
        mesh_entry.first_received_at = now
        ttl_s = self._ttl_s(summary)
        if now < created_at + ttl_s:
            # A summary can't be older than its predecessor, whatever age was reported.
            created_at = max(created_at, mesh_entry.made_at)
        mesh_entry.made_at = created_at
        mesh_entry.expires_at = created_at + ttl_s
        is_revived = now < mesh_entry.expires_at and self._revive(mesh_entry)
        if mesh_entry.expired:
            mesh_entry.expired_at = mesh_entry.expires_at
        else:
            self._timers.set_sooner(mesh_entry.mesh, mesh_entry.expires_at)
        if summary.publisher != old.publisher:
            self._events.append(
                ev.PublisherChanged(mesh_entry.mesh, old.publisher, summary.publisher, summary.epoch)
            )
        should_broadcast = is_revived or (
            not mesh_entry.expired and is_material_change(mesh_entry.last_broadcast, summary)
        )
        if should_broadcast:
            mesh_entry.last_broadcast = summary
        return should_broadcast

    def _revive(self, mesh_entry: MeshEntry) -> bool:
        if not mesh_entry.expired:
            return False
        mesh_entry.expired = False
        mesh_entry.expired_at = None
        self._timers.set(mesh_entry.mesh, mesh_entry.expires_at)
        logger.debug("mesh %s is live again", mesh_entry.mesh)
        self._events.append(ev.Revived(mesh_entry.mesh))
        return True

    def _make_room_for_mesh(self) -> bool:
        """Returns True if the directory has room for another mesh, after dropping the longest-expired mesh if necessary."""
        if len(self._meshes) < self.config.max_meshes:
            return True
        unconfigured = [entry for entry in self._meshes.values() if not self._pins[entry.mesh].configured]
        if len(unconfigured) < self.config.max_meshes:
            return True
        expired = [entry for entry in unconfigured if entry.expired]
        if expired:
            self._drop_mesh(min(expired, key=lambda entry: entry.expires_at))
        return bool(expired)

    def _trim_pins(self) -> None:
        if len(self._pins) - self._configured_count > self.config.max_pins:
            unused = (
                mesh for mesh, pin in self._pins.items() if not pin.configured and mesh not in self._meshes
            )
            mesh = next(unused, None)
            if mesh is not None:
                del self._pins[mesh]
                self._impersonated.discard(mesh)
                self.counters["pins_full"] += 1

    # time

    def wake(self, now: float) -> None:
        """Runs the due timers, which expire outdated meshes, remove long-expired ones, and forget old impostors."""
        while (due := self._timers.pop(now)) is not None:
            key, _ = due
            if isinstance(key, tuple):
                _, mesh = key
                self._forget_impostors(mesh, now)
            elif isinstance(key, str) and key in self._meshes:
                self._check_expiry(self._meshes[key], now)

    def deadline(self) -> float:
        """Returns the time at which `wake` must next be called, or infinity if no timer is set.

        The time is rounded up to a multiple of `wake_grid_s`, so that one call handles the timers of many meshes.
        """
        at = self._timers.next()
        grid = self.config.wake_grid_s
        return at if at == inf or grid <= 0 else ceil(at / grid) * grid

    def drain(self) -> list[ev.Event]:
        """Returns and clears the pending events, oldest first. Changes to node lists come last, as one event per mesh."""
        events = self._events
        self._events = []
        for mesh, (changed, gone) in self._changed_rows.items():
            if changed or gone:
                events.append(ev.RowsChanged(mesh, tuple(sorted(changed)), tuple(sorted(gone))))
        self._changed_rows.clear()
        return events

    def _wake_if_due(self, now: float) -> None:
        if self._timers.next() <= now:
            self.wake(now)

    def _check_expiry(self, mesh_entry: MeshEntry, now: float) -> None:
        """Marks a mesh as expired, or removes it, if the time has come. Otherwise reschedules its timer.

        The timer is set for the earliest possible expiry, so that most renewals needn't change it.
        """
        if not mesh_entry.expired:
            if now < mesh_entry.expires_at:
                self._timers.set(mesh_entry.mesh, mesh_entry.expires_at)
                return
            mesh_entry.expired = True
            mesh_entry.expired_at = mesh_entry.expires_at
            logger.debug("mesh %s expired", mesh_entry.mesh)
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
        logger.debug("dropped mesh %s", mesh_entry.mesh)
        self._events.append(ev.Dropped(mesh_entry.mesh))

    def _forget_impostors(self, mesh: str, now: float) -> None:
        pin = self._pins.get(mesh)
        if pin is None or mesh not in self._impersonated:
            return
        cutoff = now - self.config.impostor_shown_s
        for pub in [pub for pub, impostor in pin.impostors.items() if impostor.last_at <= cutoff]:
            del pin.impostors[pub]
        if pin.impostors:
            oldest = min(impostor.last_at for impostor in pin.impostors.values())
            self._timers.set(("impostors", mesh), oldest + self.config.impostor_shown_s)
        else:
            self._impersonated.discard(mesh)
