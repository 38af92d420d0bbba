"""Builds the `confirm` argument, with which hosts roll back a change unless an operator confirms it in time."""

from __future__ import annotations

import base64
import os
from typing import TYPE_CHECKING, TypedDict

from discovery.errors import Refused
from discovery.levels import UNDOING, supports, too_old

if TYPE_CHECKING:
    from agent.core.api.operations import Challenge
    from tui.keys.signers import Fields, OpFields


class Condition(TypedDict):
    """An operation's `confirm` argument: the id to confirm, and the time until the automatic rollback."""

    id: str
    within_ms: int


def new_condition(within_ms: int) -> Condition:
    """Returns the argument that makes hosts roll back a change unless it is confirmed within `within_ms`.

    It contains a new random id, which all hosts of one command share.
    """
    return {"id": base64.b32encode(os.urandom(5)).decode().lower(), "within_ms": within_ms}


def with_condition(fields: OpFields, condition: Condition | None) -> OpFields:
    """Adds the `confirm` argument to an operation's arguments, unless `condition` is None.

    The returned function raises Refused `old_build` for a target that can't roll back, so that nothing is sent to it.
    """
    if condition is None:
        return fields

    def conditional(challenge: Challenge) -> Fields:
        if not supports(challenge, UNDOING):
            raise Refused("old_build", too_old("it", to="roll back a change automatically"))
        return {**(fields(challenge) if callable(fields) else fields), "confirm": condition}

    return conditional
