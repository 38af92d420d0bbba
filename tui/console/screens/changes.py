"""The Changes view. One run of a package manager is one row, and Enter shows its packages."""

from agent.views.filters.locator import Locator
from agent.views.lists.changes import VIEW, ChangeRow, PackageRun, with_package_runs
from tui.console.context import ConsoleContext
from tui.console.screens.charted_list import ChartedListView
from tui.console.screens.tables import is_hit

RUN_COLUMNS = ("node", "mesh", "id")
"""Columns by which a filter selects whole runs."""


class ChangesView(ChartedListView[ChangeRow]):
    """The table of changes on the hosts. Packages changed by one package manager invocation share a row.

    If the filter could match individual packages, each package gets its own row instead.
    """

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)

    def items(self) -> dict[str, ChangeRow]:
        if any(term.column not in RUN_COLUMNS for term in self.locator.terms):
            return super().items()
        return {row.id: row for row in with_package_runs(self.model.rows.values())}

    def set_locator(self, locator: Locator) -> None:
        super().set_locator(locator)
        self._shown = -1  # the rows depend on the filter, so they are rebuilt
        if self.whole.is_mounted:
            self._fresh()

    def select_sought(self) -> None:
        """Selects the row of a pending search result. For a package, first expands the group that contains it."""
        hit = self._sought
        if hit is None:
            return
        for row in self.table.items.values():
            if isinstance(row, PackageRun) and any(is_hit(package, hit) for package in row.packages):
                self.set_locator(row.link_target())
                break
        super().select_sought()
