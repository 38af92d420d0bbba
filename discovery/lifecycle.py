"""Node states: the seven states, the legal transitions, and the kinds of evidence for an absence.

`MOVES` is the only table of legal transitions; a test compares docs/internals/design.md with it.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import NamedTuple


class State(IntEnum):
    """State of a node. The number is sent on the wire; people and JSON see `.word`."""

    JOINING = 0
    ALIVE = 1
    DEGRADED = 2
    UPDATING = 3
    DRAINING = 4
    LEAVING = 5
    DEAD = 6

    @property
    def word(self) -> str:
        return self.name.lower()


class Actor(StrEnum):
    """Origin of a transition: the node itself, an operator's op, or observers (only to Dead)."""

    NODE = "node"
    OPERATOR = "operator"
    OBSERVER = "observer"


class Evidence(StrEnum):
    """Evidence for the absence of a node."""

    LEFT = "left"
    EXITED = "exited"
    SILENT = "silent"


class CauseCode(StrEnum):
    """Codes of the causes behind the reason that a node gives for its state."""

    DAEMON_DOWN = "daemon_down"
    DAEMON_UNHEALTHY = "daemon_unhealthy"
    MORE_DAEMONS = "more_daemons"
    DISK = "disk"
    MEMORY = "memory"
    LOOP = "loop"
    CPU = "cpu"
    OTHER = "other"
    CLOCK = "clock"
    SERVICE = "service"
    FILE_SYSTEM = "file_system"
    HARDWARE = "hardware"
    STOPPING = "stopping"
    DRAINED = "drained"


BUSY_CODES = frozenset({CauseCode.CPU, CauseCode.LOOP})
"""Causes that mean a high load, which passes by itself."""


class Cause(NamedTuple):
    """One cause of a node's state or trouble. Code decides by this, and people read the reason."""

    code: str
    """A `CauseCode`, or one of a later version."""
    detail: str = ""
    """Name of the daemon; for a clock, how wrong it is in words."""


THERE_BEFORE = "was there before this node"
"""Reason in a new node's first events about members that were there before it."""
EVIDENCE_TEXT = {
    Evidence.LEFT: "left",
    Evidence.EXITED: "process gone (or a firewall closed its port)",
    Evidence.SILENT: "no answer: the host is down, suspended or unreachable",
}

_J, _A, _D, _U, _R, _L, _X = State
MOVES: dict[tuple[State, State], Actor] = {
    (_J, _A): Actor.NODE,
    (_J, _D): Actor.NODE,
    (_J, _R): Actor.NODE,
    (_A, _D): Actor.NODE,
    (_D, _A): Actor.NODE,
    (_A, _R): Actor.OPERATOR,
    (_D, _R): Actor.OPERATOR,
    (_A, _U): Actor.OPERATOR,
    (_D, _U): Actor.OPERATOR,
    (_R, _U): Actor.OPERATOR,
    (_R, _A): Actor.OPERATOR,
    (_R, _D): Actor.OPERATOR,
    (_U, _J): Actor.NODE,
    (_U, _A): Actor.NODE,
    (_U, _D): Actor.NODE,
    (_U, _R): Actor.NODE,
    **{(s, _L): Actor.NODE for s in (_J, _A, _D, _U, _R)},
    **{(s, _X): Actor.OBSERVER for s in (_J, _A, _D, _U, _R, _L)},
    **{(_X, s): Actor.NODE for s in (_J, _A, _D, _U, _R, _L)},
}
"""Legal transitions, with their origin. From Updating back to Alive, Degraded or Draining is a failed update. From Dead
to any state needs a higher incarnation, which `swim` checks."""


def may_move(old: State, new: State) -> bool:
    """Returns True if a node may go from `old` to `new`. Staying in a state is no transition."""
    return (old, new) in MOVES
