"""Data of one mesh in the directory, and the rules that compare two of its summaries."""

import msgspec

from discovery.directory.node_entry import RemoteNode
from discovery.member import Addr
from discovery.summary import SignedSummary, Summary

type Rank = tuple[int, int, int, bytes]
_LOAD_CHANGE_PERMILLE = 50


class DirectoryConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits and durations of a directory."""

    ttl_max_s: float = 60.0
    """Maximum time for which a summary is valid, whatever its own TTL."""
    drop_after_s: float = 600.0
    """Time for which an expired mesh stays listed."""
    impostor_report_spacing_s: float = 60.0
    """Minimum interval between two reports of an impostor key, and its minimum idle time before eviction."""
    impostor_shown_s: float = 600.0
    """Time for which an impostor is shown after its last summary."""
    impostor_spacing_s: float = 1.0
    """Minimum time between two checks of summaries from a known impostor; those in between are only counted."""
    behind_spacing_s: float = 5.0
    """Minimum time between two `PublisherBehind` events of one mesh."""
    wake_grid_s: float = 0.25
    """Grid to which `deadline` is rounded up, so that many meshes cause few wake-ups."""
    max_impostors: int = 8
    """Maximum number of impostor keys of one mesh."""
    max_meshes: int = 1_000
    """Maximum number of listed meshes, not counting those with a configured key."""
    max_pins: int = 2_000
    """Maximum number of pinned names, listed or not, not counting configured ones."""
    max_rows: int = 20_000
    """Maximum number of rows of all meshes together."""
    max_rows_of_mesh: int = 10_000
    max_bad_records: int = 8
    """Maximum number of invalid records in one feed; with more, the whole feed is refused, because an honest publisher
    sends none."""
    max_verified_records: int = 10_000
    """Maximum number of verified records that are cached before they are merged: enough for a whole mesh."""


class Impostor(msgspec.Struct):
    """A node that publishes under a known mesh name, but with a key other than the trusted one."""

    addr: Addr | None
    last_at: float
    count: int
    publisher: str
    reported_at: float


class Pin(msgspec.Struct):
    """The public key that is trusted for a mesh name.

    The key is kept after the mesh leaves the directory. Unless it was configured, it may then be discarded to stay within
    `max_pins`.
    """

    pub: bytes
    configured: bool
    rank: Rank | None = None
    """Rank of the newest summary accepted so far; later ones must have a higher rank."""
    signed: SignedSummary | None = None
    behind_reported_at: float | None = None
    impostors: dict[bytes, Impostor] = msgspec.field(default_factory=dict)


class MeshEntry(msgspec.Struct):
    """The directory's entry for another mesh. Times are in seconds on this node's monotonic clock."""

    mesh: str
    pub: bytes
    summary: Summary
    signed: SignedSummary
    first_received_at: float
    """Time of the first arrival of the current summary."""
    made_at: float
    """Time of the summary's creation, computed from its age."""
    expires_at: float
    """Time until which the summary is valid."""
    impostors: dict[bytes, Impostor]
    last_broadcast: Summary
    """The last summary that was rebroadcast."""
    owner_tuple: tuple[str, ...]
    """The tuple `(mesh,)`, shared by all rows that are in no other mesh, to save memory."""
    expired: bool = False
    expired_at: float | None = None
    members: dict[int, RemoteNode] = msgspec.field(default_factory=dict)
    rows_at: float | None = None
    """Time at which the rows were last known to be current; None while only the summary is known."""

    @property
    def has_rows(self) -> bool:
        """True if the mesh's node list has been received. Otherwise only the node counts in its summary are known."""
        return self.rows_at is not None

    def is_live(self, now: float) -> bool:
        """Returns True if the summary is still valid."""
        return not self.expired and now < self.expires_at

    def silent_s(self, now: float) -> float:
        """Returns the seconds since the mesh's newest summary was created."""
        return max(0.0, now - self.made_at)


def summary_rank(summary: Summary, signed: SignedSummary) -> Rank:
    """Returns a sort key that decides which of two summaries of a mesh is newer. The greater key wins.

    The key compares the counters `epoch`, `renewal` and `version`. Different summaries can tie if the mesh has two
    publishers, or if one lost its data. The encoded bytes then break the tie, in the same way on every node.
    """
    return summary.epoch, summary.renewal, summary.version, signed.blob


def is_material_change(old: Summary, new: Summary) -> bool:
    """Returns True if a mesh's `new` summary differs enough from the `old` one to be broadcast by gossip.

    That is the case if the epoch, publisher, addresses, TTL or node counts differ, or if the CPU or memory load has
    moved by 5 percentage points. Other summaries are only sent directly to selected nodes.
    """
    return (
        (old.epoch, old.publisher, old.publisher_name, old.addrs, old.host, old.ttl_ms, old.counts)
        != (new.epoch, new.publisher, new.publisher_name, new.addrs, new.host, new.ttl_ms, new.counts)
        or _load_changed(old.cpu, new.cpu)
        or _load_changed(old.mem, new.mem)
    )


def _load_changed(old: int | None, new: int | None) -> bool:
    if old is None or new is None:
        return old is not new
    return abs(old - new) >= _LOAD_CHANGE_PERMILLE
