"""Decides who may log in to this node, by the key of the new connection, and reports refused logins."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from agent.context.node_context import NodeContext
from agent.core.ops.message import role_suffices
from agent.mesh.access.authority import Authority
from agent.mesh.admission.invitations import Invitations
from agent.mesh.federation.federation import Federation
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.ssh_join import SshJoin
from agent.process.event_log import wall_ms
from agent.process.home import read_identity
from agent.process.home.own_keys import file_version
from agent.process.tasks import PEER_ERRORS, Tasks
from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError, Refused
from discovery.identity import node_id, openssh_blob, openssh_pub
from discovery.links import VISITOR, Link, Login, StockSession, VisitHandler
from discovery.links.limits import LoginKind, Role
from discovery.member import Addr, Member, addr_text
from discovery.sshkey import fingerprint
from discovery.swim import Swim

if TYPE_CHECKING:
    from agent.exec.ssh_console.ssh_console import SshConsole

LOGINS_LOGGED_A_MINUTE = 30
REPEATS_COUNTED_FOR_S = 3_600.0
"""Time in which further refusals like a reported one are only counted. Their number is one event at its end."""
INTRODUCED_WITHIN_S = 10.0
"""Time in which gossip reports a member that has logged in before."""
UNKNOWN_NODES_MAX = 1_000
JUDGED_EVERY_S = 0.5
"""Interval at which logins whose right can be revoked are checked again."""


class LinkAuth:
    """Answers the listener's questions: may this key log in, which connections to keep. Counts refused logins."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        *,
        connections: ConnectionPool,
        federation: Federation,
        authority: Authority,
        invitations: Invitations,
        ssh_join: SshJoin,
    ) -> None:
        self._context = context
        self._swim = swim
        self._connections = connections
        self._federation = federation
        self._authority = authority
        self._invitations = invitations
        self._ssh_join = ssh_join
        self._refused: deque[float] = deque()
        self._repeats: dict[tuple[str, str, str | None], int] = {}
        """Refusals since the last event, by code, host and key."""
        self._unknown_nodes: dict[str, int] = {}
        """Ids of nodes that logged in before gossip had reported them, by the fingerprint of their key."""
        self._unlisted_meshes = BoundedDict[str, bytes](UNKNOWN_NODES_MAX)
        """Keys of meshes that asked for the rows of this one without being authorized, by fingerprint."""
        self.routine_refusals: Counter[str] = Counter()
        """Refusals of known nodes and meshes, by code. They are part of normal operation, and no cause for a warning."""
        self._tasks = Tasks("links", PEER_ERRORS)
        self.own_calls = 0
        """Connections that logged in with this node's own key: from itself, or from a copy of its disk."""
        self._visitors: SshConsole | None = None
        self._client_key_version: object = ()
        self._client_key: bytes | None = None
        self._client_pub()

    def _client_pub(self) -> bytes | None:
        """Returns the key with which commands of this home log in, if the home has one. A replaced key stops working at
        once."""
        path = self._context.home.client_key_file
        version = file_version(path)
        if version != self._client_key_version:
            self._client_key_version = version
            try:
                self._client_key = read_identity(path, "client key").pub
            except LocalError as error:
                self._client_key = None
                self._context.events.emit("login.refused", reason=str(error))
        return self._client_key

    def authorise(self, key_line: str, username: str, peer: Addr) -> Login | None:
        """A member, the home's own client, an operator, a newcomer with an invitation, a listed mesh, or a member of
        the backbone; None for everybody else. Refused for an operator's key that may not be used now."""
        pub = openssh_pub(key_line)
        print_ = fingerprint(openssh_blob(key_line))
        if username in ("op", VISITOR):
            try:
                operator = self._authority.judge(key_line, peer[0], wall_ms())
            except Refused as error:
                if error.code == "unknown_key":
                    return None
                raise
            role = cast("Role", operator.role)
            needs = operator.verify_required, operator.touch_required
            return Login("op", None, pub, print_, role, key_line, *needs, operator.without)
        if pub is None:
            return None
        if username == "member":
            self.own_calls += pub == self._context.identity.pub
            return self._member("member", self._swim.members.get(node_id(pub)), pub, key_line)
        if username == "backbone":
            return self._member("backbone", self._federation.backbone.member(node_id(pub)), pub, key_line)
        if username == "home" and pub == self._client_pub():
            return Login("home", None, pub, print_, None, key_line)
        if username == "join" and self._invitations.admits_key(pub, peer):
            return Login("join", None, pub, print_, None, key_line)
        if username == "knock" and self._ssh_join.accepts_key(pub):
            return Login("knock", None, pub, print_, None, key_line)
        if username == "mesh":
            listed = self._federation.authorized_meshes.role_of(key_line, pub, peer[0], wall_ms())
            if listed is None:
                self._unlisted_meshes[print_] = pub
                return None
            return Login("mesh", None, pub, print_, listed, key_line)
        return None

    def _member(self, kind: LoginKind, member: Member | None, pub: bytes, key_line: str) -> Login | None:
        print_ = fingerprint(openssh_blob(key_line))
        if member is None or member.record.pub != pub:
            if len(self._unknown_nodes) >= UNKNOWN_NODES_MAX:
                self._unknown_nodes.clear()
            self._unknown_nodes[print_] = node_id(pub)
            return None
        return Login(kind, member.id, pub, print_, None, key_line)

    def opened(self, link: Link) -> None:
        """Keeps the links of members, which serve both ways; whose right can be taken is looked after."""
        if link.login.kind == "member":
            self._connections.add_link(link)
        elif link.login.kind == "backbone":
            self._federation.backbone.add_link(link)
        elif link.login.kind in ("op", "mesh", "home"):
            watch = asyncio.get_running_loop().create_task(self._watch(link))

            def unwatch() -> None:
                watch.cancel()

            link.on_close(unwatch)

    def receive(self, visit: StockSession) -> VisitHandler:
        """Serves an operator who comes with a stock ssh; what that takes is loaded for the first one. Refused `role` for a
        key that may only append."""
        if not role_suffices(visit.login.role, "observe"):
            raise Refused("role", f"this needs role observe, and the key has {visit.login.role}")
        if self._visitors is None:
            from agent.exec.ssh_console.ssh_console import SshConsole

            self._visitors = SshConsole(self._context, self._taken)
        return self._visitors.start_session(visit)

    async def close(self) -> None:
        """Ends the sessions of stock ssh clients."""
        await self._tasks.close()
        if self._visitors is not None:
            await self._visitors.close()

    async def _watch(self, link: Link) -> None:
        """Ends the link of an operator, or of another mesh, as soon as it would be let in no longer, or otherwise."""
        while True:
            await asyncio.sleep(JUDGED_EVERY_S)
            if (why := self._taken(link)) is not None:
                link.close_refused(why)
                return

    def _taken(self, who: Link | StockSession) -> Refused | None:
        """Why the right of a login is no longer what it was; None while it is."""
        login = who.login
        try:
            now = self.authorise(login.key_line, login.kind, who.addr)
        except Refused as error:
            return error
        if now is None:
            return Refused("unknown_key", "this key is no longer listed")
        return (
            None if now.role == login.role else Refused("role", f"its role is now {now.role}; log in again")
        )

    def refused(self, code: str, addr: Addr, print_: str | None) -> None:
        """Reports a connection that became no link. All are counted elsewhere."""
        node = self._unknown_nodes.get(print_ or "")
        mesh_key = self._unlisted_meshes.get(print_ or "")
        if node is not None:
            is_known = partial(self._knows_node, node)
        elif code == "closed_early":
            return
        elif mesh_key is not None:
            # Every mesh on the backbone asks for the rows, and makes do with the counts if it is refused.
            is_known = partial(self._federation.knows_mesh_key, mesh_key)
        else:
            self._report(code, addr, print_)
            return
        self.routine_refusals[code] += 1
        self._tasks.spawn(self._report_stranger(is_known, code, addr, print_))

    def _knows_node(self, node: int) -> bool:
        return node == self._context.id or self._federation.knows(node)

    async def _report_stranger(
        self, is_known: Callable[[], bool], code: str, addr: Addr, print_: str | None
    ) -> None:
        """Reports a refused node or mesh, unless gossip soon introduces it. After a start the other nodes log in before
        this one knows them, and it may call itself at an earlier address."""
        await asyncio.sleep(INTRODUCED_WITHIN_S)
        if not is_known():
            self.routine_refusals[code] -= 1
            self._report(code, addr, print_)

    def _report(self, code: str, addr: Addr, print_: str | None) -> None:
        """Reports a refused connection, at most LOGINS_LOGGED_A_MINUTE times; counts it if it repeats a reported one."""
        same = (code, addr[0], print_)
        if same in self._repeats:
            self._repeats[same] += 1
            return
        now = time.monotonic()
        while self._refused and self._refused[0] < now - 60:
            self._refused.popleft()
        if len(self._refused) < LOGINS_LOGGED_A_MINUTE:
            self._refused.append(now)
            self._context.events.emit("login.refused", reason=code, addr=addr_text(addr), key=print_)
            self._repeats[same] = 0
            self._tasks.spawn(self._report_repeats(code, addr, print_))

    async def _report_repeats(self, code: str, addr: Addr, print_: str | None) -> None:
        """Reports the number of repeated refusals after each period, until one has none."""
        same = (code, addr[0], print_)
        while True:
            await asyncio.sleep(REPEATS_COUNTED_FOR_S)
            if not (count := self._repeats.pop(same)):
                return
            self._repeats[same] = 0
            self._context.events.emit(
                "login.refused", reason=code, addr=addr_text(addr), key=print_, count=count
            )
