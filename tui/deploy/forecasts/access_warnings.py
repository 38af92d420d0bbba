"""Warns about operator keys that lose access in an upgrade, or that keep access after their host is removed."""

import logging
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence

from agent.mesh.access.authority import fingerprints_of
from agent.protocol.lists.operators import ListedOperator
from agent.protocol.ops.message import ROLES
from agent.protocol.ops.operator_lines import Line, portable_line
from agent.system.runtime.event_log import wall_ms
from discovery.sshkey import blob_of
from discovery.wording import some_names
from tui.deploy.forecasts.lost_access import AccessChange, own_key, predict_access
from tui.deploy.forecasts.old_hosts import is_too_old
from tui.deploy.mesh.mesh_view import MeshView
from tui.deploy.mesh.operator_commands import operators_command
from tui.deploy.plan.planned_host import PlannedHost
from tui.exit_codes import FAILED, Fail
from tui.keys.signers import KeySigner
from tui.ops.scope import Scope, print_notice

logger = logging.getLogger(__name__)

type KeyOnHosts = tuple[Line, list[str]]


async def check_access(scope: Scope, mesh: str, plans: Sequence[PlannedHost], view: MeshView | None) -> None:
    """Prints the operator keys that would lose access because of the planned upgrades.

    Raises Fail if the key of the operator who runs this command may be among them.
    """
    own_keys = [own_key(plan.host.installed["operators"]) for plan in plans]
    host_keys = set(filter(None, own_keys))
    if view is not None:
        host_keys.update(view.own_keys.values())
    changes = {
        plan.settings.name: predict_access(plan.host.installed["operators"], view, host_keys, wall_ms())
        for plan in plans
        if is_too_old(plan.host)
    }
    lost = _by_key({name: change.lost() for name, change in changes.items()})
    undecided = _by_key({name: change.undecided() for name, change in changes.items()})
    logger.debug("%d keys lose access, and %d are undecided", len(lost), len(undecided))
    if lost:
        _print_lost_keys(scope, mesh, lost, host_keys, {host.name for host in (view.hosts if view else ())})
    for line, names in undecided:
        print_notice(
            f"{line.comment} may have been copied to {some_names(names)}; it keeps the role {line.role} there for now, "
            "and `qd doctor` will ask you to decide"
        )
    if lost or undecided:  # Loading the signer may ask for a passphrase.
        await _require_signer_access(scope, mesh, changes)


def _print_lost_keys(
    scope: Scope,
    mesh: str,
    lost: Sequence[KeyOnHosts],
    host_keys: Collection[str],
    host_names: Collection[str],
) -> None:
    print_notice(
        "this upgrade removes access that `qd operators` doesn't list. To keep a key, grant it in the whole mesh:"
    )
    has_host_key = False
    for line, names in lost:
        # The own key of a host that isn't being deployed is known only by its comment, `USER@HOST`.
        machine = line.comment.partition("@")[2].lower()
        is_host_key = line.key.fingerprint in host_keys or machine in host_names
        has_host_key = has_host_key or is_host_key
        label = f"{line.comment} (a host's key)" if is_host_key else line.comment
        print_notice(f"  {label} loses the role {line.role} on {some_names(names)}")
        print_notice(f"    {_grant_command(scope, mesh, line)}")
    if has_host_key:
        print_notice(
            "granting a host's key makes root on that host an admin of the mesh, which is usually not wanted"
        )


def _by_key(lines_by_host: Mapping[str, Iterable[Line]]) -> list[KeyOnHosts]:
    """Groups the hosts' `authorized_operators` lines by public key.

    Returns one pair per key: (the line that grants the highest role, the names of the hosts that list the key).
    """
    lines: dict[str, list[Line]] = {}
    names: dict[str, set[str]] = {}
    for name, host_lines in lines_by_host.items():
        for line in host_lines:
            lines.setdefault(line.key.fingerprint, []).append(line)
            names.setdefault(line.key.fingerprint, set()).add(name)
    return [(max(lines[key], key=lambda line: ROLES.index(line.role)), sorted(names[key])) for key in lines]


def _grant_command(scope: Scope, mesh: str, line: Line) -> str:
    return operators_command(
        scope.home, mesh, "grant", shlex.quote(portable_line(line.raw)), "--role", line.role
    )


async def _require_signer_access(scope: Scope, mesh: str, changes: Mapping[str, AccessChange]) -> None:
    """Raises Fail if the upgrade may lower the role of the operator who runs this command."""
    signer = await scope.signer()
    assert isinstance(signer, KeySigner)
    # Any key of the ssh-agent can sign, and a certificate has the role of its authority.
    fingerprints = {key for each in (signer, *signer.others) for key in fingerprints_of(blob_of(each.line))}
    demoting = {name: change for name, change in changes.items() if change.may_demote(fingerprints)}
    logger.debug("the signer may lose access on %d hosts", len(demoting))
    if not demoting:
        return
    lines = [line for change in demoting.values() for line in change.before.local]
    line = next(line for line in lines if line.key.fingerprint in fingerprints)
    raise Fail(
        FAILED,
        f"deploy: your own key, {line.comment}, would lose access to {some_names(sorted(demoting))}, so nothing was "
        f"changed; deploy with an admin's --operator-key, or have an admin run: {_grant_command(scope, mesh, line)}",
    )


def warn_of_former_keys(scope: Scope, plan: PlannedHost, node: str, view: MeshView | None) -> None:
    """Warns if the newly deployed `node` replaces an old node whose operator key still has access."""
    if view is None:
        return
    for former in plan.former:
        fingerprint = view.own_keys.get(former.id)
        is_still_own_key = fingerprint == own_key(plan.host.installed["operators"])
        if former.id != node and not is_still_own_key:
            name = f"the former {former.name}"
            warn_of_leftover_key(scope, plan.settings.mesh, name, fingerprint, view.keys, {former.id})


def warn_of_leftover_key(
    scope: Scope,
    mesh: str,
    name: str,
    fingerprint: str | None,
    keys: Iterable[ListedOperator],
    gone: Collection[str],
) -> None:
    """Warns, with the command to revoke it, if the operator key stored on a removed node still has access.

    `name` is the node's name, and `fingerprint` identifies its key. `keys` are the rows of `qd operators --all`. Access
    on the nodes in `gone`, the ids of all removed nodes, doesn't count.
    """
    rows = [key for key in keys if key.fingerprint == fingerprint and key.role and key.node_id not in gone]
    if not rows:
        logger.debug("%s: its own key has no role elsewhere", name)
        return
    key = rows[0]  # the mesh's operators come first
    where = f"in {mesh}" if key.node is None else f"on {some_names(sorted({str(row.node) for row in rows}))}"
    command = operators_command(scope.home, mesh, "revoke", key.fingerprint)
    print_notice(
        f"{key.comment}, the key that was stored on {name}, still has the role {key.role} {where}; to revoke it: {command}"
    )
