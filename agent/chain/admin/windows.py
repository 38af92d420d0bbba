"""The admin record with which a host starts a scheduled patch window (`[[patch]]` in the spec). Pure."""

import hashlib

import msgspec

from agent.protocol.ops.job_args import JobArgs, Window
from agent.protocol.ops.message import new_ulid

WINDOW = "window"
"""The verb of the admin record that starts a patch window."""


class WindowRecord(msgspec.Struct, frozen=True):
    spec: str
    """Op id of the spec that defines the window."""
    window: Window
    args: JobArgs


def window_id(name: str, start_ms: int) -> str:
    """Returns the job id for one occurrence of a scheduled patch window. All hosts compute the same id."""
    return new_ulid(start_ms, hashlib.sha256(f"{name} {start_ms}".encode()).digest()[:10])
