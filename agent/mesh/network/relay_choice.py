"""Chooses the nodes through which a target is tried, when it can't be dialled."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from discovery.levels import RELAYING, supports
from discovery.member import Member
from discovery.nat import public_hosts

RELAYING_KINDS = ("gateway", "console")
"""Kinds of nodes that relay in every version."""
PUBLIC_RELAYS = 3
OTHER_RELAYS = 3


def relays_among(members: Iterable[Member], publisher: int | None = None) -> list[Member]:
    """Returns the members that are asked to relay first: gateways by id, then consoles by id. The mesh's publisher comes
    first of its kind."""
    relays = [m for m in members if m.present and m.record.kind in RELAYING_KINDS]
    return sorted(relays, key=lambda m: (m.record.kind != "gateway", m.id != publisher, m.id))


def further_relays(
    members: Iterable[Member], target: Member, has_link: Callable[[int], bool]
) -> list[Member]:
    """Returns a few members of other kinds that may have a link to the target, best first.

    Nodes behind NAT keep links to the first public hosts. Of the others, those behind the target's router can dial it, and
    its neighbours by id are its sentinels. `has_link(id)` says that this node can ask a member without dialling.
    """
    able = [
        member
        for member in members
        if member.present
        and member.id != target.id
        and member.record.kind not in RELAYING_KINDS
        and supports(member.record, RELAYING)
    ]
    public = public_hosts(able)[:PUBLIC_RELAYS]
    chosen = {member.id for member in public}
    others = sorted(
        (member for member in able if member.id not in chosen),
        key=lambda member: (
            not has_link(member.id),
            member.addr is None,
            member.record.outside != target.record.outside,
            abs(member.id - target.id),
        ),
    )
    return [*public, *others[:OTHER_RELAYS]]
