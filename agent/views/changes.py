"""Lists what changed on all hosts, newest first."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from agent.core import formatting
from agent.core.lists.changes import CHANGES, ListedChange
from agent.core.safe_text import shorten
from agent.views.list_view import Fields, ListRow, list_view, or_blank
from agent.views.locator import Locator, Term
from agent.views.polled_rows import PolledRows
from agent.views.table import time_column
from agent.views.view_spec import PolledView
from discovery.wording import some_names

RUN_PAUSE_MS = 60_000
NAMES_MAX = 12


class ChangeRow(ListRow[ListedChange]):
    """Shows one change."""

    __slots__ = ()

    def paragraph(self, now: float) -> str:
        by = f"by {self.fields.by}" if self.fields.by else ""
        return "; ".join(filter(None, (self.fields.text, f"on {self.node}", by, formatting.date(self.at_ms))))


class PackageRun(ChangeRow):
    """Shows the changes of one run of a package manager as one."""

    __slots__ = ("packages",)

    def __init__(self, packages: Sequence[ChangeRow]) -> None:
        first = packages[0]
        names = some_names((row.fields.subject or "" for row in packages), NAMES_MAX)
        text = f"{len(packages)} packages: {names}"
        super().__init__(
            CHANGES, {**first.data, "subject": None, "from": None, "to": None, "text": text}, first.received
        )
        self.id, self.packages = first.id, packages

    def opens(self) -> Locator:
        """Returns a locator that shows its packages."""
        first, last = (round(self.packages[at].at_ms or 0) for at in (0, -1))
        times = (Term("compare", str(first), "time", ">="), Term("compare", str(last), "time", "<="))
        return Locator(
            "changes", (Term("match", "package", "kind"), Term("compare", self.node, "node"), *times)
        )


def with_package_runs(rows: Iterable[ChangeRow]) -> list[ChangeRow]:
    """Returns the rows with one in place of those of each run. Logs don't say where a run ends: it does at a pause, and
    before a package that it has changed already."""
    found, runs = list[ChangeRow](), list[dict[str, ChangeRow]]()
    last_of: dict[tuple[str, str], tuple[float, dict[str, ChangeRow]]] = {}
    for row in sorted(rows, key=lambda row: row.at_ms or 0.0):
        if row.fields.kind != "package":
            found.append(row)
            continue
        host, at_ms = (row.mesh, row.node), row.at_ms or 0.0
        last_ms, run = last_of.get(host, (0.0, {}))
        if not run or at_ms - last_ms > RUN_PAUSE_MS or row.name in run:
            runs.append(run := {})
        run[row.name] = row
        last_of[host] = at_ms, run
    return found + [PackageRun([*run.values()]) if len(run) > 1 else next(iter(run.values())) for run in runs]


field: Fields[ChangeRow] = Fields(CHANGES)
NODE, KIND = field("node", "", (10, 40), 0, role="name"), field("kind", "", (7,), 3)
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
    model=lambda: PolledRows(lambda data, now: ChangeRow(CHANGES, data, now)),
    order=lambda row: (-(row.at_ms or 0.0), row.node, row.fields.kind, row.name),
    empty=("no changes in the last day", "`qd changes --since 7d` goes back further"),
)
