"""Node states: the seven states, the legal transitions, and the kinds of evidence for an absence.

`TRANSITIONS` is the only table of legal transitions; a test compares docs/internals/design.md with it.
"""

from enum import IntEnum, StrEnum
from typing import NamedTuple


class State(IntEnum):
    """State of a node. The wire format uses the number, and output and JSON use `.word`."""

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
    """The party that changes a node's state: the node itself, an operator, or other nodes that declare it dead."""

    NODE = "node"
    OPERATOR = "operator"
    OBSERVER = "observer"


class Evidence(StrEnum):
    """How a node disappeared: it left gracefully, its process exited, or it stopped responding."""

    LEFT = "left"
    EXITED = "exited"
    SILENT = "silent"


class CauseCode(StrEnum):
    """Machine-readable reasons for a node's state."""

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
"""Causes that indicate temporary high load."""


class Cause(NamedTuple):
    """One machine-readable cause of a node's state or problem. `Record.reason` is the text for users."""

    code: str
    """A `CauseCode`, or one of a later version."""
    detail: str = ""
    """The daemon's name, or for a clock problem a description of the offset."""


THERE_BEFORE = "was there before this node"
"""Reason in a new node's first events about members that were there before it."""
EVIDENCE_TEXT = {
    Evidence.LEFT: "left",
    Evidence.EXITED: "process gone (or a firewall closed its port)",
    Evidence.SILENT: "no answer: the host is down, suspended or unreachable",
}

_SERVING = (State.ALIVE, State.DEGRADED)
_STARTED = (*_SERVING, State.DRAINING)
_PRESENT = (State.JOINING, State.ALIVE, State.DEGRADED, State.UPDATING, State.DRAINING)
TRANSITIONS: dict[tuple[State, State], Actor] = {
    **{(State.JOINING, new): Actor.NODE for new in _STARTED},
    (State.ALIVE, State.DEGRADED): Actor.NODE,
    (State.DEGRADED, State.ALIVE): Actor.NODE,
    **{(old, State.DRAINING): Actor.OPERATOR for old in _SERVING},
    **{(old, State.UPDATING): Actor.OPERATOR for old in _STARTED},
    **{(State.DRAINING, new): Actor.OPERATOR for new in _SERVING},
    **{(State.UPDATING, new): Actor.NODE for new in (State.JOINING, *_STARTED)},
    **{(old, State.LEAVING): Actor.NODE for old in _PRESENT},
    **{(old, State.DEAD): Actor.OBSERVER for old in (*_PRESENT, State.LEAVING)},
    **{(State.DEAD, new): Actor.NODE for new in (*_PRESENT, State.LEAVING)},
}
"""Legal transitions, with their origin.

From Updating back to Alive, Degraded or Draining is a failed update. From Dead to any state needs a higher incarnation,
which `swim` checks.
"""


def can_transition(old: State, new: State) -> bool:
    """Returns True if a node may go from `old` to `new`. Staying in a state is no transition."""
    return (old, new) in TRANSITIONS
