"""Chooses the meshes of a console, and helps a user whose home has none yet."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_text

if TYPE_CHECKING:
    from agent.process.home import Home


def meshes_to_join(home: Home, wanted: str | None) -> list[str]:
    """Returns the meshes in which a console needs a node of its own to show all meshes that run in this home, or the
    wanted one. Empty if the home has no mesh.

    Meshes that run in one home see each other, so a node in one of them is enough. Where none runs, each needs one.
    """
    known = home.meshes()
    if wanted is not None:
        if wanted not in known:
            has = f"which has {', '.join(known)}" if known else "which has none"
            raise Fail(
                USAGE,
                f"mesh {wanted}: not known on this machine, {has}; create it with `qd init --mesh {wanted}`",
            )
        return [wanted]
    running = [entry.mesh for entry in home.running() if entry.mesh in known]
    return running[:1] or known


def first_start(home: Home, open_console: Callable[[Scope], int]) -> int:
    """Offers to make a mesh, join one, or open the demo, in a home without a mesh. Then opens the console."""
    from agent.process.home.other_agents import other_agents

    print_notice(f"There is no mesh in {home.config} yet.")
    if reached := [other for other in other_agents(home) if other.options]:
        print_notice(
            f"Another agent was found: {reached[0]}; `qd {reached[0].options}` opens the console there."
        )
    print_notice("  m  create a mesh on this machine, and open the console")
    print_notice("  j  join a mesh, with the token that `qd invite` prints on one of its hosts")
    print_notice("  d  try the demo: a fleet on this machine that stops when you quit")
    print_notice("  q  quit")
    choice = ask_text("your choice", choices=["m", "j", "d", "q"], default="d")
    if choice == "q":
        return 0
    if choice == "d":
        # The demo opens the console, which imports this module. So the command is found by name, like all commands.
        demo: click.Command = pkgutil.resolve_name("tui.cli.commands.interactive.demo:command")
        return int(demo.main([], "qd demo", standalone_mode=False))
    scope = Scope(home, None, None, None, False, {"attach": None, "read_only": False})
    if choice == "j":
        from tui.cli.commands.access.admission import join_with

        join_with(scope, ask_text("token"))
    else:
        from agent.mesh.admission.bootstrap import create_mesh

        create_mesh(home, ask_text("name of the new mesh", default="home"))
    return open_console(scope)
