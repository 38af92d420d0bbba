"""Builds the `confirm` argument, with which hosts roll back a change unless an operator confirms it in time."""

import base64
import os
from typing import TypedDict

lazy from tui.keys.signers import Fields


class Condition(TypedDict):
    """An operation's `confirm` argument: the id to confirm, and the time until the automatic rollback."""

    id: str
    within_ms: int


def new_condition(within_ms: int) -> Condition:
    """Returns the argument that makes hosts roll back a change unless it is confirmed within `within_ms`.

    It contains a new random id, which all hosts of one command share.
    """
    return {"id": base64.b32encode(os.urandom(5)).decode().lower(), "within_ms": within_ms}


def with_condition(fields: Fields, condition: Condition | None) -> Fields:
    """Adds the `confirm` argument to an operation's arguments, unless `condition` is None."""
    return fields if condition is None else {**fields, "confirm": condition}
