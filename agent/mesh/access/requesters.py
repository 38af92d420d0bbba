"""Determines the rights of a request's author, from the caller's login and the request's ticket."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from agent.mesh.access.authority import Authority
from agent.mesh.access.authorization import verify_sshsig
from agent.protocol.ops.message import higher_role, role_suffices
from agent.protocol.rights import FORWARDERS, OBSERVE, OP, OPERATE, role_of
from agent.protocol.tickets import KEY, NAMESPACE, Requester, Terms, Ticket
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.identity import id_text, node_id, verify
from discovery.links import Link
from discovery.wording import span_text

REAUTHORIZE_EVERY_S = 0.5


@dataclass
class Requesters:
    """Determines a request's rights from its login and its ticket: an operator's signed proof that they sent it."""

    node: int
    authority: Authority

    def identify(self, link: Link, params: Mapping[str, object]) -> Requester:
        """Returns the roles for a request. If its ticket (an operator's signature) is invalid, only the login counts."""
        login = link.login
        if login.kind == OP and not role_suffices(login.role, OPERATE):
            return Requester(login.role, problem=f"the login has {login.role}; ask an admin for the role")
        found = Requester(
            role=OBSERVE if login.kind in FORWARDERS else role_of(login),
            mesh_role=self._mesh_role(login.key_line, link) if login.kind == OP else OBSERVE,
        )
        if params.get(KEY) is None:
            return found
        try:
            ticket = msgspec.convert(params[KEY], Ticket, builtin_types=(bytes,))
            terms = msgspec.json.decode(ticket.terms, type=Terms)
        except msgspec.DecodeError:
            return found._replace(problem="the ticket is malformed")
        if login.kind not in FORWARDERS:
            found = found._replace(ticket=ticket)
        try:
            self._check_terms(terms, ticket, link)
            return self._with_signer(found, ticket, link)
        except Refused as error:
            return found._replace(problem=error.sentence)

    def _check_terms(self, terms: Terms, ticket: Ticket, link: Link) -> None:
        user = self.node
        if link.login.kind in FORWARDERS:
            data = ticket.countersigned_data(self.node)
            if not verify(ticket.via_pub, data, ticket.countersignature):
                raise Refused("bad_signature", "the ticket wasn't forwarded to this host")
            user = node_id(ticket.via_pub)
        if terms.via != id_text(user):
            raise Refused("wrong_target", "the ticket was signed for another node")
        late_ms = wall_ms() - terms.expires_at_ms
        if late_ms >= 0:
            problem = f"your signature expired {span_text(late_ms)} ago by this host's clock"
            raise Refused("expired", f"{problem}; correct the clocks, or connect to the host with --via")

    def _with_signer(self, found: Requester, ticket: Ticket, link: Link) -> Requester:
        signer = verify_sshsig(ticket.terms, ticket.signature, NAMESPACE)
        operator = self.authority.authorize_key(signer.blob, link.addr[0], wall_ms())
        operator.check_presence(getattr(signer, "flags", None))
        mesh_role = self._mesh_role(signer.line, link)
        return found._replace(
            role=higher_role(found.role or OBSERVE, operator.role),
            mesh_role=higher_role(found.mesh_role or OBSERVE, mesh_role),
            problem=f"{operator.comment} has {mesh_role} in the mesh",
            key_line=signer.line,
        )

    def _mesh_role(self, key_line: str, link: Link) -> str:
        role = self.authority.rights(key_line, link.addr[0], wall_ms())["mesh"]
        return higher_role(role or OBSERVE, OBSERVE)

    # A request may outlast its ticket, as `qd logs --follow` does, but not the role of the ticket's key.

    async def call_while_accepted[Result](self, work: Awaitable[Result], link: Link, key_line: str) -> Result:
        """Awaits `work`, but raises Refused as soon as the roles of the operator key `key_line` change."""
        with self._watch_roles(link, key_line) as changed:
            return await _unless_changed(work, changed)

    async def stream_while_accepted[Result](
        self, items: AsyncGenerator[Result], link: Link, key_line: str
    ) -> AsyncGenerator[Result]:
        """Yields the items of a stream, but raises Refused as soon as the roles of the operator key `key_line` change."""
        with self._watch_roles(link, key_line) as changed, contextlib.suppress(StopAsyncIteration):
            async with contextlib.aclosing(items):
                while True:
                    yield await _unless_changed(anext(items), changed)

    @contextlib.contextmanager
    def _watch_roles(self, link: Link, key_line: str) -> Iterator[asyncio.Task[None]]:
        before = self.authority.rights(key_line, link.addr[0], wall_ms())

        async def wait_for_change() -> None:
            while self.authority.rights(key_line, link.addr[0], wall_ms()) == before:  # noqa: ASYNC110
                await asyncio.sleep(REAUTHORIZE_EVERY_S)

        changed = asyncio.create_task(wait_for_change())
        try:
            yield changed
        finally:
            changed.cancel()


async def _unless_changed[Result](work: Awaitable[Result], changed: asyncio.Task[None]) -> Result:
    limit = asyncio.timeout(None)

    def interrupt(_: object) -> None:
        # The callback may already be scheduled when the work ends.
        with contextlib.suppress(RuntimeError):
            limit.reschedule(0)

    try:
        async with limit:
            changed.add_done_callback(interrupt)
            result = await work
    except TimeoutError:
        if not limit.expired():
            raise
    finally:
        changed.remove_done_callback(interrupt)
    if changed.done():
        raise Refused("role", "your key was revoked, or its role has changed")
    return result
