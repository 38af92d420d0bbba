"""Authorizes SSH logins to this node by their public key, and reports refused logins."""

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import cast

from agent.context.node_context import NodeContext
from agent.mesh.access.authority import Authority
from agent.mesh.admission.invitations import Invitations
from agent.mesh.admission.node_access import NodeAccess
from agent.mesh.federation.federation import Federation
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.ssh_join import SshJoin
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import NODE
from agent.system.home import read_identity
from agent.system.home.own_keys import file_version
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from agent.system.runtime.ticker import tick_unless_quiet
from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError, Refused
from discovery.identity import id_text, node_id, openssh_blob, openssh_pub
from discovery.links import OPERATOR_USERNAME, Link, Login, SessionHandler, StockSession
from discovery.links.key_proof import MISSING_PROOF, WRONG_PROOF
from discovery.links.limits import LoginKind, Role
from discovery.member import Addr, Member, addr_text
from discovery.sshkey import fingerprint
from discovery.swim import Swim
from discovery.time_units import HOUR_S, MINUTE_S
lazy from agent.exec.ssh_console.ssh_console import SshConsole

logger = logging.getLogger(__name__)

REPORTS_PER_MINUTE = 30
REPEATS_COUNTED_FOR_S = HOUR_S
"""Period during which repeats of a reported refusal are only counted. One event then reports the count."""
INTRODUCED_WITHIN_S = 10.0
"""Time allowed for gossip to announce an unknown node or mesh, before its refused login is reported."""
UNKNOWN_NODES_MAX = 1_000
REAUTHORIZE_EVERY_S = 0.5
QUIET_REAUTHORIZE_EVERY_S = 2.5
"""Any change of access ends the quiet at once, so this delays only the end of a key that expires."""
"""Interval at which open links are authorized again, so that a revoked key loses its access."""
RESPONSE_WAIT_S = 10.0


@dataclass
class LinkAuth:
    """The SSH listener's callbacks: authorizes logins, closes links whose key was revoked, and reports refusals."""

    context: NodeContext
    swim: Swim
    connections: ConnectionPool
    federation: Federation
    authority: Authority
    invitations: Invitations
    ssh_join: SshJoin
    access: NodeAccess

    def __post_init__(self) -> None:
        self._report_times: deque[float] = deque()
        self._repeats: dict[tuple[str, str, str | None], int] = {}
        """Refusals since the last event, by code, host and key."""
        self._unknown_nodes: dict[str, int] = {}
        """Ids of nodes that logged in before gossip had reported them, by the fingerprint of their key."""
        self._unlisted_meshes = BoundedDict[str, bytes](UNKNOWN_NODES_MAX)
        """Public keys of unauthorized meshes that tried to log in, by fingerprint."""
        self._backbone_callers = BoundedDict[str, bool](UNKNOWN_NODES_MAX)
        """Fingerprints of the keys that have just tried a backbone login while this node isn't in the backbone pool."""
        self.routine_refusals: Counter[str] = Counter()
        """Refusals of known nodes and meshes, by code. They are part of normal operation, and no cause for a warning."""
        self._tasks = Tasks("links", PEER_ERRORS)
        self.own_calls = 0
        """Connections that logged in with this node's own key: from itself, or from a copy of its disk."""
        self._ssh_console: SshConsole | None = None
        self._client_key_version: object = ()
        self._client_key: bytes | None = None
        self._client_pub()

    def _client_pub(self) -> bytes | None:
        """Returns the public key with which local `qd` commands log in, or None if it can't be read.

        The file is read again whenever it changes, so a replaced key stops working immediately.
        """
        path = self.context.home.client_key_file
        version = file_version(path)
        if version != self._client_key_version:
            self._client_key_version = version
            try:
                self._client_key = read_identity(path, "client key").pub
            except LocalError as error:
                self._client_key = None
                self.context.events.emit("login.refused", reason=str(error))
        return self._client_key

    def authorise(self, key_line: str, username: str, peer: Addr) -> Login | None:
        """Returns the login for a public key, or None if the key isn't accepted.

        `username` selects the kind of login: an operator, a mesh or backbone member, a local `qd` command, a joining
        host, or another mesh. Raises Refused for a known operator key that may not be used now.
        """
        pub = openssh_pub(key_line)
        key_fingerprint = fingerprint(openssh_blob(key_line))
        if username in ("op", OPERATOR_USERNAME):
            return self._operator_login(key_line, pub, key_fingerprint, peer)
        # Only operators may use a key type other than Ed25519.
        if pub is None:
            return None
        if username == "member":
            if pub == self.context.identity.pub:
                # The check for cloned hosts uses this count to notice that the node has connected to itself.
                self.own_calls += 1
            member = self.swim.members.get(node_id(pub))
            return self._member_login("member", member, pub, key_line)
        # A node that fetches the access records and the mesh key, or learns of its removal.
        if username == NODE:
            self.access.reload()
            admitted = self.access.access.state.members.get(id_text(node_id(pub)))
            if (admitted is not None and admitted.pub == pub) or self.access.is_removed(node_id(pub)):
                return Login("node", node_id(pub), pub, key_fingerprint, None, key_line)
            return self._member_login("member", None, pub, key_line)
        # A node in the gossip pool between meshes.
        if username == "backbone":
            backbone = self.federation.backbone
            if backbone.connections is None:
                self._backbone_callers[key_fingerprint] = True
                return None
            return self._member_login("backbone", backbone.member(node_id(pub)), pub, key_line)
        # A `qd` command on this machine.
        if username == "home" and pub == self._client_pub():
            return Login("home", None, pub, key_fingerprint, None, key_line)
        # A new host with an invitation.
        if username == "join" and self.invitations.admits_key(pub, peer):
            return Login("join", None, pub, key_fingerprint, None, key_line)
        # A node that has the mesh key, and joins over SSH because UDP is blocked.
        if username == "knock" and self.ssh_join.accepts_key(pub):
            return Login("knock", None, pub, key_fingerprint, None, key_line)
        # A node of another mesh, with that mesh's identity key.
        if username == "mesh":
            role = self.federation.authorized_meshes.role_of(key_line, pub, peer[0], wall_ms())
            if role is None:
                self._unlisted_meshes[key_fingerprint] = pub
                return None
            return Login("mesh", None, pub, key_fingerprint, role, key_line)
        return None

    def _operator_login(
        self, key_line: str, pub: bytes | None, key_fingerprint: str, peer: Addr
    ) -> Login | None:
        try:
            operator = self.authority.authorize_key(key_line, peer[0], wall_ms())
        except Refused as error:
            if error.code == "unknown_key":
                return None
            raise
        self.access.require_undisputed()
        role = cast("Role", operator.role)
        return Login(
            "op",
            None,
            pub,
            key_fingerprint,
            role,
            key_line,
            operator.verify_required,
            operator.touch_required,
            operator.without,
        )

    def _member_login(
        self, kind: LoginKind, member: Member | None, pub: bytes, key_line: str
    ) -> Login | None:
        key_fingerprint = fingerprint(openssh_blob(key_line))
        if member is None or member.record.pub != pub:
            if len(self._unknown_nodes) >= UNKNOWN_NODES_MAX:
                self._unknown_nodes.clear()
            self._unknown_nodes[key_fingerprint] = node_id(pub)
            return None
        return Login(kind, member.id, pub, key_fingerprint, None, key_line)

    def on_link(self, link: Link) -> None:
        """Handles a newly authenticated SSH connection.

        A member's connection is kept for this node's own calls to that member. A connection from an operator, a local
        command or another mesh is monitored, and closed if its key is revoked.
        """
        if link.login.kind == "member" and link.login.node not in self.swim.members:
            # A client can delay its link until after its removal.
            logger.debug("closing the link of a node that was removed after its login")
            link.abort()
        elif link.login.kind == "member":
            self.connections.add_link(link)
        elif link.login.kind == "backbone":
            self.federation.backbone.add_link(link)
        elif link.login.kind in ("op", "mesh", "home"):
            watch = asyncio.create_task(self._close_when_revoked(link))

            def unwatch() -> None:
                watch.cancel()

            link.on_close(unwatch)

    def start_ssh_session(self, session: StockSession) -> SessionHandler:
        """Starts a session for an operator who connects with a standard `ssh` client.

        The session code is imported on first use. Raises Refused `role` for a key that may only append.
        """
        if not role_suffices(session.login.role, "observe"):
            raise Refused("role", f"this needs role observe, and the key has {session.login.role}")
        if self._ssh_console is None:
            self._ssh_console = SshConsole(self.context, self._reauthorize)
        return self._ssh_console.start_session(session)

    async def close(self) -> None:
        """Stops the background tasks, and ends the sessions of standard `ssh` clients."""
        await self._tasks.close()
        if self._ssh_console is not None:
            await self._ssh_console.close()

    async def _close_when_revoked(self, link: Link) -> None:
        """Closes the link as soon as its key is no longer accepted or its role changes."""
        while True:
            await tick_unless_quiet(REAUTHORIZE_EVERY_S, quiet_s=QUIET_REAUTHORIZE_EVERY_S)
            refusal = self._reauthorize(link)
            if refusal is not None:
                # An admin who revokes their own key must still get the response.
                if link.access_request is not None:
                    await asyncio.wait([link.access_request], timeout=RESPONSE_WAIT_S)
                logger.debug("closing a link of the kind %s: %s", link.login.kind, refusal.code)
                link.close_refused(refusal)
                return

    def _reauthorize(self, connection: Link | StockSession) -> Refused | None:
        """Authorizes an open connection again. Returns the reason to close it, or None if its access is unchanged."""
        login = connection.login
        try:
            current = self.authorise(login.key_line, login.kind, connection.addr)
        except Refused as error:
            return error
        if current is None:
            return Refused("unknown_key", "this key is no longer listed")
        if current.role != login.role:
            return Refused("role", f"its role is now {current.role}; log in again")
        return None

    def on_refused(self, code: str, addr: Addr, key_fingerprint: str | None) -> None:
        """Reports a refused connection, unless the refusal is routine. The listener itself counts all refusals."""
        if self._backbone_callers.pop(key_fingerprint or "", False):
            # Other meshes keep calling a former publisher, which no longer knows their nodes after its restart.
            logger.debug(
                "backbone login from %s refused: routine, because this node isn't in that pool", addr[0]
            )
            self.routine_refusals[code] += 1
            return
        node = self._unknown_nodes.get(key_fingerprint or "")
        mesh_key = self._unlisted_meshes.get(key_fingerprint or "")
        if node is not None and code not in (MISSING_PROOF, WRONG_PROOF):
            is_known = partial(self._is_known_node, node)
        elif code == "closed_early":
            return
        elif mesh_key is not None:
            # Every mesh on the backbone requests the node rows, and falls back to the summary if it is refused.
            is_known = partial(self.federation.knows_mesh_key, mesh_key)
        else:
            self._report(code, addr, key_fingerprint)
            return
        logger.debug("login from %s refused (%s): routine, unless the peer stays unknown", addr[0], code)
        self.routine_refusals[code] += 1
        self._tasks.spawn(self._report_if_unknown(is_known, code, addr, key_fingerprint))

    def _is_known_node(self, node: int) -> bool:
        return node == self.context.id or self.federation.knows(node)

    async def _report_if_unknown(
        self, is_known: Callable[[], bool], code: str, addr: Addr, key_fingerprint: str | None
    ) -> None:
        """Waits INTRODUCED_WITHIN_S, and then reports a refused login unless its node or mesh is known by then.

        The delay hides refusals that are normal after a start: members log in before their records arrive by gossip,
        and this node may connect to itself at a former address.
        """
        await asyncio.sleep(INTRODUCED_WITHIN_S)
        if not is_known():
            self.routine_refusals[code] -= 1
            self._report(code, addr, key_fingerprint)

    def _report(self, code: str, addr: Addr, key_fingerprint: str | None) -> None:
        """Emits `login.refused`, at most REPORTS_PER_MINUTE times a minute.

        Repeats of a reported refusal are only counted.
        """
        refusal_key = (code, addr[0], key_fingerprint)
        if refusal_key in self._repeats:
            self._repeats[refusal_key] += 1
            return
        now = time.monotonic()
        while self._report_times and self._report_times[0] < now - MINUTE_S:
            self._report_times.popleft()
        if len(self._report_times) < REPORTS_PER_MINUTE:
            self._report_times.append(now)
            self.context.events.emit("login.refused", reason=code, addr=addr_text(addr), key=key_fingerprint)
            self._repeats[refusal_key] = 0
            self._tasks.spawn(self._report_repeats(code, addr, key_fingerprint))

    async def _report_repeats(self, code: str, addr: Addr, key_fingerprint: str | None) -> None:
        """Emits the number of repeats of a refusal every REPEATS_COUNTED_FOR_S, and stops after a period without repeats."""
        refusal_key = (code, addr[0], key_fingerprint)
        while True:
            await asyncio.sleep(REPEATS_COUNTED_FOR_S)
            count = self._repeats.pop(refusal_key)
            if not count:
                return
            self._repeats[refusal_key] = 0
            self.context.events.emit(
                "login.refused", reason=code, addr=addr_text(addr), key=key_fingerprint, count=count
            )
