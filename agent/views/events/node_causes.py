"""Reads the structured causes of a node's state, such as high CPU load or a crashing daemon, from its row."""

import re
from collections.abc import Collection

from discovery.lifecycle import BUSY_CODES, Cause, CauseCode
from discovery.text import clean
lazy from agent.protocol.lists.nodes import ListedNode

DAEMON_CODES = frozenset({CauseCode.DAEMON_DOWN, CauseCode.DAEMON_UNHEALTHY})
MARK_CODES = frozenset({CauseCode.CLOCK, CauseCode.SERVICE, CauseCode.FILE_SYSTEM, CauseCode.HARDWARE})
"""Causes that are reported without making the node degraded."""
CAUSES_MAX = 16
_SIMPLIFICATIONS = (
    (re.compile(r"\bloop late by \d+ ms or more for [\d.]+ s"), "slow to respond"),
    (re.compile(r"\bloop on time for [\d.]+ s"), "responds in time"),
    (re.compile(r"(?:[\w-]+\.)?\bconsole\.[0-9a-f]{6}\b"), "a console"),
    (re.compile(r"a console(?:, a console)+"), "consoles"),
    (re.compile(r"(?<= %) for [\d.]+ s\b"), ""),
    # The state lasts until the load is well below the threshold, so the current value may be lower.
    (re.compile(r"\bcpu over\b"), "cpu went over"),
)


def causes_of(node: ListedNode) -> tuple[Cause, ...]:
    """Returns the causes of a node's state. Unknown codes from newer versions are preserved."""
    if node.causes is None:
        return causes_in_reason(node.reason)
    return tuple(Cause(cause.code, cause.detail) for cause in node.causes[:CAUSES_MAX])


def causes_in_reason(reason: object) -> tuple[Cause, ...]:
    """Parses the causes of a node's state from the human-readable `reason`.

    This is needed for events, and for nodes whose gossip record had no room for the structured `causes`.
    """
    phrases = clean(reason).replace("; ", ", ").split(", ") if reason else ()
    return tuple(map(_parse_cause, phrases))


def _parse_cause(phrase: str) -> Cause:
    """Converts one phrase from the reason for a node's state to a `Cause`."""
    match phrase.split():
        case ["daemon", name, "crash-looping"]:
            return Cause(CauseCode.DAEMON_DOWN, name)
        case ["daemon", name, "unhealthy"]:
            return Cause(CauseCode.DAEMON_UNHEALTHY, name)
        case ["clock", *_]:
            return Cause(CauseCode.CLOCK, phrase)
        case ["drained"]:
            return Cause(CauseCode.DRAINED)
        case ["stopping" | "stopping:", *_]:
            return Cause(CauseCode.STOPPING)
        case ["cpu" | "loop" | "disk" | "memory" as code, *_]:
            return Cause(code)
        case [_, "failed"] | ["container" | "guest", _, "failed"] | [*_, "more", "failed"]:
            return Cause(CauseCode.SERVICE)
    return Cause(CauseCode.OTHER)


def plain_reason(reason: str) -> str:
    """Simplifies the reason for a node's state, for display. Scripts and filters use the original text.

    For example, event loop lag becomes `slow to respond`, and a generated console name becomes `a console`. A suffix
    such as `for 30 s` after a load threshold is removed, because it looks like the problem's duration.
    """
    for pattern, replacement in _SIMPLIFICATIONS:
        reason = pattern.sub(replacement, reason)
    return reason


def degrading_causes(causes: Collection[Cause]) -> list[Cause]:
    """Returns the causes that make a node degraded."""
    return [cause for cause in causes if cause.code not in MARK_CODES]


def only_busy(causes: Collection[Cause]) -> bool:
    """Returns True if there are causes, and all of them are high load."""
    return bool(causes) and all(cause.code in BUSY_CODES for cause in causes)
