"""Chooses the relays to try for a node that can't be dialled directly."""

from collections.abc import Callable, Iterable

from discovery.member import Member
from discovery.nat import public_hosts

RELAYING_KINDS = ("gateway", "console")
"""Kinds of nodes that are preferred as relays."""
PUBLIC_RELAYS = 3
OTHER_RELAYS = 3


def relays_among(members: Iterable[Member]) -> list[Member]:
    """Returns the running members that are preferred as relays: gateways first, then consoles, each sorted by id."""
    relays = [member for member in members if member.present and member.record.kind in RELAYING_KINDS]
    return sorted(relays, key=lambda member: (member.record.kind != "gateway", member.id))


def further_relays(
    members: Iterable[Member], target: Member, has_link: Callable[[int], bool]
) -> list[Member]:
    """Returns a few ordinary members that may be able to relay to the target, best first.

    Public hosts come first, because nodes behind NAT keep links to them. Members behind the target's NAT router can
    dial the target, and its neighbours by id keep links to it. `has_link(id)` returns True if this node already has a
    link to a member.
    """
    eligible = [
        member
        for member in members
        if member.present and member.id != target.id and member.record.kind not in RELAYING_KINDS
    ]
    public = public_hosts(eligible)[:PUBLIC_RELAYS]
    chosen = {member.id for member in public}
    others = sorted(
        (member for member in eligible if member.id not in chosen),
        key=lambda member: (
            not has_link(member.id),
            member.addr is None,
            member.record.outside != target.record.outside,
            abs(member.id - target.id),
        ),
    )
    return [*public, *others[:OTHER_RELAYS]]
