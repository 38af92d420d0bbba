"""`qd rekey`: replaces the key of a local node, for example after a cloned disk gave two hosts the same key."""

import logging
import shlex

import click

from agent.system.home import Home
from tui.cli.common import print_json, print_text, scoped
from tui.cli.help_layout import QdCommand
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.mesh.admission.access_file import AccessFile
lazy from agent.mesh.admission.rekey import replace_node_key, replace_shared_keys
lazy from agent.system.home.host_home import deployed_home, enter_home, service_command
lazy from agent.system.install.systemd_unit import CODE, HOME, NAME
lazy from agent.system.runtime.event_log import wall_ms
lazy from tui.model.user_input.did_you_mean import suggest

logger = logging.getLogger(__name__)


@click.command(cls=QdCommand)
@click.argument("node", metavar="NODE")
@scoped(reach=("home", "mesh", "json"))
def rekey(scope: Scope, node: str) -> None:
    """Give a stopped node on this machine a new identity key, for example after cloning.

    Use this command when a cloned disk has given two hosts the same key, when the key is damaged, or when other nodes
    refuse the records of this node. It also replaces this machine's client key and operator key, and keeps a backup of
    each. An operator key that a mesh lists is kept.

    NODE: its --name, or its kind if it has none. Other nodes see a new node with the same name, which an admin has
    to admit with `qd admit NODE` or `qd deploy`. A cordon or drain remains in effect.

    \b
    Example:
      qd rekey gateway
    """
    home = scope.home
    deployed = deployed_home()
    if deployed and home.root is None and all(name != node for _, name in _local_nodes(home)):
        logger.debug("node %s is not in the default home; using the home of the deployed agent", node)
        home = enter_home(deployed)
    mesh = _find_mesh(home, node, scope.mesh)

    node_ids = replace_node_key(home, mesh, node)
    shared = replace_shared_keys(home)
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
    if not AccessFile(home, mesh).read().is_admin(shared.kept or "", wall_ms()):
        print_notice(
            f"the new key needs an admission: once the agent runs, an admin runs `qd admit {node_ids.after}`, or "
            "`qd deploy` for this host"
        )
    if scope.json:
        identities = {"node": node, "mesh": mesh, "before": node_ids.before, "id": node_ids.after}
        print_json({**identities, "backups": backups, "kept": shared.kept})
        return
    former_id = f"; it was {node_ids.before}" if node_ids.before else ""
    start_hint = f": `{service_command('systemctl', 'start')}`" if home == deployed else ""
    print_text(
        f"{node}: has a new key, and the id {node_ids.after}{former_id}. Start its agent now{start_hint}"
    )


def _find_mesh(home: Home, node: str, selected_mesh: str | None) -> str:
    """Returns the mesh of the local node with this name. Raises a usage error unless exactly one node matches."""
    nodes = _local_nodes(home)
    meshes = sorted(mesh for mesh, name in nodes if name == node and selected_mesh in (None, mesh))
    if not meshes:
        similar = suggest(node, {name for _, name in nodes})
        hint = f"did you mean {similar}? Otherwise " if similar else ""
        # On a host that `qd deploy` installed, `qd` isn't in the PATH.
        rekey_command = f"QD_HOME={HOME} {CODE}/current/bin/qd rekey {shlex.quote(node)}"
        service = NAME.removesuffix(".service")
        command = f"systemctl stop {service} && {rekey_command} && systemctl start {service}"
        raise Fail(
            USAGE, f"{node}: no such node on this machine; {hint}run on its own host, as root: `{command}`"
        )
    if len(meshes) > 1:
        raise Fail(USAGE, f"{node}: exists in several meshes, {', '.join(meshes)}; name one with --mesh")
    return meshes[0]


def _local_nodes(home: Home) -> set[tuple[str, str]]:
    """Returns (mesh, folder name) for each node that has a private key in the local state directory."""
    folders = [path.parent for path in home.state.glob("*/*/identity_ed25519")]
    return {(folder.parent.name, folder.name) for folder in folders}
