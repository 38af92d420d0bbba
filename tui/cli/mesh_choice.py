"""Chooses the mesh for a single-mesh command when this machine is configured for several meshes."""

import logging
import sys
from dataclasses import replace

import click

from discovery.wording import some_names
from tui.cli.common import is_interactive, is_terminal
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice, suggest_mesh
from tui.prompts import ask_text
lazy from tui.client import attach
lazy from tui.client.meshes.mesh_config import read_mesh_config

logger = logging.getLogger(__name__)


def mesh_choices(scope: Scope) -> list[str]:
    """Returns the meshes that the command could apply to, the default first. Empty if only one mesh is possible."""
    if scope.mesh is not None or scope.via is not None or attach.ssh_session_client is not None:
        return []
    meshes = read_mesh_config(scope.home).names
    return meshes if len(meshes) > 1 else []


def require_mesh(scope: Scope) -> None:
    """Raises a usage error if several meshes are configured, and a script would change one without naming it."""
    meshes = mesh_choices(scope)
    if meshes and not is_interactive(scope) and not scope.options.get("dry_run"):
        command = click.get_current_context().command_path.removeprefix("qd ")
        raise Fail(
            USAGE,
            f"{command}: this changes a whole mesh, and you have {some_names(meshes)}; name one with --mesh or QD_MESH",
        )


def choose_mesh(scope: Scope, *, changes: bool = True) -> Scope:
    """Returns a copy of the command's options (`scope`) with the mesh filled in, if there is a choice.

    Prompts on a terminal. A script gets the default mesh, or a usage error if the command `changes` the mesh.
    """
    meshes = mesh_choices(scope)
    if not meshes:
        return scope
    if changes:
        require_mesh(scope)
    if is_interactive(scope):
        mesh = ask_text("which mesh", choices=meshes)
    else:
        mesh = meshes[0]
        print_notice(f"using mesh {mesh}; for {some_names(meshes[1:])} add --mesh")
    logger.debug("chose mesh %s of %s", mesh, meshes)
    suggest_mesh(mesh)
    return replace(scope, mesh=mesh)


def is_for_script(scope: Scope) -> bool:
    return scope.json or not is_terminal(sys.stdout)


def report_omitted_meshes(scope: Scope, shown: str) -> None:
    """Prints a notice that the output covers only the mesh `shown`, if other meshes are configured."""
    omitted = [mesh for mesh in mesh_choices(scope) if mesh != shown]
    if omitted:
        print_notice(f"this covers only mesh {shown}; for {', '.join(omitted)} add --mesh")
        suggest_mesh(shown)
