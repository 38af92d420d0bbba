"""Enforces the size limit of the admin chain. Pure.

Records are never deleted, because new and returning hosts replay the chain from its start, and a record's hash covers
its spec. The committing node therefore refuses new records at the limit. Specs are refused earlier than other ops, so
that hosts can still be operated. Replicated records are always accepted, or the nodes would disagree.
"""

from agent.text.quantities import size_text
from discovery.errors import Refused

WARNING_SHARE = 0.8
SPECS_SHARE = 0.9
EXEMPT_VERBS = frozenset({"grant_operator", "revoke_operator", "rotate_key", "lock_out", "finish_lock_out"})
"""Verbs that ignore the size limit, because they are needed to recover from a stolen key or host."""
FIX_HINT = "raise the setting admin_chain_limit on all hosts"


def check_size_limit(verb: str, size: int, limit: int) -> None:
    """Raises Refused `chain_full` if `size`, the chain's size with the new record, exceeds the limit for this verb."""
    is_spec = verb == "apply"
    if verb not in EXEMPT_VERBS and size > limit * (SPECS_SHARE if is_spec else 1):
        noun = "specs" if is_spec else "commands"
        raise Refused(
            "chain_full",
            f"the admin chain is limited to {size_text(limit)} and has no room for more {noun}; {FIX_HINT}",
        )


def size_warning(size: int, limit: int) -> str | None:
    """Returns a warning message if the chain is nearly full."""
    if size < limit * WARNING_SHARE:
        return None
    return (
        f"the admin chain uses {size_text(size)} of {size_text(limit)}, and rejects new specs above "
        f"{SPECS_SHARE * 100:.0f} %; {FIX_HINT}"
    )
