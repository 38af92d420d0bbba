"""Selects the meshes that a console joins, and offers first-time setup if this machine has no mesh."""

import pkgutil
from collections.abc import Callable

import click

from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_text
lazy from agent.mesh.admission.bootstrap import create_mesh
lazy from agent.system.home import Home
lazy from agent.system.home.other_agents import other_agents
lazy from tui.cli.commands.access.invite import join_with_token

DEPLOY_HINT = "run `qd deploy USER@HOST --mesh NAME`"


def meshes_to_join(home: Home, wanted: str | None) -> list[str]:
    """Returns the meshes in which the console must start a node: `wanted`, or enough to show all local meshes.

    Meshes whose nodes share the folder `home` discover each other, so joining one running mesh is enough. If none is
    running, all configured meshes are returned. The list is empty if none is configured.
    """
    meshes = home.meshes()
    if wanted is not None:
        if wanted not in meshes:
            available = f"which has {', '.join(meshes)}" if meshes else "which has none"
            raise Fail(
                USAGE,
                f"mesh {wanted}: not known on this machine, {available}; create it with `qd init --mesh {wanted}`",
            )
        return [wanted]
    running = [entry.mesh for entry in home.running() if entry.mesh in meshes]
    return running[:1] or meshes


def first_start(home: Home, open_console: Callable[[Scope], int]) -> int:
    """Prompts a new user to create a mesh, join one or try the demo, and then opens the console."""
    print_notice(f"There is no mesh in {home.config} yet.")
    print_notice(f"To monitor your servers, quit and {DEPLOY_HINT}.")
    reachable = [other for other in other_agents(home) if other.options]
    if reachable:
        print_notice(
            f"Another agent was found: {reachable[0]}; `qd {reachable[0].options}` opens the console there."
        )
    print_notice("  m  create a mesh on this machine, and open the console")
    print_notice("  j  join a mesh, with the token that `qd invite` prints on one of its hosts")
    print_notice("  d  try the demo: a fleet on this machine that stops when you quit")
    print_notice("  q  quit")
    choice = ask_text("your choice", choices=["m", "j", "d", "q"], default="d")
    if choice == "q":
        return 0
    if choice == "d":
        # Resolving the command by name avoids an import cycle: the demo imports the console, which imports this module.
        demo: click.Command = pkgutil.resolve_name("tui.cli.commands.interactive.demo:command")
        return int(demo.main([], "qd demo", standalone_mode=False))
    scope = Scope(home, options={"attach": None, "read_only": False})
    if choice == "j":
        join_with_token(scope, ask_text("token"))
    else:
        create_mesh(home, ask_text("name of the new mesh", default="home"))
    return open_console(scope)
