"""Arguments of the commands that start and finish locking stolen machines out with a new mesh key.

`agent.mesh.access.lock_out` applies the commands.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

HOSTS_MAX = 750
"""Maximum number of hosts that stay in the mesh. Their ids have to fit into one signed message."""
STOLEN_MAX = 64

NodeId = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]


class LockOutArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    hosts: Annotated[tuple[NodeId, ...], Meta(min_length=1, max_length=HOSTS_MAX)]
    """The hosts that get the new mesh key."""
    stolen: Annotated[tuple[NodeId, ...], Meta(max_length=STOLEN_MAX)] = ()
    """The nodes that are never admitted again."""


class FinishLockOutArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    lock_out: Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
    """Id of the `lock_out` command."""
    generation: Annotated[int, Meta(ge=2, le=2**53, multiple_of=2)]
    """Generation of the new mesh key."""
