"""Decides what a node of another version may do. No other module compares versions.

A mesh runs one version, except during an upgrade. Each node advertises its level: 8 for 0.8.0, 9 for 0.9.0.
"""

import re
from collections.abc import Iterable, Mapping

from discovery.errors import Refused
from discovery.time_units import DAY_MS
from discovery.wording import some_names
lazy from discovery.member import Record

LEVEL = 9
OLDEST_PEER_LEVEL = 8
"""Agents from this level on can run beside this version. Older ones are kept out of the mesh."""
HEAD_START_MS = (LEVEL - 7) * 1000 * DAY_MS
"""Time by which an agent backdates its start in the notifier election, to outrank the hosts that aren't upgraded yet.

As the notifier, such a host would miss the alerts of the rules that it doesn't have, or resolve them as removed.
Each release adds 1,000 days, counted from 0.7.0, which had none.
"""


def _level(node: Record | Mapping[str, object]) -> int:
    level = node.get("level") if isinstance(node, Mapping) else node.level
    return level if isinstance(level, int) else 0


def runs_this_version(node: Record | Mapping[str, object]) -> bool:
    """Returns True if `node`, a gossip record, node list row, or `hello` or `challenge` response, has this version."""
    return _level(node) == LEVEL


def is_too_old(node: Record | Mapping[str, object]) -> bool:
    """Returns True if the node's version is too old to be in the same mesh as this version."""
    return _level(node) < OLDEST_PEER_LEVEL


def is_too_old_release(number: str) -> bool:
    """Returns True if a release, such as `0.7.0`, is too old to be in the same mesh as this version."""
    return tuple(map(int, re.findall(r"\d+", number)[:2])) < (0, OLDEST_PEER_LEVEL)


def other_version(*names: str) -> str:
    """Returns the error message that names the hosts that run a different version of Quarterdeck."""
    runs = "run" if len(names) > 1 else "runs"
    return f"{some_names(sorted(names))} {runs} another version of Quarterdeck; finish the upgrade with `qd deploy`"


def require_one_version(live_hosts: Iterable[Record | Mapping[str, object]]) -> None:
    """Raises Refused `old_build` if any of these hosts runs another version, because it may misread a spec or a job.

    Don't pass workstations or consoles, whose version must not block an operation.
    """
    others = [host for host in live_hosts if not runs_this_version(host)]
    if others:
        names = (str(host["name"]) if isinstance(host, Mapping) else host.name for host in others)
        raise Refused("old_build", other_version(*names))


def passes_access_to(agent: Mapping[str, object], node: Mapping[str, object]) -> bool:
    """Returns True if `agent` sends new access records to `node`, and reports if that fails.

    0.8.0 does so only for nodes of its own version. `agent` is a response to `hello`, and `node` a node list row.
    """
    return runs_this_version(agent) or _level(agent) == _level(node)


def may_get_new_secrets(node: Record, *, after_removal: bool) -> bool:
    """Returns True if a node may be sent a new mesh key, secret or contact.

    A host of another version might not enforce a node's removal, and could pass the secrets on to the removed node.
    """
    return runs_this_version(node) or not (after_removal and node.is_host)


def secrets_withheld(*names: str) -> str:
    """Returns the message for hosts that `may_get_new_secrets` excludes."""
    rule = "after a removal or revocation, only hosts of this version get new keys, secrets and contacts"
    return f"{rule}, and {other_version(*names)}"
