"""Levels say what a node's version can do: 1 is 0.1.0, 2 is 0.2.0, and so on. A feature is the level that brought it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from discovery.errors import Refused
from discovery.wording import some_names

if TYPE_CHECKING:
    from discovery.member import Record

LEVEL = 7
"""Level of this version. Raise it with a release that can do something which others have to know of."""
JOBS = ORDERS = ROLE_APPEND = WORKSTATIONS = PLANNED_ENDS = ABSENCE = UNDOING = KEEPING_COPIES = 3
STANDING_IN = 2
"""A node of any kind may hold the lease of its mesh."""
BOUND_CERTIFICATES = 2
REDACTION = 4
"""Before it, a node's hits in a search have logs and command lines, whatever role the searcher has."""
STAYING_DAEMONS = 3
"""Before it, a node takes the daemons that it ranks first for from the nodes that run them."""
SKIPPED_CHANGES = 4
SECRETS = 4
PATCHING = 4
NEW_CONNECTIONS = COPY_THEN = 4
"""`qd confirm` tries new connections; `qd copy` has `--then`."""
SETTLING = 4
"""Jobs have `--settle` and `--retry`."""
CHECKS = 4
ANNOUNCING = 4
"""A node publishes its record again when something changes that the built-in alerts look at."""
RELAYING = 4
"""A node of any kind relays; before it, only gateways and consoles."""
CALM = 5
"""A node watches the hosts of its sentinels while it sends few probes, and knows a lease that rests."""
REPORTS = 5
"""A node knows contacts that get reports. An older one ignores such a contact altogether."""
NEWER_CONDITIONS = 5
"""A node reads `10GB` and `sunday`, the views, columns and states that alerts have got since 0.4.0, and the keys that
checks have."""
SPEC_0_6 = 6
"""A node reads `[[host]]`, `[[route]]`, `[[silence]]`, `severity`, and command checks and disabled checks."""
MESH_WATCH = 6
"""A node remembers other meshes, and knows the alert `mesh down` and the op `forget_mesh`."""
COMPOSE_PROJECTS = 6
"""A node reports `project` and `image` of containers, and knows these columns in conditions."""
HOST_FILTERS = 6
"""A node's filters know wildcards, lists of tag values, and the tags of a row's host."""
HOST_JOURNAL = 6
"""A node serves the log `journal`."""
SPEC_0_7 = 7
"""A node reads the parts of a spec that are new in 0.7.0, such as a long URL in `[[route]]`."""
SERVICE_USAGE = 7
"""A node records the CPU and memory use of each service by the hour."""
CHECK_HISTORY = 7
"""An aggregator keeps 400 days of uptime, and reports the outages of checks as failures and events."""
LOCK_OUTS = 7
"""A node enforces lock-outs, lists the keys that it accepts, and has disabled the keys that earlier versions copied."""


def level_of(node: Record | Mapping[str, object]) -> int:
    """Returns the level of a node, by its record, row or challenge. Up to 0.3.0 nodes report none: there it follows from
    the fields that each version added. The row from such an agent shows no more than that agent's own level."""
    if isinstance(node, Mapping):
        level, since_3, since_2 = (
            node.get("level"),
            node.get("workstation", node.get("features")),
            node.get("fresh"),
        )
    else:
        level, since_3, since_2 = node.level, node.back_within_s, node.fresh
    if isinstance(level, int) and level > 0:
        return level
    return 3 if since_3 is not None else 2 if since_2 is not None else 1


def supports(node: Record | Mapping[str, object], feature: int) -> bool:
    return level_of(node) >= feature


def too_old(*names: str, to: str = "do this") -> str:
    """Returns the sentence for nodes whose version lacks something. Without names it begins with its verb."""
    runs, hosts = ("run", "their hosts") if len(names) > 1 else ("runs", "its host")
    who = some_names(sorted(names))
    return f"{who} {runs} an older version that can't {to}; upgrade {hosts} with `qd deploy`".lstrip()


def if_old(why: Refused, name: str, code: str = "old_build") -> Refused:
    """Returns the refusal of the node `name`; with that sentence and `code` if the node doesn't know the method."""
    return Refused(code, too_old(name)) if why.code == "unknown_method" else why
