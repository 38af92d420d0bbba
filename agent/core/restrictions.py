"""Declares what each op and method does to a node's machine, and which of these effects a restricted node refuses.

A restriction applies to every caller, whatever the role. It follows from how the node was started, and no command can
lift it. The node enforces its own restriction, and publishes the name in its member record, so that filters, jobs and the
placement of daemons skip the node. Pure.
"""

from __future__ import annotations

import logging
from enum import Enum
from typing import NamedTuple

from discovery.errors import Refused

logger = logging.getLogger(__name__)


class Effect(Enum):
    """An effect on the machine of a node. The value completes the sentence "The node doesn't …"."""

    RUN_PROGRAMS = "run programs"
    WRITE_FILES = "write files"
    CONTROL_SERVICES = "control services"
    OPEN_SSH = "open ssh sessions"
    PROBE = "probe addresses"
    SHOW_LOGS = "show logs"
    SHOW_PROCESSES = "show processes"
    SHOW_FILE_NAMES = "show file names"


class Restriction(NamedTuple):
    """The effects that a node refuses, and the reason that a refusal gives."""

    refused: frozenset[Effect]
    reason: str


CONSOLE = "console"
"""The restriction of the node that `qd console` starts. It runs as the operator, on the machine that has their keys."""

RESTRICTIONS: dict[str, Restriction] = {
    CONSOLE: Restriction(frozenset(Effect), "is the node of an operator's console"),
}
"""All restrictions by name, which is also the code of their refusals. Each must include `RUN_PROGRAMS`, because other
nodes place no daemon on a node that has any restriction (`Record.runs_no_programs`)."""

VERB_EFFECTS: dict[str, Effect] = {
    "run": Effect.RUN_PROGRAMS,
    "copy": Effect.WRITE_FILES,
    "start": Effect.CONTROL_SERVICES,
    "stop": Effect.CONTROL_SERVICES,
    "restart": Effect.CONTROL_SERVICES,
}
"""The effect of each op on its target. tests/agent/core/test_restrictions.py lists the ops that have none."""

METHOD_EFFECTS: dict[str, Effect] = {
    "job_begin": Effect.RUN_PROGRAMS,
    "connect": Effect.OPEN_SSH,
    "sshd": Effect.OPEN_SSH,
    "own_reach": Effect.PROBE,
    "own_suggestions": Effect.PROBE,
    "daemon_log": Effect.SHOW_LOGS,
    "service_log": Effect.SHOW_LOGS,
    "job_output": Effect.SHOW_LOGS,
    "own_processes": Effect.SHOW_PROCESSES,
    "own_du": Effect.SHOW_FILE_NAMES,
}
"""The effect of each method on the node that it concerns. A node still forwards calls that concern another node.
tests/agent/core/test_restrictions.py lists the methods that have none."""


def allows(restriction: str | None, effect: Effect | None) -> bool:
    """Returns True unless a node with this restriction refuses the effect.

    A restriction of a newer version allows everything here: the node itself still refuses.
    """
    known = RESTRICTIONS.get(restriction or "")
    return known is None or effect not in known.refused


def refusal_reason(node: str, restriction: str, effect: Effect | None) -> str:
    """Returns why the named node refuses the effect, or an empty string if it allows the effect."""
    if effect is None or allows(restriction, effect):
        return ""
    return f"{node} {RESTRICTIONS[restriction].reason}, and doesn't {effect.value}"


def require_allowed(node: str, restriction: str, effect: Effect | None) -> None:
    """Raises Refused, with the restriction as its code, if the named node refuses the effect."""
    reason = refusal_reason(node, restriction, effect)
    if reason:
        logger.debug("refused: %s", reason)
        raise Refused(restriction, f"{reason}; select a host instead")
