"""Commands for this home: init, spawn, completion."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import click

from agent.process.linux import require_linux
from discovery.errors import LocalError
from tui.cli.common import must_confirm, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

if TYPE_CHECKING:
    from agent.mesh.admission.bootstrap import BootstrapPlan


@click.command(cls=QdCommand)
@scoped(reach=("home", "mesh", "json"), mesh="Name of the new mesh.")
def init(scope: Scope) -> None:
    """Create a mesh on this machine: its keys, and your key as its first admin.

    `qd deploy --mesh NAME` creates the mesh automatically, so you need this command only for a manual setup.

    \b
    Example:
      qd init --mesh lab
    """
    from agent.mesh.admission.bootstrap import create_mesh
    from agent.process.home.permissions import fix_permissions
    from discovery.identity import check_mesh

    if scope.mesh is None:
        raise Fail(USAGE, "init: the new mesh needs a name; add --mesh NAME")
    check_mesh(scope.mesh)
    try:
        founding = create_mesh(scope.home, scope.mesh)
    except LocalError as error:
        raise Fail(FAILED, str(error)) from error
    home = scope.home
    mended = [str(folder) for folder in fix_permissions(home)]
    for folder in mended:
        print_notice(f"{folder}: was writable by other users; permissions fixed")
    if scope.json:
        print_json(
            {
                "home": str(home.root) if home.root else None,
                "config": str(home.config),
                "mesh": founding.mesh,
                "created": not founding.existed,
                "made": [str(path) for path in founding.made],
                "operator": founding.operator_fingerprint,
                "mended": mended,
            }
        )
    else:
        print_text(init_text(scope, founding))


def init_text(scope: Scope, founding: BootstrapPlan) -> str:
    """Describes what was made, and the next steps on this host and the next one."""
    config, mesh = scope.home.config, founding.mesh
    here = f" --home {shlex.quote(str(scope.home.root))}" if scope.home.root else ""
    lines = [
        f"mesh {mesh} already exists in {config}" if founding.existed else f"mesh {mesh} created in {config}"
    ]
    lines += [f"  created {path}" for path in founding.made]
    lines += [
        f"  your key {founding.operator_fingerprint} is its admin",
        "",
        "start a node here, and list it:",
        f"  qd agent --mesh {mesh} --kind gateway{here}",
        f"  qd nodes{here}",
        "",
        "add another host, while a node runs here:",
        f"  qd invite --mesh {mesh}{here}      (here: prints a token that works once, for 10 minutes)",
        "  qd join TOKEN                      (there)",
        f"  qd agent --mesh {mesh}              (there)",
    ]
    return "\n".join(lines)


@click.command(cls=QdCommand)
@scoped(
    *("kind", "name", "tag"),
    reach=("home", "mesh", "json"),
    mesh="Mesh that the node joins. Default: the only mesh that you have.",
)
def spawn(scope: Scope) -> None:
    """Start a node on this machine in the background, and wait until it responds.

    A node that has run before keeps its kind and other options, unless you override them. If the node is running but
    unresponsive, its process is terminated first. Its daemons keep running.

    \b
    Example:
      qd spawn --mesh lab --name test-1
    """
    require_linux("spawn")
    run_async(_spawn(scope))


async def _spawn(scope: Scope) -> None:
    from agent.process.home.hanging import Hanging
    from agent.process.home.spawn import named_slot
    from tui.client.spawner import SpawnFailed, mesh_choices, restart_hanging, start, wait_until_ready

    mesh = scope.mesh
    known = scope.home.meshes()
    if mesh is None:
        mesh = known[0] if len(known) == 1 else None
    if mesh is None:
        raise Fail(USAGE, f"spawn: which mesh? {mesh_choices(known)}")
    try:
        kind = scope.options["kind"]
        name = scope.options["name"]
        tags = scope.options["tag"]
        seat = None
        if name:
            given_kind = click.get_current_context().params["kind"]
            seat = named_slot(scope.home, mesh, name, given_kind, kind)
            kind = seat.kind
        found = await wait_until_ready(start(scope.home, mesh, kind, name, tags, seat))
    except Hanging as error:
        hanging = error.entry
        question = f"{hanging.name} is unresponsive: terminate process {hanging.pid} and restart it?"
        if must_confirm(yes=False, as_json=scope.json) and not ask_yes(question, default=True):
            raise Fail(
                FAILED, f"{hanging.name}: not confirmed; its process {hanging.pid} is still unresponsive"
            ) from error
        found = await restart_hanging(scope.home, hanging)
    except SpawnFailed as error:
        raise Fail(USAGE if error.status == USAGE else FAILED, str(error)) from error
    if scope.json:
        print_json(found)
    else:
        print_text("{name}  {id}  pid {pid}  {addr}\nlog {log}".format_map(found))


SHELLS = {
    "bash": 'add to ~/.bashrc:  eval "$(qd completion bash)"',
    "zsh": 'add to ~/.zshrc:  eval "$(qd completion zsh)"',
    "fish": "run:  qd completion fish > ~/.config/fish/completions/qd.fish",
}


@click.command(cls=QdCommand)
@click.argument("shell", type=click.Choice(sorted(SHELLS)))
def completion(shell: str) -> None:
    """Print the completion script of SHELL, for `qd` and `quarterdeck`.

    \b
    Example:
      eval "$(qd completion bash)"
    """
    from click.shell_completion import get_completion_class

    from tui.cli.program import program

    source = get_completion_class(shell)
    assert source is not None
    for name in ("qd", "quarterdeck"):
        click.echo(source(program, {}, name, f"_{name.upper()}_COMPLETE").source())
    print_notice(SHELLS[shell])
