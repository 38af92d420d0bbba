"""Defines tickets, which prove to a host that an operator asked for its logs, processes or other private data.

`qd` signs a ticket for the one agent that it is connected to, and adds it to each request that needs it. That agent
countersigns the ticket for each host to which it forwards the request, so no other node can reuse it.
"""

from contextvars import ContextVar
from typing import NamedTuple, cast

import msgspec

from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import OBSERVE, RIGHTS
from discovery.errors import Refused
from discovery.identity import Identity, id_text
from discovery.member import Member
from discovery.rpc import Declaration, to_wire
from discovery.time_units import MINUTE_MS
from discovery.wording import with_advice

KEY = "ticket"
"""The request key of the ticket. Its value is None if `qd` has no operator key."""
NAMESPACE = "quarterdeck-read"
LIFETIME_MS = 15 * MINUTE_MS


class Terms(msgspec.Struct, frozen=True):
    """The part of a ticket that the operator signs: the agent that may use the ticket, and the expiry time."""

    via: str
    """Id of the only node that may use the ticket."""
    expires_at_ms: int


class Ticket(msgspec.Struct, frozen=True):
    terms: bytes
    """`Terms` as JSON."""
    signature: str
    via_pub: bytes = b""
    countersignature: bytes = b""
    """The signature of `countersigned_data` by the forwarding node, whose key is `via_pub`."""

    def countersigned_data(self, target: int) -> bytes:
        return f"{NAMESPACE} for {id_text(target)} ".encode() + self.terms


class Requester(NamedTuple):
    """The rights of the current request's original sender, even if another node forwarded the request."""

    role: str | None = OBSERVE
    """The role for this host's own data."""
    mesh_role: str | None = OBSERVE
    """The role for the data of other hosts. Only an operator of the mesh has more than `observe`."""
    ticket: Ticket | None = None
    """The ticket that came with the request, even if this host doesn't accept its key."""
    problem: str = ""
    """The reason why the ticket gives no higher role."""
    key_line: str = ""
    """The key that signed the ticket, if this host accepts it."""

    def require(self, needed: str) -> None:
        """Raises Refused unless the requester has the role `needed` on this host."""
        if not role_suffices(self.role, needed):
            raise self.refusal(needed)

    def require_for_others(self, needed: str) -> None:
        """Raises Refused unless the requester is an operator of the mesh with the role `needed`."""
        if not role_suffices(self.mesh_role, needed):
            raise self.refusal(needed)

    def refusal(self, needed: str) -> Refused:
        problem = self.problem or "no operator's key has signed the request"
        advice = "run qd with the key of an operator of the mesh, or log in with `ssh -A`"
        return Refused("role", with_advice(f"this needs role {needed}, and {problem}", advice))


_NOBODY = Requester()
requester = ContextVar("requester", default=_NOBODY)
"""Set by `Guard` for each request. An agent's own background work only observes other hosts."""


def with_ticket[Request, Response](
    identity: Identity, target: Member, method: Declaration[Request, Response], request: Request
) -> Request:
    """Adds the operator's ticket (the signed proof of their role) to a request that this node forwards to `target`.

    The ticket is countersigned for `target`, and added only if the method can use one.
    """
    right = RIGHTS.get(method.name)
    if right is None or right.operator is None:
        return request
    params = cast("dict[str, object]", to_wire(request))
    if right.operator(params) is None:
        return request

    ticket = requester.get().ticket
    if ticket is not None:
        countersignature = identity.sign(ticket.countersigned_data(target.id))
        ticket = msgspec.structs.replace(ticket, via_pub=identity.pub, countersignature=countersignature)
    return cast("Request", {**params, KEY: to_wire(ticket)})
