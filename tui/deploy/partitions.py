"""Decides which hosts have the current mesh key, if the hosts of a mesh don't all see each other. Does no I/O.

A host that missed a key rotation still accepts operators, and regards all other hosts as down. Comparing the keys'
generation numbers doesn't reliably identify such a host: an attacker with the old key can send it a new key with any
number. Records of rotations that an admin signed therefore take precedence.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from agent.core.lists.operators import ListedOperator
from discovery.errors import Refused

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Partition:
    """A group of nodes that can reach each other, with its members and key state as reported by one of them."""

    name: str
    """Name of the responding node."""
    id: str
    members: Collection[str]
    """Ids of the running nodes, including the responding node."""
    generation: int
    """Generation of the mesh key."""
    keys: Sequence[ListedOperator] = ()
    """The rows of `qd operators --all`."""
    own_keys: Mapping[str, str] = field(default_factory=dict)
    """Fingerprint of each host's own operator key, by node id."""
    stolen: Collection[str] = ()
    """Ids of the nodes that were locked out."""
    too_old: Collection[str] = ()
    """Ids of the running hosts that can't run beside this version."""
    rotations: Mapping[str, str | None] = field(default_factory=dict)
    """Fingerprint of the signer of each key rotation, by op id. Read only if the mesh has several partitions."""

    @property
    def revoked(self) -> set[str]:
        return {key.fingerprint for key in self.keys if key.revoked}

    def has_missed_rotation_of(self, other: Partition) -> bool:
        """Returns True if `other` has recorded a mesh key rotation that this partition hasn't.

        A rotation doesn't count if this partition has revoked the operator key that signed it.
        """
        revoked = self.revoked
        return any(
            op_id not in self.rotations and signer not in revoked for op_id, signer in other.rotations.items()
        )

    def is_behind(self, other: Partition) -> bool:
        """Returns True if this partition's mesh key is outdated compared with the key of `other`.

        The first difference decides: a node locked out as stolen, a missed key rotation, or a lower key generation
        number.
        """
        if self.id in other.stolen:
            return True
        if other.id in self.stolen:
            return False
        if self.has_missed_rotation_of(other):
            return True
        if other.has_missed_rotation_of(self):
            return False
        return self.generation < other.generation


def current_partition(partitions: Sequence[Partition]) -> Partition:
    """Returns the first partition whose mesh key no other partition has superseded.

    Raises Refused `other_key` if there is none.
    """
    for partition in partitions:
        newer = [other.name for other in partitions if other is not partition and partition.is_behind(other)]
        logger.debug("%s: key generation %d, behind %s", partition.name, partition.generation, newer)
        if not newer:
            return partition
    names = " and ".join(sorted(partition.name for partition in partitions))
    raise Refused(
        "other_key",
        f"{names}: each replaced the mesh key without the other, so the current key is unknown; run `qd undeploy` "
        "for the host whose key you didn't replace, and deploy it again",
    )
