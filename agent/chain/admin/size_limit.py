"""The limit of the admin chain's size. Pure.

No record of this chain is ever deleted: a host that is new or was away folds it from the first record on, and the hash of a
record covers its spec. So the node that would commit a record refuses it at the limit. Specs are refused earlier than other
commands, so that hosts can still be operated. Records of other nodes are always taken, or the nodes would disagree.
"""

from __future__ import annotations

from agent.core.quantities import size_text
from discovery.errors import Refused

WARNING_SHARE, SPECS_SHARE = 0.8, 0.9
AFTER_THEFT = frozenset({"grant_operator", "revoke_operator", "rotate_key", "lock_out", "finish_lock_out"})
"""Verbs that are never refused for lack of room."""
CURE = "raise the setting admin_chain_limit on all hosts"


def check_room(verb: str, size: int, limit: int) -> None:
    """Refused `chain_full` if a record of this verb may not bring the chain to `size` bytes."""
    is_spec = verb == "apply"
    if verb not in AFTER_THEFT and size > limit * (SPECS_SHARE if is_spec else 1):
        what = "specs" if is_spec else "commands"
        raise Refused(
            "chain_full",
            f"the admin chain is limited to {size_text(limit)} and has no room for more {what}; {CURE}",
        )


def size_warning(size: int, limit: int) -> str | None:
    """Returns a line for people if the chain is nearly full."""
    if size < limit * WARNING_SHARE:
        return None
    return (
        f"the admin chain uses {size_text(size)} of {size_text(limit)}, and rejects new specs above "
        f"{SPECS_SHARE * 100:.0f} %; {CURE}"
    )
