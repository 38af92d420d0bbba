"""Defines the changes view: changes on all hosts, such as package upgrades, newest first."""

from collections.abc import Iterable, Sequence
from functools import partial

from agent.protocol.lists.changes import CHANGES, ListedChange
from agent.text import formatting
from agent.text.safe_text import shorten
from agent.views.filters.locator import Locator, Term
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import time_column
from agent.views.tables.view_spec import PolledView
from discovery.wording import some_names

RUN_PAUSE_MS = 60_000
"""A longer gap between two package changes means that they belong to different runs of the package manager."""
NAMES_MAX = 12


class ChangeRow(ListRow[ListedChange]):
    """A row of the changes view."""

    __slots__ = ()

    def paragraph(self, now: float) -> str:
        by = f"by {self.fields.by}" if self.fields.by else ""
        return "; ".join(filter(None, (self.fields.text, f"on {self.node}", by, formatting.date(self.at_ms))))


class PackageRun(ChangeRow):
    """A row that summarises all package changes from one run of a package manager."""

    __slots__ = ("packages",)

    def __init__(self, packages: Sequence[ChangeRow]) -> None:
        first = packages[0]
        names = some_names((row.fields.subject or "" for row in packages), NAMES_MAX)
        text = f"{len(packages)} packages: {names}"
        super().__init__(
            CHANGES, {**first.data, "subject": None, "from": None, "to": None, "text": text}, first.received
        )
        self.id = first.id
        self.packages = packages

    def link_target(self) -> Locator:
        """Returns the view and filter that list this run's individual package changes."""
        first = round(self.packages[0].at_ms or 0)
        last = round(self.packages[-1].at_ms or 0)
        times = (Term("compare", str(first), "time", ">="), Term("compare", str(last), "time", "<="))
        return Locator(
            "changes", (Term("match", "package", "kind"), Term("compare", self.node, "node"), *times)
        )


def with_package_runs(rows: Iterable[ChangeRow]) -> list[ChangeRow]:
    """Collapses the package changes from each run of a package manager into one row.

    The logs don't mark the end of a run, so a new run is assumed after a pause or when a package occurs again.
    """
    result: list[ChangeRow] = []
    runs: list[dict[str, ChangeRow]] = []
    latest_by_host: dict[tuple[str, str], tuple[float, dict[str, ChangeRow]]] = {}
    for row in sorted(rows, key=lambda row: row.at_ms or 0.0):
        if row.fields.kind != "package":
            result.append(row)
            continue
        host = (row.mesh, row.node)
        at_ms = row.at_ms or 0.0
        previous_ms, run = latest_by_host.get(host, (0.0, {}))
        if not run or at_ms - previous_ms > RUN_PAUSE_MS or row.name in run:
            run = {}
            runs.append(run)
        run[row.name] = row
        latest_by_host[host] = at_ms, run

    for run in runs:
        packages = list(run.values())
        result.append(PackageRun(packages) if len(packages) > 1 else packages[0])
    return result


field: Fields[ChangeRow] = Fields(CHANGES)
NODE = field("node", "", (10, 40), 0, role="name")
KIND = field("kind", "", (7,), 3)
TEXT = field("text", "CHANGE", (20, 400), 0, cut=shorten, grows=(1,))
BY = field("by", "", (8, 24), 4, needs="by", grows=(2,))

VIEW: PolledView[ChangeRow] = list_view(
    CHANGES,
    time_column(lambda row: row.at_ms, 1, CHANGES.fields["at_ms"].about),
    NODE,
    field.mesh(),
    KIND,
    TEXT,
    BY,
    printed=(field("at_ms", "AT"), NODE, KIND, TEXT, or_blank(BY)),
    model=lambda: PolledRows(partial(ChangeRow, CHANGES)),
    order=lambda row: (-(row.at_ms or 0.0), row.node, row.fields.kind, row.name),
    empty=("no changes in the last day", "`qd changes --since 7d` goes back further"),
)
