"""Declares the lists that agents serve: the fields of their rows, what they mean, and which roles may read them.

A list's RPC methods, rights, `--json` output and reference, table, console view, section in incident files and alert
source all derive from its `ListSpec`. CONTRIBUTING.md shows how to add a list.
"""

from agent.protocol.lists.alerts import ALERTS
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.checks import CHECKS
from agent.protocol.lists.contacts import CONTACTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.defects import DEFECTS
from agent.protocol.lists.disks import DISKS, DU
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.hardware import HARDWARE
from agent.protocol.lists.host_details import PORTS, TIMERS
from agent.protocol.lists.images import IMAGES
from agent.protocol.lists.jobs import JOBS
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.lists.orders import ORDERS
from agent.protocol.lists.patches import PATCHES
from agent.protocol.lists.problem import Watch
from agent.protocol.lists.processes import PROCESSES, USAGE
from agent.protocol.lists.secrets import SECRETS
from agent.protocol.lists.services import SERVICES
from agent.protocol.lists.specs import SPECS
from agent.protocol.lists.unconfirmed import UNCONFIRMED
from agent.protocol.lists.unwatched import UNWATCHED

LISTS: dict[str, ListSpec] = {
    spec.name: spec
    for spec in (
        DAEMONS,
        SERVICES,
        PROCESSES,
        DISKS,
        DU,
        USAGE,
        HARDWARE,
        UNWATCHED,
        DEFECTS,
        CHAINS,
        FAILURES,
        ALERTS,
        JOBS,
        PATCHES,
        IMAGES,
        CHANGES,
        CHECKS,
        ORDERS,
        SPECS,
        OPERATORS,
        UNCONFIRMED,
        CONTACTS,
        SECRETS,
        PORTS,
        TIMERS,
    )
}
WATCHED: dict[str, Watch] = {
    name: spec.watch for name, spec in LISTS.items() if spec.watch and spec.watch.is_shown
}
"""The problem declarations of the lists whose problems appear in the console and in commands, by list name."""
