"""The rows of the meshes view: each mesh in an agent's directory, with its publisher, lease and problems.

Countdowns and ages keep running on the local clock, so that a lease doesn't appear valid after the connection is
lost.
"""

import math
import re
from collections.abc import Iterable, Mapping

import msgspec

from agent.protocol.lists.list_spec import Listed
from agent.text import formatting
from agent.views.drawing.glyphs import STATES, UNSEEN
lazy from agent.protocol.api.meshes import MeshInfo

IMPOSTORS_MAX = 8
MESHES_MAX = 1_000
"""Maximum number of meshes read from one frame. An agent's directory has the same limit."""
NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
"""Pattern of valid mesh names, which `@` in a locator accepts."""


class Impostor(msgspec.Struct, frozen=True):
    """A publisher that uses a known mesh's name with a different key."""

    pub: str = ""
    publisher: str = ""
    age_ms: float | None = None
    """Time since the impostor was last seen, as of the arrival of the mesh's row."""


class Publisher(msgspec.Struct, frozen=True):
    id: str | None = None
    name: str | None = None
    addr: str | None = None


class ListedMesh(Listed, frozen=True, kw_only=True):
    """The decoded row of a mesh. See `MeshInfo` for the meaning of the fields."""

    mesh: str = ""
    publisher: Publisher = Publisher()
    epoch: float | None = None
    version: float | None = None
    expires_in_ms: float | None = None
    expired: bool = False
    nodes: dict[str, int] | None = None
    hosts: dict[str, int] | None = None
    cpu: float | None = None
    mem: float | None = None
    age_ms: float | None = None
    home: bool = False
    pub: str | None = None
    impostors: tuple[Impostor, ...] = ()
    backbone: str | None = None
    route: str | None = None
    rtt_ms: float | None = None
    listed: bool | None = None
    reason: str | None = None
    access: str | None = None
    cut_from: tuple[str, ...] = ()


class MeshMark(msgspec.Struct, frozen=True):
    """A badge on a mesh, such as `EXPIRED`, with its colour role and a line of advice."""

    word: str
    role: str
    advice: str


class MeshRow:
    """A row of the meshes view. `fields` is the decoded row, and `data` the row as received."""

    __slots__ = (
        "_search",
        "backbone",
        "counts",
        "data",
        "expired",
        "fields",
        "id",
        "impostors",
        "name",
        "publisher",
        "publisher_addr",
        "publisher_id",
        "received",
        "route",
        "total",
    )

    def __init__(self, data: MeshInfo, now: float) -> None:
        self.data = data
        self.fields = mesh = ListedMesh.decode(data)
        self.received = now
        self.name = self.id = mesh.mesh.strip()[:64]
        self.publisher_id = mesh.publisher.id or ""
        self.publisher = mesh.publisher.name or self.publisher_id
        self.publisher_addr = mesh.publisher.addr or ""
        self.expired = mesh.expired
        self.route = mesh.route or ""
        self.backbone = mesh.backbone or ""
        self.impostors = mesh.impostors[:IMPOSTORS_MAX]
        counts = mesh.hosts or mesh.nodes or {}
        self.total = counts.get("total")
        """Number of hosts, including dead ones, or None if unknown."""
        self.counts = {state: counts[state] for state in STATES if counts.get(state, 0) > 0}
        if self.expired:  # the last reported states are no longer known to be true
            unseen = self.total or sum(self.counts.values())
            self.counts = {UNSEEN: unseen} if unseen > 0 else {}
        self._search: str | None = None

    @property
    def is_own(self) -> bool:
        """True if the queried node belongs to this mesh."""
        return self.fields.listed is None

    @property
    def counts_only(self) -> bool:
        """True if this mesh shares only its node counts, and not its node list, with the mesh of the connected agent."""
        return self.fields.listed is False

    @property
    def has_no_publisher(self) -> bool:
        """True if the mesh hasn't expired, but no node is currently elected to publish its summary."""
        return not self.expired and not self.publisher_id

    @property
    def backbone_problem(self) -> str:
        """The problem with the transport between meshes, such as `nats away`, or an empty string."""
        match = re.search(r"\(([^()]+)\)", self.backbone)
        return match[1].strip() if match else ""

    @property
    def has_valid_name(self) -> bool:
        """True if the mesh's name can be used as `@NAME` in a filter. A remote mesh can announce an arbitrary name."""
        return NAME.fullmatch(self.name) is not None

    @property
    def rank(self) -> int:
        """The sort rank, worst problem first."""
        if self.impostors:
            return 0
        if self.expired:
            return 1
        return 2 if self.backbone_problem or self.has_no_publisher else 3

    @property
    def publisher_short(self) -> str:
        """The name of the node that publishes the mesh, without the mesh's name as a prefix."""
        return self.publisher.removeprefix(f"{self.name}.")

    def expires_ms(self, now: float) -> float | None:
        """Returns the milliseconds until the publisher's lease expires, negative afterwards, or None without a lease."""
        left = self.fields.expires_in_ms
        return None if left is None else left - (now - self.received) * 1000

    def age_ms(self, now: float) -> float | None:
        """Returns the milliseconds since the queried node last received a report from the mesh."""
        age = self.fields.age_ms
        return None if age is None else age + (now - self.received) * 1000

    def expired_ms(self, now: float) -> float | None:
        """Returns the milliseconds since the mesh's summary expired.

        Returns None unless the agent reported a negative remaining time. Some agents send 0 for any expired mesh.
        """
        left_ms = self.fields.expires_in_ms
        return None if left_ms is None or left_ms >= 0 else (now - self.received) * 1000 - left_ms

    def lease_text(self, now: float) -> str:
        """Formats the status of the publisher's lease: the time left (`4s`), `overdue 3s`, `expired 42s` or `none`."""
        left_ms = self.expires_ms(now)
        if self.expired:
            expired_ms = self.expired_ms(now)
            return "expired" if expired_ms is None else f"expired {formatting.age(expired_ms)}"
        if not self.publisher_id:
            return "none"
        if left_ms is None:
            return formatting.UNKNOWN
        if left_ms <= -1000:
            return f"overdue {formatting.age(-left_ms)}"
        return formatting.age(math.ceil(max(0.0, left_ms) / 1000) * 1000)

    def expiry_text(self, now: float) -> str:
        """Returns a sentence stating that the mesh expired, and how long it has sent no reports."""
        age = self.age_ms(now)
        reason = "no reports from it" if age is None else f"no reports from it for {formatting.age(age)}"
        return f"mesh {self.name} expired: {reason}"

    def path_text(self) -> str:
        """Describes the network path to the mesh, such as `direct, 18ms` or `by relay`. Empty if it is unknown."""
        if self.expired:
            return ""
        route = {"relay": "by relay"}.get(self.route, self.route)
        rtt = self.fields.rtt_ms
        return ", ".join(part for part in (route, "" if rtt is None else formatting.rtt(rtt)) if part)

    def marks(self, now: float, is_connected: bool = False) -> list[MeshMark]:
        """Returns the mesh's badges, worst first. `is_connected` adds the badge `you`."""
        marks = []
        if self.impostors:
            marks.append(MeshMark("IMPOSTOR", "hot", impostor_text(self.name)))
        if self.expired:
            age = self.age_ms(now)
            duration = "" if age is None else f" for {formatting.age(age)}"
            advice = f"unreachable{duration}: if it is gone for good, run `qd meshes forget {self.name}`"
            marks.append(MeshMark("EXPIRED", "dead", advice))
        if self.fields.cut_from:
            advice = (
                f"unreachable from {', '.join(self.fields.cut_from)}: check the network between the sites"
            )
            marks.append(MeshMark("link down", "hot", advice))
        if self.backbone_problem:
            advice = f"{self.backbone_problem}: hosts connect the meshes directly for now; check its servers"
            marks.append(MeshMark(self.backbone_problem, "hot", advice))
        if self.has_no_publisher:
            advice = "no host publishes it: other meshes don't see it; start a gateway or console"
            marks.append(MeshMark("no publisher", "hot", advice))
        if self.fields.access == "refused":
            marks.append(
                MeshMark("no access", "text", "refuses your key: one of its admins can grant you a role")
            )
        elif self.counts_only and not self.expired:
            advice = "counts only: it must list this mesh's key in its config/authorized_meshes"
            marks.append(MeshMark("counts only", "text", advice))
        if is_connected:
            marks.append(MeshMark("you", "accent", "the mesh of the host that this console is connected to"))
        return marks

    def detail(self, now: float) -> str:
        """Returns the line below the mesh's row: the advice for its worst problem, or else the agent's note, if any."""
        advice = [mark.advice for mark in self.marks(now)]
        return advice[0] if advice else self.fields.reason or ""

    @property
    def search(self) -> str:
        """The lower-case text that search words and regular expressions are matched against."""
        if self._search is None:
            words = [self.name, self.publisher, self.publisher_id, self.publisher_addr, self.fields.pub]
            words += [self.route, self.backbone, self.fields.reason]
            words += [mark.word for mark in self.marks(self.received)]
            words += [word for imp in self.impostors for word in (imp.pub, imp.publisher)]
            words += ["home"] if self.fields.home else []
            self._search = " ".join(word for word in words if word).lower()
        return self._search


def impostor_text(mesh: str) -> str:
    """Returns the warning that a different key is publishing under this mesh's name."""
    return f"another key publishes {mesh} (not shown): check who has your backbone key"


def mesh_rows(documents: Iterable[MeshInfo], now: float = 0.0) -> list[MeshRow]:
    """Parses received meshes, skipping duplicates and entries without a name."""
    rows: dict[str, MeshRow] = {}
    for data in documents:
        if not isinstance(data, Mapping):
            continue
        row = MeshRow(data, now)
        if row.name:
            rows.setdefault(row.name, row)
        if len(rows) == MESHES_MAX:
            break
    return list(rows.values())


class Meshes:
    """The meshes by name, from the latest `watch` update that listed them."""

    def __init__(self) -> None:
        self.rows: dict[str, MeshRow] = {}
        self.holders: dict[str, MeshRow] = {}
        """The published meshes, by the node id of their publisher."""

    def fold(self, meshes: list[MeshInfo], now: float) -> bool:
        """Replaces the stored meshes with a newly received list. Anything other than a list is ignored.

        Returns True if a mesh was added, was removed or changed its state. Changed metrics alone don't count.
        """
        if not isinstance(meshes, list):
            return False
        before = {name: self._state_of(row) for name, row in self.rows.items()}
        self.rows = {row.name: row for row in mesh_rows(meshes, now)}
        self.holders = {
            row.publisher_id: row for row in self.rows.values() if row.publisher_id and not row.expired
        }
        return before != {name: self._state_of(row) for name, row in self.rows.items()}

    def clear(self) -> None:
        self.rows = {}
        self.holders = {}

    @staticmethod
    def _state_of(row: MeshRow) -> tuple[object, ...]:
        return row.publisher_id, row.expired, row.counts, row.backbone, len(row.impostors), row.counts_only
