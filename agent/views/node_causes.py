"""Reads the causes behind the reason of a node from its row."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from agent.core.safe_text import clean
from discovery.lifecycle import BUSY_CODES, Cause, CauseCode

if TYPE_CHECKING:
    from agent.core.api.lists import Row

DAEMON_CODES = frozenset({CauseCode.DAEMON_DOWN, CauseCode.DAEMON_UNHEALTHY})
MARK_CODES = frozenset({CauseCode.CLOCK, CauseCode.SERVICE, CauseCode.FILE_SYSTEM, CauseCode.HARDWARE})
"""Causes that leave the state of a node as it is."""
CAUSES_MAX = 16
_PLAIN_WORDS = (
    (re.compile(r"\bloop late by \d+ ms or more for [\d.]+ s"), "slow to respond"),
    (re.compile(r"\bloop on time for [\d.]+ s"), "responds in time"),
    (re.compile(r"(?:[\w-]+\.)?\bconsole\.[0-9a-f]{6}\b"), "a console"),
    (re.compile(r"a console(?:, a console)+"), "consoles"),
    (re.compile(r"(?<= %) for [\d.]+ s\b"), ""),
    # The state lasts until the load is well below the threshold, so the current value may be lower.
    (re.compile(r"\bcpu over\b"), "cpu went over"),
)


def causes_of(row: Row) -> tuple[Cause, ...]:
    """Returns the causes in the row of a node. Codes of later versions are kept as they are."""
    given = row.get("causes")
    if isinstance(given, list):
        found = (each for each in given[:CAUSES_MAX] if isinstance(each, Mapping))
        return tuple(Cause(clean(each.get("code")), clean(each.get("detail"))) for each in found)
    return causes_in_reason(row.get("reason"))


def causes_in_reason(reason: object) -> tuple[Cause, ...]:
    """Parses the causes from the text of a reason, for events and rows that have no `causes`."""
    phrases = clean(reason).replace("; ", ", ").split(", ") if reason else ()
    return tuple(map(_released_cause, phrases))


def _released_cause(phrase: str) -> Cause:
    """Returns the cause of a phrase of 0.1.0 to 0.3.0, which send no causes, and whose wording can't change any more."""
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
        case [_, "failed"] | ["container", _, "failed"] | [*_, "more", "failed"]:
            return Cause(CauseCode.SERVICE)
    return Cause(CauseCode.OTHER)


def plain_reason(reason: str) -> str:
    """Returns a node's reason for people: without the agent's loop, the names of consoles, and the time after which a
    load counts, which reads like its duration. Scripts and filters get the reason as the node words it."""
    for pattern, words in _PLAIN_WORDS:
        reason = pattern.sub(words, reason)
    return reason


def ailments(causes: Collection[Cause]) -> list[Cause]:
    """Returns the causes that make a node degraded."""
    return [cause for cause in causes if cause.code not in MARK_CODES]


def only_busy(causes: Collection[Cause]) -> bool:
    """Returns True if a node has no other trouble than much to do."""
    return bool(causes) and all(cause.code in BUSY_CODES for cause in causes)
