"""Finds the hosts whose version can't run beside this one. They have to be upgraded in one command, at the same time.

Upgraded one by one, they and the upgraded hosts would report each other as down, and both would run the same daemons.
"""

from collections.abc import Sequence

from discovery.errors import Refused
from discovery.versions import is_too_old_release
from discovery.wording import some_names
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.mesh.mesh_view import MeshView
from tui.deploy.plan.planned_host import PlannedHost


def is_too_old(host: InspectedHost) -> bool:
    return not host.is_new and is_too_old_release(str(host.number))


def require_all_old_hosts(plans: Sequence[PlannedHost], view: MeshView | None) -> None:
    """Raises Refused `old_build` if the deployment omits a running host that is too old to work with this version."""
    if view is None or not plans:
        return
    planned = {plan.host.node for plan in plans}
    left_out = [host for host in view.hosts if host.id in view.too_old and host.id not in planned]
    if not left_out:
        return
    logins = [plan.host.task.to for plan in plans]
    logins += [host.login.to if host.login else f"root@{host.name}" for host in left_out]
    raise Refused(
        "old_build",
        f"deploy: the version on {some_names(sorted(host.name for host in left_out))} is too old to run beside this one, "
        f"so nothing was changed; upgrade all hosts together with `qd deploy {' '.join(logins)}`. First stop any agent "
        "that `qd deploy` didn't install, and upgrade it manually afterwards",
    )
