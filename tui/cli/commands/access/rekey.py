"""`qd rekey`: gives a node of this home a new key, for two hosts that have the same one."""

from __future__ import annotations

import shlex

import click

from agent.process.home import Home
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE")
@scoped(reach=("home", "mesh", "json"))
def rekey(scope: Scope, node: str) -> None:
    """Give a node on this machine a new key, while its agent is stopped.

    Use this command when a cloned disk has given two hosts the same key, when the key is damaged, or when other nodes
    refuse the records of this node. It also replaces this machine's client key and operator key, and keeps a backup of
    each. An operator key that a mesh lists is kept.

    NODE: its --name, or its kind if it has none. Other nodes see a new node with the same name; a cordon or drain
    remains in effect.

    \b
    Example:
      qd rekey gateway
    """
    from agent.mesh.admission.rekey import replace_node_key, replace_shared_keys
    from agent.process.home.host_home import deployed_home, service_command
    from tui.model.did_you_mean import suggest

    home, deployed = scope.home, deployed_home()
    if deployed and home.root is None and all(name != node for _, name in _nodes(home)):
        home = deployed
    found = _nodes(home)
    meshes = sorted(mesh for mesh, name in found if name == node and scope.mesh in (None, mesh))
    if not meshes:
        near = suggest(node, {name for _, name in found})
        hint = f"did you mean {near}? Otherwise " if near else ""
        raise Fail(
            USAGE,
            f"{node}: no such node on this machine; {hint}run on its own host, as root: `{_there(node)}`",
        )
    if len(meshes) > 1:
        raise Fail(USAGE, f"{node}: exists in several meshes, {', '.join(meshes)}; name one with --mesh")
    done = replace_node_key(home, meshes[0], node)
    shared = run_async(replace_shared_keys(home))
    backups = [str(path) for path in shared.backups]
    if backups:
        print_notice(
            f"replaced keys are in {' and '.join(backups)}; on a clone, delete those files, because the original "
            "still accepts the keys"
        )
    if shared.kept is not None:
        print_notice(
            f"kept the operator key {shared.kept}, because it has a role in {', '.join(shared.listed_by)}; to replace "
            f"it, grant another key with `qd operators grant`, run `qd operators revoke {shared.kept}`, and repeat "
            "this command"
        )
    if scope.json:
        identities = {"node": node, "mesh": meshes[0], "before": done.before, "id": done.after}
        print_json({**identities, "backups": backups, "kept": shared.kept})
        return
    was = f"; it was {done.before}" if done.before else ""
    how = f": `{service_command('systemctl', 'start')}`" if home == deployed else ""
    print_text(f"{node}: has a new key, and the id {done.after}{was}. Start its agent now{how}")


def _nodes(home: Home) -> set[tuple[str, str]]:
    """Returns mesh and folder name of each node of a home."""
    return {(path.parts[-3], path.parts[-2]) for path in home.state.glob("*/*/identity_ed25519")}


def _there(node: str) -> str:
    """Returns the command for a host that `qd deploy` made, where `qd` isn't in the PATH."""
    from agent.process.systemd_unit import CODE, HOME, NAME

    service = NAME.removesuffix(".service")
    rekeying = f"QD_HOME={HOME} {CODE}/current/bin/qd rekey {shlex.quote(node)}"
    return f"systemctl stop {service} && {rekeying} && systemctl start {service}"
