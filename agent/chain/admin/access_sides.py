"""Merges the access sets of several hosts, of which some may be a thief's. Pure.

A set refuses the records of a key that it knows as revoked, but never drops a record. The order of a merge therefore
decides whether a thief's removals count, and must not depend on which host has answered first.
"""

from collections.abc import Mapping
from itertools import permutations

from agent.chain.admin.access_set import AccessSet
from discovery.errors import Refused


def merge_sides(sides: Mapping[str, AccessSet]) -> AccessSet:
    """Merges the access records of several hosts, omitting each record that one of the hosts refuses.

    `sides` maps each host name to this machine's records merged with that host's. Raises Refused `unverified` if every
    merge order would store a record that a host refuses, as happens when two keys have revoked each other.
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
