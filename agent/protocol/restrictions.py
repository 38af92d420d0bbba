"""Defines restrictions, which forbid actions such as running programs on a node's machine. Pure.

For example, the node that `qd console` starts on an operator's machine runs no programs. Tables map each signed command
and RPC method to the kind of action (`Effect`) that it performs.

A restriction applies to every caller, whatever the role. It follows from how the node was started, and no command can
lift it. The node enforces its own restriction. It also publishes the restriction's name in its member record, so that
filters, jobs and daemon placement skip the node.
"""

import logging
from enum import Enum
from typing import NamedTuple

from discovery import member
from discovery.errors import Refused

logger = logging.getLogger(__name__)


class Effect(Enum):
    """A kind of action that a restricted node can refuse, such as running programs or writing files.

    The value completes the error message "The node doesn't …".
    """

    RUN_PROGRAMS = "run programs"
    WRITE_FILES = "write files"
    CONTROL_SERVICES = "control services"
    STOP_PROCESSES = "stop processes"
    OPEN_SSH = "open ssh sessions"
    FORWARD_SSH = "forward connections to its sshd"
    SHOW_LOGS = "show logs"
    SHOW_PROCESSES = "show processes"


class Restriction(NamedTuple):
    """The actions that a node refuses to perform, such as running programs, and the reason and advice shown to callers."""

    refused: frozenset[Effect]
    reason: str
    advice: str


CONSOLE = "console"
"""The restriction of the node that `qd console` starts. It runs as the operator, on the machine that has their keys."""
READ_ONLY = member.READ_ONLY
"""The restriction of `qd agent --read-only`, which monitors its host and changes nothing there."""

RESTRICTIONS: dict[str, Restriction] = {
    CONSOLE: Restriction(frozenset(Effect), "is the node of an operator's console", "select a host instead"),
    READ_ONLY: Restriction(
        frozenset(Effect) - {Effect.SHOW_LOGS, Effect.SHOW_PROCESSES, Effect.OPEN_SSH},
        "is read-only",
        "log in there with ssh, or change the mode with `qd deploy --no-read-only`",
    ),
}
"""All restrictions by name, which is also the code of their refusals. Each must include `RUN_PROGRAMS`, because other
nodes place no daemon on a node that has any restriction (`Record.runs_no_programs`)."""

VERB_EFFECTS: dict[str, Effect] = {
    "run": Effect.RUN_PROGRAMS,
    "copy": Effect.WRITE_FILES,
    "compare": Effect.WRITE_FILES,
    "start": Effect.CONTROL_SERVICES,
    "stop": Effect.CONTROL_SERVICES,
    "restart": Effect.CONTROL_SERVICES,
    "reload": Effect.CONTROL_SERVICES,
    "enable": Effect.CONTROL_SERVICES,
    "disable": Effect.CONTROL_SERVICES,
    "stop_process": Effect.STOP_PROCESSES,
}
"""The effect of each op on its target. tests/agent/protocol/test_restrictions.py lists the ops that have none."""

METHOD_EFFECTS: dict[str, Effect] = {
    "image_plan": Effect.RUN_PROGRAMS,
    "job_begin": Effect.RUN_PROGRAMS,
    "connect": Effect.FORWARD_SSH,
    "sshd": Effect.OPEN_SSH,
    "daemon_log": Effect.SHOW_LOGS,
    "service_log": Effect.SHOW_LOGS,
    "job_output": Effect.SHOW_LOGS,
    "own_processes": Effect.SHOW_PROCESSES,
}
"""The effect of each method on the node that it concerns. A node still forwards calls that concern another node.
tests/agent/protocol/test_restrictions.py lists the methods that have none."""


def allows(restriction: str | None, effect: Effect | None) -> bool:
    """Returns True if a node with the named restriction permits an action, such as running programs.

    Also returns True for an unknown restriction from a newer version. That is safe, because the restricted node does
    its own check.
    """
    known = RESTRICTIONS.get(restriction or "")
    return known is None or effect not in known.refused


def refusal_reason(node: str, restriction: str | None, effect: Effect | None) -> str:
    """Returns an error message if a node's restriction forbids an action, such as writing files; else ""."""
    if effect is None or restriction is None or allows(restriction, effect):
        return ""
    return f"{node} {RESTRICTIONS[restriction].reason}, and doesn't {effect.value}"


def require_allowed(node: str, restriction: str | None, effect: Effect | None) -> None:
    """Raises Refused if a node's restriction forbids an action, such as writing files.

    The error code is the name of the restriction.
    """
    reason = refusal_reason(node, restriction, effect)
    if restriction and reason:
        logger.debug("refused: %s", reason)
        raise Refused(restriction, f"{reason}; {RESTRICTIONS[restriction].advice}")
