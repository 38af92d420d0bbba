"""Defines the chains view: a mesh's replicated logs and stored files, with their replica counts and transfers."""

from agent.protocol.lists.chains import ADMIN_CHAIN, CHAINS, ListedChain, is_system_chain
from agent.protocol.lists.list_spec import AnyRow, Listed
from agent.protocol.unanswered import mesh_source
from agent.text import formatting
from agent.text.safe_text import shorten, width
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator, Term
from agent.views.tables.list_view import Fields, list_view
from agent.views.tables.polled_rows import PolledRows, ReportedRow
from agent.views.tables.table import CellContext, hidden_column, text_cell, text_column
from agent.views.tables.view_spec import PolledView

FORECAST_FRESH_S = 15.0
"""Maximum age of a poll that may be used to predict an operation's effects."""
NAMES_MAX = 64
"""Maximum number of replica holders, and of transfers, that are read from a row."""


class Pull(Listed, frozen=True, kw_only=True):
    """A replica transfer in progress: a decoded `ChainPull`."""

    node: str = ""
    done: float | None = None
    total: float | None = None

    @property
    def share(self) -> float | None:
        """The fraction that `node` has received, or None if it is unknown."""
        if self.done is None or self.total is None or self.total <= 0:
            return None
        return max(0.0, min(1.0, self.done / self.total))

    @property
    def text(self) -> str:
        return f"{self.node} {'begins' if self.share is None else formatting.share(self.share)}"


class ChainRow(ReportedRow[ListedChain]):
    """A row of the chains view: one replicated log (chain) or stored file, and the replicas that it has.

    The replicas are counted by the node that was queried.
    """

    __slots__ = ("desired", "held", "holders", "kind", "leader", "name", "pulls", "rank")
    spec = CHAINS

    def __init__(self, row: AnyRow, now: float) -> None:
        chain = ListedChain.decode(row)
        super().__init__(chain, now)
        self.name = chain.name
        self.kind = chain.kind
        self.leader = chain.leader or ""
        self.node = mesh_source(self.mesh)
        self.holders = chain.holders[:NAMES_MAX]
        # Each entry is decoded separately, because an invalid one would empty the whole list in `chain`.
        pulls = formatting.mappings(self.data.get("pulls"))
        self.pulls = tuple(map(Pull.decode, pulls[:NAMES_MAX]))
        self.held = chain.held
        self.desired = chain.desired
        self.id = f"{self.mesh}/{self.kind}/{self.name}"
        self.rank = self._rank()
        words = [self.name, self.kind, self.mesh, *self.holders, *(pull.node for pull in self.pulls)]
        self._search = " ".join([*words, chain.hash or ""]).lower()

    def _rank(self) -> float:
        """Returns the sort rank, which puts the logs and files that most urgently need replicas first."""
        if self.missing:
            if not self.held:
                return 0
            return 1 if self.held > 1 else 0.5
        if self.pulls:
            return 2
        return 3 if self.surplus or self.held is None else 4

    @property
    def is_system(self) -> bool:
        """True for the built-in replicated logs: the mesh's `admin` log, and each node's log of its actions."""
        return is_system_chain(self.kind, self.name)

    @property
    def missing(self) -> int:
        """Number of missing replicas; 0 if that isn't known."""
        return 0 if self.held is None or self.desired is None else max(0, int(self.desired - self.held))

    @property
    def surplus(self) -> int:
        """Number of replicas above the desired count."""
        return 0 if self.held is None or self.desired is None else max(0, int(self.held - self.desired))

    @property
    def uncounted_text(self) -> str:
        """A note on the replicas that aren't counted because their nodes are drained or in maintenance."""
        extra = len(self.holders) - int(self.held or 0)
        if extra <= 0 or self.held is None or len(self.holders) == NAMES_MAX:
            return ""
        subject = "1 holder is" if extra == 1 else f"{extra} holders are"
        return f"{subject} drained or in maintenance and not counted"

    @property
    def held_text(self) -> str:
        """The existing and the desired number of replicas, such as `2/3`."""
        return "/".join(formatting.UNKNOWN if n is None else f"{n:.0f}" for n in (self.held, self.desired))

    def left_ms(self, now: float) -> float | None:
        """Returns the milliseconds until paused replica changes resume, or None if they aren't paused."""
        if not self.fields.stabilising_ms:
            return None
        left_ms = self.fields.stabilising_ms - (now - self.received) * 1000
        return left_ms if left_ms > 0 else None

    def pulls_text(self) -> str:
        """Lists the transfers in progress, such as `web-2 40%`."""
        return ", ".join(pull.text for pull in self.pulls)

    def repair_text(self, now: float) -> str:
        """Describes how the missing replicas are being replaced, or why they aren't."""
        left_ms = self.left_ms(now)
        if self.pulls:
            status = f"being copied to {self.pulls_text()}"
        elif self.fields.held_back:
            status = self.fields.held_back
        elif not self.held:
            status = "no copy is being made"
        elif left_ms:
            status = f"replaced in {formatting.countdown(left_ms)}"
        else:
            status = "about to be replaced"
        return "; ".join(filter(None, (status, self.uncounted_text)))

    def detail(self, now: float) -> str:
        """Explains missing or surplus replicas, or a transfer in progress. Empty if there are none."""
        if self.missing:
            shortage = f"{self.missing} more wanted" if self.held else "no host has a copy"
            return f"{shortage}: {self.repair_text(now)}"
        if self.surplus:
            text = f"{self.surplus} more than wanted"
            left_ms = self.left_ms(now)
            if left_ms is not None:
                text += f", changes to its copies wait for another {formatting.countdown(left_ms)}"
            return text
        return f"being copied to {self.pulls_text()}" if self.pulls else ""

    def paragraph(self, now: float) -> str:
        """Returns everything about the chain as one paragraph."""
        left = self.left_ms(now)
        leaderless_text = "on every host" if self.name == ADMIN_CHAIN else "no leader"
        parts = [
            f"{self.kind or 'chain'} {self.name}",
            f"{self.held_text} held" + (f": {', '.join(self.holders)}" if self.holders else ""),
            f"leader {self.leader}" if self.leader else leaderless_text,
            self.detail(now),
            f"settles in {formatting.countdown(left)}" if left is not None and not self.missing else "",
            "" if self.size is None else formatting.size(self.size),
            f"sha256 {self.fields.hash}" if self.fields.hash else "",
        ]
        return "; ".join(part for part in parts if part)

    @property
    def size(self) -> float | None:
        return self.fields.size

    def link_target(self) -> Locator | None:
        """Returns the fleet view, filtered to the nodes that store a replica, as a link target. None if no node does."""
        if not self.holders:
            return None
        return Locator("fleet", (Term("compare", "\0".join(self.holders), "name"),))


def read_chain(data: AnyRow, now: float) -> ChainRow | None:
    """Parses a received row. Returns None if it has no name."""
    row = ChainRow(data, now)
    return row if row.name else None


class Chains(PolledRows[ChainRow]):
    """The replicated logs (chains) and stored files from the latest poll."""

    def __init__(self) -> None:
        super().__init__(read_chain)

    def recent(self, now: float) -> list[ChainRow]:
        """Returns all rows, or an empty list if the latest poll is older than `FORECAST_FRESH_S`."""
        if self.last_response_at is None or now - self.last_response_at > FORECAST_FRESH_S:
            return []
        return list(self.rows.values())


def _summary(chains: list[ChainRow]) -> Line:
    """Counts the under-replicated chains and the chains being copied, for the view's title."""
    under_replicated = sum(chain.missing > 0 for chain in chains)
    in_transfer = sum(bool(chain.pulls) for chain in chains)
    line: Line = []
    if under_replicated:
        line.append((f"{under_replicated} short of copies  ", "hot"))
    if in_transfer:
        line.append((f"{in_transfer} being copied", "text"))
    return line


def chain_lead(chain: ChainRow, context: CellContext) -> Line:
    """Returns the status icon of a replicated log or file: under-replicated, being copied, healthy or unknown."""
    if chain.missing:
        return [(context.glyphs.state("degraded"), "degraded")] if chain.held else [("!", "dead")]
    if chain.pulls:
        return [(context.glyphs.state("updating"), "updating")]
    return [(context.glyphs.state("alive"), "alive")] if chain.held is not None else [("?", "soft")]


def _held(chain: ChainRow, context: CellContext, cells: int) -> Line:
    return [(chain.held_text, "hot" if chain.missing else "text")]


def _settles(chain: ChainRow, context: CellContext, cells: int) -> Line:
    left = chain.left_ms(context.now)
    return [] if left is None else [(formatting.countdown(left), "hot")]


def _coming(chain: ChainRow, context: CellContext, cells: int) -> Line:
    return [(shorten(chain.pulls_text(), cells, context.glyphs.ellipsis), "updating")] if chain.pulls else []


def _held_by(chain: ChainRow) -> str:
    """Lists the nodes that have a replica, without the mesh prefix of their names."""
    return ", ".join(name.removeprefix(f"{chain.mesh}.") for name in chain.holders)


def _led_by(chain: ChainRow) -> str:
    return chain.leader.removeprefix(f"{chain.mesh}.")


field: Fields[ChainRow] = Fields(CHAINS)
VIEW: PolledView[ChainRow] = list_view(
    CHAINS,
    field("name", "", (12, 40), 0, role="name", grows=(3,)),
    field("kind", "", (8,)),
    field("held", "", (5,), 0, cell=_held, about="number of copies: existing / wanted"),
    field("size", priority=5),
    field("leader", "", (14, 40), 3, cell=text_cell(_led_by), ideal=lambda row, context: width(_led_by(row)), grows=(6,)),
    field("stabilising_ms", "SETTLES", key="settles", cell=_settles, value=ChainRow.left_ms, needs="settles"),
    text_column(
        "coming", "COMING", (16, 60), 1, ChainRow.pulls_text, "copies being made, with their progress",
        cell=_coming, needs="coming", grows=(5,),
    ),
    field.mesh(7),
    field(
        "holders", "", (16, 400), 4,
        cell=text_cell(_held_by, cut=shorten), ideal=lambda row, context: width(_held_by(row)), grows=(6,),
    ),
    hidden=(
        hidden_column("missing", "number", "number of copies missing", lambda row, now: float(row.missing)),
        hidden_column("underheld", "flag", "whether copies are missing", lambda row, now: row.missing > 0),
    ),
    model=Chains,
    order=lambda chain: (chain.rank, chain.is_system, chain.name, chain.kind, chain.mesh),
    detail=ChainRow.detail,
    lead=chain_lead,
    summary=_summary,
    noun=("chain or file", "chains and files"),
    none="no chains or stored files",
    every_s=2,
    empty=(
        "this mesh stores no chains or files",
        "`qd put FILE` stores a file,  `[[chain]]` in a spec for `qd apply` creates a chain",
    ),
)  # fmt: skip
