"""Merges the access sets of several hosts, of which some may be a thief's. Pure.

A set refuses the records of a key that it knows as revoked, but never drops a record. The order of a merge therefore
decides whether a thief's removals count, and must not depend on which host has answered first.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import permutations

from agent.chain.admin.access_set import AccessSet
from discovery.errors import Refused


def merge_sides(sides: Mapping[str, AccessSet]) -> AccessSet:
    """Returns the union of the sets, without the records that one of them refuses.

    `sides` has this machine's set, extended with each host's records, by host name. Raises Refused `unverified` if
    every order would store a record that a host refuses, as after mutual revocations.
    """
    refused_ids = set()
    for side, other in permutations(sides.values(), 2):
        refused_ids |= {record.id for record in other.records} - side.merged(other.records).access.ids
    for merged, *others in permutations(sides.values()):
        for other in others:
            merged = merged.merged(other.records).access
        if refused_ids.isdisjoint(merged.ids):
            return merged
    raise Refused(
        "unverified",
        f"{', '.join(sorted(sides))}: disagree about the mesh's admins, because two keys have revoked each other; "
        "choose a host that you trust with --via HOST",
    )
