"""Shared steps of the configuration forms: choosing a mesh, and accessing its spec."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tui.console.context import ConsoleContext
from tui.console.dialogs.form import Field
from tui.console.overlays import Overlays
from tui.console.screens.base_view import ConsoleView
from tui.console.spec.spec_editor import SpecEditor


def choice_field(name: str, label: str, choices: Sequence[str], value: str) -> Field:
    """Returns a form field that accepts only one of `choices`."""

    def validate(text: str) -> None:
        if text not in choices:
            raise ValueError(f"choose with Up and Down: {', '.join(choices)}")

    return Field(name, label, value, choices=choices, validate=validate)


@dataclass(frozen=True)
class SetupFlow:
    """The context of one configuration action, such as adding a check: its view, dialogs and spec editor."""

    action_id: str
    ctx: ConsoleContext
    view: ConsoleView
    overlays: Overlays
    specs: SpecEditor

    def mesh_fields(self) -> list[Field]:
        """Returns a form field for choosing the mesh, if there are several. It defaults to the selected or filtered mesh."""
        meshes = list(self.ctx.fleet.meshes())
        if len(meshes) < 2:
            return []
        return [choice_field("mesh", "Mesh", meshes, self.view.mesh_name() or self.view.locator.mesh or "")]

    def chosen_mesh(self, values: Mapping[str, str]) -> str:
        return values.get("mesh") or self.view.mesh_name() or self.view.locator.mesh or self.ctx.fleet.mesh
