"""The Specs view: the specs that were applied. Enter shows what one changed."""

from agent.views.lists.specs import VIEW, SpecRow
from tui.console.context import ConsoleContext
from tui.console.messages import OpenAppliedSpec
from tui.console.screens.list_view import ListView


class SpecsView(ListView[SpecRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)

    def do_open(self) -> None:
        spec = self.table.current
        if spec is not None:
            self.ctx.post(OpenAppliedSpec(spec.mesh, spec.fields.id))
