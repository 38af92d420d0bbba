"""Condition of a change: hosts undo it by themselves unless somebody confirms it in time."""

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
    """The argument `confirm` of an op."""

    id: str
    within_ms: int


def new_condition(within_ms: int) -> Condition:
    """Returns a condition with a new id, for all hosts of one command."""
    return {"id": base64.b32encode(os.urandom(5)).decode().lower(), "within_ms": within_ms}


def with_condition(fields: OpFields, condition: Condition | None) -> OpFields:
    """Returns the arguments of an op with a condition. They refuse `old_build` for a target that doesn't know conditions,
    so that nothing is sent there."""
    if condition is None:
        return fields

    def conditional(challenge: Challenge) -> Fields:
        if not supports(challenge, UNDOING):
            raise Refused("old_build", too_old("it", to="roll back a change automatically"))
        return {**(fields(challenge) if callable(fields) else fields), "confirm": condition}

    return conditional
