"""Lists the meshes that one agent knows, with their publisher, its lease, and any trouble.

Each mesh keeps the time at which it arrived. Its countdown and age go on by the viewer's own clock, so that a
lease never looks valid only because the connection is lost.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Literal

import msgspec

from agent.core import formatting
from agent.core.formatting import finite_number
from agent.core.safe_text import clean
from agent.views.glyphs import STATES, UNSEEN

if TYPE_CHECKING:
    from agent.core.api.meshes import ImpostorInfo, MeshInfo

NumberKey = Literal["epoch", "version", "expires_in_ms", "age_ms", "cpu", "mem", "rtt_ms"]
"""Keys of `MeshInfo` that are read as numbers."""
TextKey = Literal["access", "backbone", "pub", "reason", "route"]
"""Keys of `MeshInfo` that are read as text."""
MESHES_MAX = 1_000
"""Number of meshes read from one frame, which is also the most that an agent knows."""
NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
"""Pattern of valid mesh names, which `@` in a locator accepts."""


class Impostor(msgspec.Struct, frozen=True):
    """Describes another key that publishes under the name of a mesh."""

    pub: str
    publisher: str
    age_ms: float | None
    """Age at the time when the mesh arrived."""


class MeshMark(msgspec.Struct, frozen=True):
    """Holds a trouble of a mesh, and a line that says what to do."""

    word: str
    role: str
    advice: str


class MeshRow:
    """Shows one mesh. `data` is the row as received."""

    __slots__ = (
        "_search",
        "backbone",
        "counts",
        "data",
        "expired",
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
        self.update(data, now)

    def update(self, data: MeshInfo, now: float) -> None:
        """Takes a newer row of the same mesh."""
        self.data = data
        self.received = now
        self.name = self.id = mesh_name(data)
        publisher = data.get("publisher")
        if not isinstance(publisher, Mapping):
            publisher = {"id": None, "name": None, "addr": None}
        self.publisher_id = clean(publisher.get("id"))
        self.publisher = clean(publisher.get("name")) or self.publisher_id
        self.publisher_addr = clean(publisher.get("addr"))
        self.expired = data.get("expired") is True
        self.route = clean(data.get("route"))
        self.backbone = clean(data.get("backbone"))
        self.impostors = tuple(_impostors(data.get("impostors")))
        nodes = data.get("hosts") or data.get("nodes")
        counts = nodes if isinstance(nodes, Mapping) else {}
        self.total = finite_number(counts.get("total"))
        """Number of its hosts, the dead included; None if unknown."""
        figures = {state: finite_number(counts.get(state)) for state in STATES}
        self.counts = {state: int(count) for state, count in figures.items() if count and count > 0}
        if self.expired:  # the last reported states are no longer known to be true
            met = finite_number(counts.get("total")) or sum(self.counts.values())
            self.counts = {UNSEEN: int(met)} if met > 0 else {}
        self._search: str | None = None

    def figure(self, key: NumberKey) -> float | None:
        """Returns a number of the row; None if it is unknown or invalid."""
        return finite_number(self.data.get(key))

    def text(self, key: TextKey) -> str:
        """Returns a field as clean text; empty if it is unknown."""
        return clean(self.data.get(key))

    @property
    def is_own(self) -> bool:
        """True for the mesh of the answering node."""
        return self.data.get("listed") is None

    @property
    def counts_only(self) -> bool:
        """True if the mesh shows this one only the number of its nodes."""
        return self.data.get("listed") is False

    @property
    def cut_from(self) -> list[str]:
        """Names of the meshes that have lost their link to this mesh, while the viewer still reaches it."""
        names = self.data.get("cut_from")
        return list(map(clean, names)) if isinstance(names, list) else []

    @property
    def has_no_publisher(self) -> bool:
        """True if no node holds the mesh's lease."""
        return not self.expired and not self.publisher_id

    @property
    def backbone_problem(self) -> str:
        """Problem of its backbone, such as `nats away`; empty if there is none."""
        found = re.search(r"\(([^()]+)\)", self.backbone)
        return found[1].strip() if found else ""

    @property
    def has_valid_name(self) -> bool:
        """True if a locator can name the mesh. Another machine may use any name."""
        return NAME.fullmatch(self.name) is not None

    @property
    def rank(self) -> int:
        """Sort rank, trouble first."""
        return (
            0
            if self.impostors
            else 1
            if self.expired
            else 2
            if self.backbone_problem or self.has_no_publisher
            else 3
        )

    @property
    def publisher_short(self) -> str:
        """Publisher's name without the mesh's name before it."""
        return self.publisher.removeprefix(f"{self.name}.")

    def expires_ms(self, now: float) -> float | None:
        """Milliseconds until its lease ends, negative once it has; None if no node holds it."""
        left = self.figure("expires_in_ms")
        return None if left is None else left - (now - self.received) * 1000

    def age_ms(self, now: float) -> float | None:
        """Milliseconds since the answering node last had news of the mesh."""
        age = self.figure("age_ms")
        return None if age is None else age + (now - self.received) * 1000

    def expired_ms(self, now: float) -> float | None:
        """Milliseconds since the mesh expired; None if unknown. Such agents always send 0."""
        left_ms = self.figure("expires_in_ms")
        return None if left_ms is None or left_ms >= 0 else (now - self.received) * 1000 - left_ms

    def lease_text(self, now: float) -> str:
        """Returns `4s`, `expired 42s`, `overdue 3s` if the lease should have been renewed, or `none`."""
        left = self.expires_ms(now)
        if self.expired:
            gone = self.expired_ms(now)
            return "expired" if gone is None else f"expired {formatting.age(gone)}"
        if not self.publisher_id:
            return "none"
        if left is None:
            return formatting.UNKNOWN
        if left <= -1000:
            return f"overdue {formatting.age(-left)}"
        return formatting.age(math.ceil(max(0.0, left) / 1000) * 1000)

    def expiry_text(self, now: float) -> str:
        """Returns a sentence that says why its nodes are not shown as live."""
        age = self.age_ms(now)
        heard = "no reports from it" if age is None else f"no reports from it for {formatting.age(age)}"
        return f"mesh {self.name} expired: {heard}"

    def path_text(self) -> str:
        """Returns the path to the mesh: `direct, 18ms`, `by relay`; empty if unknown."""
        if self.expired:
            return ""
        way = {"relay": "by relay"}.get(self.route, self.route)
        rtt = self.figure("rtt_ms")
        return ", ".join(part for part in (way, "" if rtt is None else formatting.rtt(rtt)) if part)

    def marks(self, now: float, mine: bool = False) -> list[MeshMark]:
        """Returns everything about the mesh that needs attention, the worst first."""
        found = []
        if self.impostors:
            found.append(MeshMark("IMPOSTOR", "hot", impostor_text(self.name)))
        if self.expired:
            age = self.age_ms(now)
            heard = "" if age is None else f" for {formatting.age(age)}"
            sentence = f"unreachable{heard}: if it is gone for good, run `qd meshes forget {self.name}`"
            found.append(MeshMark("EXPIRED", "dead", sentence))
        if self.cut_from:
            sentence = f"unreachable from {', '.join(self.cut_from)}: check the network between the sites"
            found.append(MeshMark("link down", "hot", sentence))
        if self.backbone_problem:
            sentence = (
                f"{self.backbone_problem}: nodes connect the meshes directly for now; check its servers"
            )
            found.append(MeshMark(self.backbone_problem, "hot", sentence))
        if self.has_no_publisher:
            sentence = "no node publishes it: other meshes don't see it; start a gateway or console"
            found.append(MeshMark("no publisher", "hot", sentence))
        if self.text("access") == "refused":
            found.append(
                MeshMark("no access", "text", "refuses your key: one of its admins can grant you a role")
            )
        elif self.counts_only and not self.expired:
            sentence = "counts only: it must list this mesh's key in its config/authorized_meshes"
            found.append(MeshMark("counts only", "text", sentence))
        if mine:
            found.append(MeshMark("you", "accent", "the mesh of the node that this console is connected to"))
        return found

    def detail(self, now: float) -> str:
        """Returns the line below the mesh: its worst trouble, else a note of its agent; mostly empty."""
        advice = [mark.advice for mark in self.marks(now)]
        return advice[0] if advice else self.text("reason")

    @property
    def search(self) -> str:
        """All texts of the row in lower case, for bare words and regular expressions."""
        if self._search is None:
            words = [self.name, self.publisher, self.publisher_id, self.publisher_addr, self.text("pub")]
            words += [self.route, self.backbone, self.text("reason")]
            words += [mark.word for mark in self.marks(self.received)]
            words += [word for imp in self.impostors for word in (imp.pub, imp.publisher)]
            words += ["home"] if self.data.get("home") is True else []
            self._search = " ".join(word for word in words if word).lower()
        return self._search


def impostor_text(mesh: str) -> str:
    """Returns a sentence about another key under a mesh's name, and what to do."""
    return f"another key publishes {mesh} (not shown): check who has your backbone key"


def mesh_name(data: MeshInfo) -> str:
    """Returns the name of a mesh, in at most 64 characters."""
    name = data.get("mesh")
    return clean(name).strip()[:64] if isinstance(name, str) else ""


def _impostors(given: list[ImpostorInfo] | None) -> Iterable[Impostor]:
    for item in given[:8] if isinstance(given, list) else ():
        if isinstance(item, Mapping):
            by = item.get("publisher")
            name = by.get("name") if isinstance(by, Mapping) else by
            yield Impostor(clean(item.get("pub")), clean(name), finite_number(item.get("age_ms")))


def mesh_rows(documents: Iterable[MeshInfo], now: float = 0.0) -> list[MeshRow]:
    """Returns the meshes of a list, each once. Entries without a name are skipped."""
    found: dict[str, MeshRow] = {}
    for data in documents:
        if isinstance(data, Mapping) and (name := mesh_name(data)) and name not in found:
            found[name] = MeshRow(data, now)
            if len(found) == MESHES_MAX:
                break
    return list(found.values())


class Meshes:
    """Holds all meshes by name, from the last frame that listed them."""

    def __init__(self) -> None:
        self.rows: dict[str, MeshRow] = {}
        self.holders: dict[str, MeshRow] = {}
        """Publishers' node ids, each with its mesh."""

    def fold(self, given: list[MeshInfo], now: float) -> bool:
        """Applies the list of a frame. Returns True for news, False if only figures changed. Invalid input is
        skipped."""
        if not isinstance(given, list):
            return False
        before = {name: self._standing(row) for name, row in self.rows.items()}
        self.rows = {row.name: row for row in mesh_rows(given, now)}
        self.holders = {
            row.publisher_id: row for row in self.rows.values() if row.publisher_id and not row.expired
        }
        return before != {name: self._standing(row) for name, row in self.rows.items()}

    def clear(self) -> None:
        self.rows, self.holders = {}, {}

    @staticmethod
    def _standing(row: MeshRow) -> tuple[object, ...]:
        return row.publisher_id, row.expired, row.counts, row.backbone, len(row.impostors), row.counts_only
