"""Commands that set up this machine: `qd init`, `qd spawn` and `qd completion`."""

import shlex
from dataclasses import replace

import click
lazy from click.shell_completion import get_completion_class

from agent.system.linux import require_linux
from discovery.errors import LocalError
from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import FAILED, USAGE, Fail
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes
lazy from agent.mesh.admission.bootstrap import BootstrapPlan, create_mesh
lazy from agent.system.home.hanging import Hanging
lazy from agent.system.home.permissions import fix_permissions
lazy from agent.system.home.spawn import named_slot
lazy from discovery.identity import check_mesh
lazy from tui.cli.program import program
lazy from tui.client.local.spawner import SpawnFailed, mesh_choices, restart_hanging, start, wait_until_ready
lazy from tui.ops.admit_nodes import admit_after_upgrade


@click.command(cls=QdCommand)
@scoped(reach=("home", "mesh", "json"), mesh="Name of the new mesh.")
def init(scope: Scope) -> None:
    """Create a mesh on this machine, with you as its first admin.

    `qd deploy --mesh NAME` creates the mesh automatically, so you need this command only for a manual setup.

    \b
    Example:
      qd init --mesh lab
    """
    if scope.mesh is None:
        raise Fail(USAGE, "init: the new mesh needs a name; add --mesh NAME")
    check_mesh(scope.mesh)
    try:
        plan = create_mesh(scope.home, scope.mesh)
    except LocalError as error:
        raise Fail(FAILED, str(error)) from error
    home = scope.home
    fixed_folders = [str(folder) for folder in fix_permissions(home)]
    for folder in fixed_folders:
        print_notice(f"{folder}: was writable by other users; permissions fixed")
    if scope.json:
        print_json(
            {
                "home": str(home.root) if home.root else None,
                "config": str(home.config),
                "mesh": plan.mesh,
                "created": not plan.existed,
                "made": [str(path) for path in plan.new_files],
                "operator": plan.operator_fingerprint,
                "mended": fixed_folders,
            }
        )
    else:
        print_text(init_text(scope, plan))


def init_text(scope: Scope, plan: BootstrapPlan) -> str:
    """Returns the output of `qd init`: the created files, and how to start a node and add another host."""
    config = scope.home.config
    mesh = plan.mesh
    home_option = f" --home {shlex.quote(str(scope.home.root))}" if scope.home.root else ""
    lines = [
        f"mesh {mesh} already exists in {config}" if plan.existed else f"mesh {mesh} created in {config}"
    ]
    lines += [f"  created {path}" for path in plan.new_files]
    lines += [
        f"  your key {plan.operator_fingerprint} is its admin",
        "",
        "start a node here, and list it:",
        f"  qd agent --mesh {mesh} --kind gateway{home_option}",
        f"  qd nodes{home_option}",
        "",
        "add another host, while a node runs here:",
        f"  qd invite --mesh {mesh}{home_option}      (here: prints a token that works once, for 10 minutes)",
        "  qd join TOKEN                      (there)",
        f"  qd agent --mesh {mesh}              (there)",
    ]
    return "\n".join(lines)


@click.command(cls=QdCommand)
@scoped(
    *("kind", "name", "tag"),
    reach=("home", "mesh", "json"),
    mesh="Mesh that the node joins. Default: your only mesh.",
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
    mesh = scope.mesh
    meshes = scope.home.meshes()
    if mesh is None and len(meshes) == 1:
        mesh = meshes[0]
    if mesh is None:
        raise Fail(USAGE, f"spawn: which mesh? {mesh_choices(meshes)}")

    await admit_after_upgrade(replace(scope, mesh=mesh))
    try:
        kind = scope.options["kind"]
        name = scope.options["name"]
        tags = scope.options["tag"]
        slot = None
        if name:
            explicit_kind = click.get_current_context().params["kind"]
            slot = named_slot(scope.home, mesh, name, explicit_kind, kind)
            kind = slot.kind
        node = await wait_until_ready(start(scope.home, mesh, kind, name, tags, slot))
    except Hanging as error:
        hanging = error.entry
        question = f"{hanging.name} is unresponsive: terminate process {hanging.pid} and restart it?"
        if needs_confirmation(scope) and not ask_yes(question, default=True):
            raise Fail(
                FAILED, f"{hanging.name}: not confirmed; its process {hanging.pid} is still unresponsive"
            ) from error
        node = await restart_hanging(scope.home, hanging)
    except SpawnFailed as error:
        raise Fail(USAGE if error.status == USAGE else FAILED, str(error)) from error

    if scope.json:
        print_json(node)
    else:
        print_text("{name}  {id}  pid {pid}  {addr}\nlog {log}".format_map(node))


INSTALL_HINTS = {
    "bash": 'add to ~/.bashrc:  eval "$(qd completion bash)"',
    "zsh": 'add to ~/.zshrc:  eval "$(qd completion zsh)"',
    "fish": "run:  qd completion fish > ~/.config/fish/completions/qd.fish",
}


@click.command(cls=QdCommand)
@click.argument("shell", type=click.Choice(sorted(INSTALL_HINTS)))
def completion(shell: str) -> None:
    """Print a shell's completion script for `qd` and `quarterdeck`.

    \b
    Example:
      eval "$(qd completion bash)"
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    for name in ("qd", "quarterdeck"):
        click.echo(completion_class(program, {}, name, f"_{name.upper()}_COMPLETE").source())
    print_notice(INSTALL_HINTS[shell])
