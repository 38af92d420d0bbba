"""Names the stored alert rules that start to notify contacts once their mesh is upgraded from a release that is too old."""

import logging
from collections.abc import Iterable

from agent.spec.builtin_alerts import rules_without_receiver
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.versions import is_too_old_release
from tui.deploy.mesh.membership import MeshMembership
from tui.ops.apply_spec import find_target, read_current
from tui.ops.scope import print_notice

logger = logging.getLogger(__name__)

SPEC_TIMEOUT_S = 5.0


async def name_unrouted_rules(membership: MeshMembership, releases: Iterable[str]) -> bool:
    """Warns of alert rules without a recipient, which notify all contacts after an upgrade. False if reading them fails.

    `releases` has the numbers that the hosts run before the upgrade.
    """
    if not any(map(is_too_old_release, releases)):
        return True
    with log_and_ignore(logger, "reading the spec", QuarterdeckError):
        target = await find_target(await membership.client(), await membership.rows(), membership.mesh)
        spec = (await read_current(target, SPEC_TIMEOUT_S)).spec
        names = [] if spec is None else rules_without_receiver(spec)
        if names:
            print_notice(
                "alert rules without `to`, `run` or a route now notify your contacts, as built-in alerts do: "
                f"{', '.join(names)}; to keep a rule quiet, add `to = []` with `qd edit`"
            )
        return True
    return False
