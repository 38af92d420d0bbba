"""Feature levels, for detecting what another node's version supports: 1 is 0.1.0, 2 is 0.2.0, and so on.

Each feature constant is the level that introduced the feature.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from discovery.errors import Refused
from discovery.wording import some_names

if TYPE_CHECKING:
    from discovery.member import Record

LEVEL = 8
"""Feature level of this version. Raise it in a release with a feature that other nodes must detect."""
JOBS = ORDERS = ROLE_APPEND = WORKSTATIONS = PLANNED_ENDS = ABSENCE = UNDOING = KEEPING_COPIES = 3
STANDING_IN = 2
"""A node of any kind may hold the lease of its mesh."""
BOUND_CERTIFICATES = 2
REDACTION = 4
"""A node redacts search results by role. Older nodes return logs and command lines to every role."""
STAYING_DAEMONS = 3
"""A running daemon stays on its node. An older node takes over every daemon for which it ranks first."""
SKIPPED_CHANGES = 4
SECRETS = 4
PATCHING = 4
NEW_CONNECTIONS = COPY_THEN = 4
"""`qd confirm` tries new connections; `qd copy` has `--then`."""
SETTLING = 4
"""Jobs have `--settle` and `--retry`."""
CHECKS = 4
ANNOUNCING = 4
"""A node republishes its record whenever an input of the built-in alerts changes."""
RELAYING = 4
"""A node of any kind can relay connections. Below this level, only gateways and consoles can."""
IDLE_MODE = 5
"""A node supports idle mode: fewer probes, TCP keepalives to its neighbours, and leases without renewals."""
REPORTS = 5
"""A node supports contacts that receive reports. Older nodes ignore such a contact entirely."""
NEWER_CONDITIONS = 5
"""A node parses `10GB`, `sunday`, and the alert views, columns, states and check keys added after 0.4.0."""
SPEC_0_6 = 6
"""A node reads `[[host]]`, `[[route]]`, `[[silence]]`, `severity`, and command checks and disabled checks."""
MESH_WATCH = 6
"""A node remembers other meshes, and supports the alert `mesh down` and the op `forget_mesh`."""
COMPOSE_PROJECTS = 6
"""A node reports `project` and `image` of containers, and supports these columns in conditions."""
HOST_FILTERS = 6
"""A node's filters support wildcards, lists of tag values, and the tags of a row's host."""
HOST_JOURNAL = 6
"""A node serves the log `journal`."""
SPEC_0_7 = 7
"""A node reads the parts of a spec that are new in 0.7.0, such as a long URL in `[[route]]`."""
GUESTS = 7
"""A node lists virtual machines and system containers as services."""
SERVICE_USAGE = 7
"""A node records the CPU and memory use of each service by the hour."""
CHECK_HISTORY = 7
"""An aggregator keeps 400 days of uptime, and reports the outages of checks as failures and events."""
READ_ONLY_HOSTS = 7
"""A node knows that read-only hosts probe checks and send alerts, but run no programs."""
IMAGE_UPDATES = 7
"""A node reads and runs jobs that update or roll back the images of containers."""
LOCK_OUTS = 7
"""A node enforces lock-outs, lists the keys that it accepts, and has disabled the keys that earlier versions copied."""
PROVEN_LOGINS = 7
"""A node proves the mesh key on both ends of its links to members, and requires that proof from such members."""


def level_of(node: Record | Mapping[str, object]) -> int:
    """Returns a node's feature level, the number that identifies what its version supports (2 for 0.2.0).

    `node` is a gossip record, a row of the node list, or the node's response to a `challenge` request.

    Versions up to 0.3.0 report no level, so it is inferred from the fields that each version added. If such an old
    agent produced the row, the result is at most that agent's level, even for a newer node.
    """
    if isinstance(node, Mapping):
        level = node.get("level")
        level_3_field = node.get("workstation", node.get("features"))
        level_2_field = node.get("fresh")
    else:
        level = node.level
        level_3_field = node.back_within_s
        level_2_field = node.fresh
    if isinstance(level, int) and level > 0:
        return level
    if level_3_field is not None:
        return 3
    return 2 if level_2_field is not None else 1


def supports(node: Record | Mapping[str, object], feature: int) -> bool:
    return level_of(node) >= feature


def too_old(*names: str, to: str = "do this") -> str:
    """Returns an error message such as "web-1 runs an older version that can't do this; upgrade ...".

    `to` is the unsupported action. Without `names`, the message starts at "runs", so the caller can add a subject.
    """
    runs = "run" if len(names) > 1 else "runs"
    hosts = "their hosts" if len(names) > 1 else "its host"
    subject = some_names(sorted(names))
    return f"{subject} {runs} an older version that can't {to}; upgrade {hosts} with `qd deploy`".lstrip()


def with_upgrade_advice(refusal: Refused, name: str, code: str = "old_build") -> Refused:
    """Converts an `unknown_method` refusal into advice to upgrade the node `name`. Returns other refusals unchanged."""
    return Refused(code, too_old(name)) if refusal.code == "unknown_method" else refusal
