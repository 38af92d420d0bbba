"""The mesh side of `qd deploy` and `qd undeploy`: connects to an agent, waits for nodes, and drains and removes nodes."""

import asyncio
import base64
import logging
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from agent.mesh.admission.bootstrap import read_seeds
from agent.protocol.api.greet import GREET, SEEDS_MAX, GreetRequest
from agent.protocol.api.node_page import NodePage
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.listing import Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import OPERATORS, ListedOperator
from agent.protocol.settings.option_parsers import host_port
from agent.system.home import write_private
from agent.text.quantities import YEAR_MS
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.member import Addr, addr_text
from tui.client.all_nodes import list_all_nodes, resolve_missing
from tui.client.client import Client
from tui.client.dial.any_host import HostsUnreachable, attach_any
from tui.client.dial.connect import attach_entry
from tui.client.dial.nearby_agents import attach_nearby, forget_host
from tui.client.meshes.mesh_agent import reaches_a_host
from tui.client.ssh.openssh import with_absolute_path
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.installer.host_facts import NodeRow
from tui.deploy.installer.installation import UP
from tui.deploy.mesh.mesh_view import MeshView, read_view
from tui.deploy.mesh.replica_handover import chains_lost, replica_targets, replicas_moved
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHost, KnownHosts, SshLogin
from tui.ops.op_result import SUCCESS_RESULTS, OpResult
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.ops.operator_lines import portable_line
lazy from agent.system.home.hanging import Hanging, is_hanging
lazy from tui.ops.sender import OpSender

logger = logging.getLogger(__name__)

GOSSIP_TIMEOUT_S = 45.0
"""Maximum wait for the mesh to notice that a node has started or stopped."""
CALLS_BACK_AFTER_S = 2.0
"""Delay after which a new node that the mesh hasn't seen is asked to contact the other hosts itself."""
POLL_INTERVAL_S = 0.3


class MeshMembership:
    """Adds nodes to a mesh and removes them, through any agent of the mesh that accepts the operator's key."""

    def __init__(self, scope: Scope, mesh: str) -> None:
        self.scope = scope
        self.mesh = mesh
        self._client: Client | None = None
        self._connect_lock = asyncio.Lock()
        self._running: dict[str, KnownHost] = {}
        """The hosts being deployed or removed whose agent is running, by node name."""
        self._avoided: set[str] = set()
        """Ids of the nodes that must not supply keys or state, until they are repaired."""
        self._isolated: set[str] = set()
        """Ids of the nodes that saw no other node before this command. They are asked only if no other one responds."""
        self._listed_hosts: Sequence[KnownHost] = ()
        self._is_unreachable = False
        """True if no agent responded and none was started since, so further connection attempts are skipped."""
        self._is_ending = False
        """True if this command removes the mesh's last hosts. Any other locally stored host has left earlier."""
        self.is_apart = False
        """True if new hosts were admitted while no existing host was reachable, so they have no mesh state yet."""
        self.failure: QuarterdeckError | None = None
        """The error of the last attempt to connect to the mesh's known hosts; None on success or without known hosts."""

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()

    async def find(self) -> Client | None:
        """Returns a client for an agent of the mesh, connecting if necessary. Returns None if no agent responds."""
        async with self._connect_lock:
            if self._open_client() is None and not self._is_unreachable:
                never_connected = self._client is None
                running_before = dict(self._running)
                client = await self._connect()
                logger.debug("mesh %s: connected=%s", self.mesh, client is not None)
                # An agent that started during the attempt may respond to the next attempt.
                self._is_unreachable = never_connected and client is None and running_before == self._running
                self._client = client or self._client
            return self._open_client()

    def _open_client(self) -> Client | None:
        if self._client is None or self._client.closed:
            return None
        return self._client

    async def _connect(self) -> Client | None:
        """Connects to an agent of the mesh. Returns None if that fails.

        Prefers an agent on this machine. If that agent is a workstation or console node that reaches no server, tries
        the remote hosts first.
        """
        home = self.scope.home
        key = self.scope.operator_key
        self.failure = None
        own: Client | None = None
        host: Client | None
        for entry in home.running():
            if entry.mesh != self.mesh or entry.id in self._avoided:
                continue
            with log_and_ignore(logger, "connecting to the local node", QuarterdeckError):
                own = await attach_entry(home, entry, key)
                if await reaches_a_host(own):
                    return own
                break
        try:
            hosts = self._hosts()
            if hosts:
                host = await self._attach_connected_first(hosts)
            elif self._avoided:
                logger.debug("mesh %s: all known hosts need a repair", self.mesh)
                host = None
            else:
                host = await attach_nearby(home, self.mesh, key, print_notice)
        except (HostsUnreachable, Refused) as error:
            host = None
            self.failure = error
        if host is not None and own is not None:
            await own.close()
        return host or own

    async def _attach_connected_first(self, hosts: Sequence[KnownHost]) -> Client:
        """Connects to one of `hosts`. Hosts without peers are tried last, because they may not know of a theft."""
        connected = [host for host in hosts if host.id not in self._isolated]
        if 0 < len(connected) < len(hosts):
            with log_and_ignore(logger, "connecting to a host that has peers", HostsUnreachable):
                return await self._attach_in_mesh(connected)
            hosts = [host for host in hosts if host.id in self._isolated]
        return await self._attach_in_mesh(hosts)

    async def _attach_in_mesh(self, hosts: Sequence[KnownHost]) -> Client:
        # The responding host may not know the nodes that this command has just started.
        return await attach_any(
            self.scope.home, hosts, self.scope.operator_key, {self.mesh}, has_partial_view=bool(self._running)
        )

    def _hosts(self) -> list[KnownHost]:
        """Returns the hosts to try when connecting to the mesh, except those that need a repair.

        The hosts come from the locally stored list, from this deployment, and from `view`. A host being deployed
        replaces a stored host with the same id or name.
        """
        hosts = [*self.stored_hosts(), *self._running.values()]
        by_id = {host.id: host for host in hosts}
        for host in self._listed_hosts:
            by_id.setdefault(host.id, host)
        by_name = {host.name: host for host in by_id.values() if host.id not in self._avoided}
        return list(by_name.values())

    def avoid(self, node: str | None) -> None:
        """Excludes a node from later connections, until it has been deployed."""
        if node is not None:
            self._avoided.add(node)

    async def prefer_others(self, node: str) -> None:
        """Switches the connection away from the agent of `node`, unless no other agent responds."""
        self.avoid(node)
        client = self._open_client()
        if client is not None and client.id == node:
            await client.close()
        if await self.find() is None:
            self._avoided.discard(node)

    async def view(self) -> MeshView | None:
        """Returns the mesh's hosts and operators, even if its agents are too old for this version. None if none responds."""
        client = await self.find()
        if client is not None:
            view = await read_view(client, self._hosts())
        elif isinstance(self.failure, Refused) and self.failure.code == "old_build":
            async with await self._attach(self._hosts(), for_upgrade=True) as old_client:
                view = await read_view(old_client, self._hosts())
        else:
            return None
        self._listed_hosts = view.hosts
        return view

    async def client(self) -> Client:
        """Returns a client for an agent of the mesh. Raises the connection error if no agent responds."""
        client = await self.find()
        if client is None:
            raise self.failure or Unreachable(f"no node of {self.mesh} responds")
        return client

    async def require_usable(self) -> None:
        """Raises Hanging if the only available agent is local and unresponsive, and Refused if the login is refused."""
        if await self.find() is not None:
            return
        home = self.scope.home
        for entry in home.running():
            if entry.mesh == self.mesh and await asyncio.to_thread(is_hanging, entry):
                raise Hanging(home, entry)
        if isinstance(self.failure, Refused):
            raise self.failure

    async def is_unknown(self) -> bool:
        """Returns True if this machine has neither keys nor hosts of the mesh, and finds no agent of it."""
        client = await self.find()
        return client is None and self.failure is None and self.mesh not in self.scope.home.meshes()

    async def rows(self) -> list[ListedNode]:
        """Returns all nodes that the mesh knows, missing ones included."""
        client = await self.find()
        return [] if client is None else await list_all_nodes(client, self.mesh)

    def stored_hosts(self, *, with_removed: bool = False) -> list[KnownHost]:
        """Returns the mesh's hosts from the list that is stored on the operator's machine."""
        known = KnownHosts(self.scope.home)
        if with_removed:
            return [host for host in known.all() if host.mesh == self.mesh]
        return known.of(self.mesh)

    async def has_host(self, name: str) -> bool:
        """Returns True if the mesh has a node of that name, or this machine has deployed one."""
        is_stored = any(host.name == name for host in self.stored_hosts())
        return is_stored or any(row.name == name for row in await self.rows())

    async def behind_nat(self) -> list[str]:
        """Returns the names of the hosts behind NAT, and flags them in the local host list. Empty if not connected."""
        rows = []
        with log_and_ignore(logger, "listing the nodes", QuarterdeckError):
            client = self._open_client()
            rows = [] if client is None else await client.nodes(self.mesh)
        names = sorted(row.name for row in rows if row.is_host and row.behind_nat)
        for host in self.stored_hosts():
            if host.name in names and not host.behind_nat:
                KnownHosts(self.scope.home).add(msgspec.structs.replace(host, behind_nat=True))
        return names

    async def operators(self) -> set[str]:
        """Returns the key fingerprints of the mesh's operators, including revoked keys. Empty if no agent responds."""
        return {operator.fingerprint for operator in await self.operator_rows(with_hosts=False)}

    async def operator_rows(self, *, with_hosts: bool) -> list[ListedOperator]:
        """Returns the rows of `qd operators`, or with `with_hosts` of `qd operators --all`. Empty if no agent responds."""
        with log_and_ignore(logger, "listing the operators", QuarterdeckError):
            client = await self.find()
            if client is not None:
                return (await client.fetch(OPERATORS, Query(all=with_hosts))).rows
        return []

    async def grant(self, key: str, role: str) -> str:
        """Gives a public key a role, as `qd operators grant` does. Returns the error, or an empty string."""
        fields = {"line": portable_line(key, role)}
        try:
            client = await self.client()
            result = await self._act(client, "grant_operator", client.id, fields)
        except QuarterdeckError as error:
            return str(error)
        return "" if result["result"] in SUCCESS_RESULTS else _failure_reason(result)

    async def wait_until_seen(self, node: KnownHost, daemons: int = 0) -> bool:
        """Waits until another host sees `node` alive with at least `daemons` daemons. Returns False on timeout.

        Meanwhile asks the mesh to contact the node, and later the node to contact the mesh: either may be behind NAT.
        """
        self._avoided.discard(node.id)
        loop = asyncio.get_running_loop()
        started = loop.time()
        greeted = False
        greeted_from_node = False
        while (waited_s := loop.time() - started) < GOSSIP_TIMEOUT_S:
            # An agent may be restarting: poll again.
            with log_and_ignore(logger, "polling for the deployed node", QuarterdeckError):
                client = await self.client()
                rows = await client.nodes(self.mesh)
                row = _find_row(rows, node.id)
                if row and _is_ready(row, daemons) and await self._is_confirmed(node, client, rows):
                    self._isolated.discard(node.id)
                    logger.debug("%s: seen by the mesh after %.1f s", node.name, waited_s)
                    return True
                if not greeted:
                    greeted = True
                    targets = self._others(node) if client.id == node.id else [node]
                    await _greet(client, "addrs", targets)
                if waited_s >= CALLS_BACK_AFTER_S and not greeted_from_node and not (row and row.is_up):
                    greeted_from_node = True
                    logger.debug("%s: not seen yet; asking the node to contact the other hosts", node.name)
                    async with await self._attach([node]) as node_client:
                        await _greet(node_client, "addrs", self._others(node))
            await asyncio.sleep(POLL_INTERVAL_S)
        return False

    async def _is_confirmed(self, node: KnownHost, client: Client, rows: Sequence[ListedNode]) -> bool:
        """Returns True if `rows`, the member list from `client`, is sufficient evidence that `node` has joined."""
        own_row = _find_row(rows, node.id)
        has_peers = any(row is not own_row and row.is_up for row in rows)
        if client.id != node.id or has_peers:
            return True
        # The node sees only itself, which is enough only if no other host is reachable.
        with log_and_ignore(logger, "connecting to another host", QuarterdeckError):
            other = await self._attach(self._others(node))
            await other.close()
            return False
        return True

    def _others(self, node: KnownHost) -> list[KnownHost]:
        return [host for host in self._hosts() if host.name != node.name]

    async def _attach(self, hosts: Sequence[KnownHost], *, for_upgrade: bool = False) -> Client:
        return await attach_any(
            self.scope.home, hosts, self.scope.operator_key, has_partial_view=True, for_upgrade=for_upgrade
        )

    async def introduce_meshes(self) -> None:
        """Sends each of the operator's meshes the host addresses of the others, so that the meshes can connect."""
        home = self.scope.home
        hosts_by_mesh = {mesh: KnownHosts(home).of(mesh) for mesh in home.meshes()}
        known = {mesh: hosts for mesh, hosts in hosts_by_mesh.items() if hosts}
        if self.mesh not in known or len(known) < 2:
            return

        async def introduce(mesh: str) -> None:
            others = [hosts for other, hosts in known.items() if other != mesh]
            # Interleave, so that each mesh is still represented after the list is cut to SEEDS_MAX.
            interleaved = [host for at in range(SEEDS_MAX) for hosts in others for host in hosts[at : at + 1]]
            # either mesh can call the other one
            with log_and_ignore(logger, "introducing a mesh", QuarterdeckError):
                async with await self._attach(known[mesh]) as client:
                    await _greet(client, "backbone", interleaved)

        await asyncio.gather(*map(introduce, known))

    async def row(self, node: str) -> ListedNode | None:
        client = await self.find()
        rows = [] if client is None else await client.nodes(self.mesh)
        return _find_row(rows, node)

    # --- removing nodes

    async def chains_lost(self, leaving: Collection[str]) -> list[str]:
        """Returns the names of the chains (replicated logs) that would be lost by removing the node ids in `leaving`."""
        client = await self.find()
        if client is None:
            return []
        return chains_lost(
            await client.nodes(self.mesh), (await client.fetch(CHAINS, Query(mesh=self.mesh))).rows, leaving
        )

    async def drain(self, node: str, leaving: Collection[str], deadline_ms: int) -> str:
        """Drains a node, and waits for its daemons and replicas to move to nodes whose ids aren't in `leaving`.

        Returns an empty string on success; else the error, or the work that remains at the deadline.
        """
        client = await self.client()
        if not replica_targets(await client.nodes(self.mesh), leaving):
            logger.debug("%s: drain skipped, because no remaining node can accept its work", node)
            return ""
        result = await self._act(client, "drain", node, {"deadline_ms": deadline_ms})
        # A host with a restricted max_role runs and stores nothing for the mesh.
        if result["result"] == "done" or result["code"] == "max_role":
            return ""
        if result["result"] != "accepted":
            return _failure_reason(result)
        return await self._wait_for_drain(node, leaving, deadline_ms, [str(result["reason"])])

    async def _wait_for_drain(
        self, node: str, leaving: Collection[str], timeout_ms: int, remaining: list[str]
    ) -> str:
        """Polls a draining node. Returns an empty string once it is drained, or the work remaining at the timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_ms / 1000
        while remaining and loop.time() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
            with log_and_ignore(logger, "polling the drain", QuarterdeckError):
                client = await self.client()
                page = await client.node(node)
                local = page.get("local")
                if not local:
                    continue  # Another node responded in its place, and doesn't know the drain's progress.
                drain = local.get("drain")
                remaining = list(drain.get("left") or ()) if drain else []
                if await self._is_drained(node, page, leaving):
                    return ""
        return ", ".join(map(str, remaining))

    async def _is_drained(self, node: str, page: NodePage, leaving: Collection[str]) -> bool:
        """Returns True if a node runs no daemon, and the remaining nodes have enough copies of its replicas."""
        daemons = DAEMONS.decode(page.get("daemons") or ())
        if any(daemon.state in ("running", "stopping") for daemon in daemons):
            return False
        client = await self.client()
        rows = await client.nodes(self.mesh)
        chains = (await client.fetch(CHAINS, Query(mesh=self.mesh))).rows
        name = next((row.name for row in rows if row.id == node), "")
        return replicas_moved(name, chains, replica_targets(rows, leaving))

    async def resume(self, node: str) -> str:
        """Ends a node's drain. Returns the error, or an empty string on success."""
        result = await self._act(await self.client(), "resume", node, {})
        return "" if result["result"] in SUCCESS_RESULTS else _failure_reason(result)

    async def forget(self, node: str) -> str:
        """Removes a node from the mesh's member list, retrying until the mesh has noticed that the node is down.

        Returns the error message, or an empty string on success.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + GOSSIP_TIMEOUT_S
        while True:
            try:
                client = await self.find()
                if client is None:
                    hosts_remain = bool(self._hosts()) and not self._is_ending
                    return f"no node of {self.mesh} responds" if hosts_remain else ""
                found = await resolve_missing(client, node)
                fields = {"node": node, "name": found["name"], "incarnation": found["incarnation"]}
                result = await self._act(client, "forget", client.id, fields)
                if result["result"] in SUCCESS_RESULTS:
                    return ""
                reason = _failure_reason(result)
            except Refused as error:
                if error.code == "unknown":
                    return ""  # The mesh has already forgotten the node.
                reason = error.sentence
            except QuarterdeckError as error:
                reason = str(error)
            if loop.time() > deadline:
                return reason
            await asyncio.sleep(POLL_INTERVAL_S)

    async def announce_end(self, node: str) -> None:
        """Starts draining a node, without waiting, if the whole mesh is being removed.

        Other meshes that monitor this mesh see the drain, and so treat the following outage as planned. This works even
        if the operator can't reach those meshes to end the monitoring.
        """
        if not self._is_ending:
            return
        # `end_watches` follows, and reports its failures
        with log_and_ignore(logger, "draining the node", QuarterdeckError):
            await self._act(await self.client(), "drain", node, {"for_ms": YEAR_MS})

    async def end_watches(self) -> dict[str, str]:
        """Asks the operator's other meshes to stop monitoring this mesh. Returns the error messages by mesh name."""
        home = self.scope.home
        failures = {}

        async def end_watch(mesh: str) -> None:
            other = MeshMembership(self.scope, mesh)
            try:
                client = await other.client()
                result = await other._act(client, "forget_mesh", client.id, {"name": self.mesh})
                if result["result"] not in SUCCESS_RESULTS:
                    raise Refused(str(result["code"]), _failure_reason(result))
            except QuarterdeckError as error:
                failures[mesh] = str(error)
            finally:
                await other.close()

        with_hosts = {host.mesh for host in KnownHosts(home).all()}
        with_hosts.update(entry.mesh for entry in home.running() if entry.kind != "console")
        await asyncio.gather(*map(end_watch, with_hosts - {self.mesh}))
        return failures

    async def _act(self, client: Client, verb: str, target: str, fields: Mapping[str, object]) -> OpResult:
        return await OpSender(client, await self.scope.signer()).act(verb, target, fields)

    async def others_stay(self, leaving: Collection[str]) -> bool:
        """Returns True if the mesh has any host, up or down, besides the node ids in `leaving`."""
        ids = {row.id for row in await self.rows() if row.is_host}
        if not ids:  # No agent has listed a host, so fall back to the local host list.
            ids = {host.id for host in self._hosts()}
        self._is_ending = ids.issubset(leaving)
        logger.debug("mesh %s: last hosts are being removed=%s", self.mesh, self._is_ending)
        return not self._is_ending

    # --- the local host list

    async def add_running_hosts(self, hosts: Iterable[InspectedHost]) -> None:
        """Registers the `hosts` that run an agent of this mesh as connection targets, even if they aren't stored."""
        for host in hosts:
            record = host.record
            row = host.installed["row"]
            if host.node is not None and not (row and row.get("others")):
                self._isolated.add(host.node)
            if record and record["mesh"] == self.mesh and row:
                await self.add_running(host, record["name"], record["kind"], row)

    async def add_running(self, host: InspectedHost, name: str, kind: str, row: NodeRow) -> KnownHost:
        """Registers a host's running agent as a connection target, with the address and public key obtained over ssh."""
        pub = row.get("pub")
        local = row.get("local")
        login = SshLogin(
            to=host.task.to,
            user=host.facts["user"],
            options=tuple(map(with_absolute_path, self.scope.options["ssh_option"])),
            python=f"{host.place.code}/current/bin/python3",
            agent=host_port(local) if local else None,
        )
        known = KnownHost(
            mesh=self.mesh,
            name=name,
            id=row["id"],
            pub=base64.b64decode(pub)[-32:] if pub else None,
            addr=host_port(str(row["addr"])),
            hostname=await host.ssh.hostname(),
            login=login,
            kind=kind,
            tags=tuple(sorted((row.get("tags") or {}).items())),
            max_role=row.get("max_role") or "admin",
            read_only=bool(row.get("read_only")),
        )
        self._running[name] = known
        self._is_unreachable = False
        return known

    async def remember(self, host: KnownHost) -> None:
        """Stores a host's address and key, so that later commands and local agents can reach the mesh there."""
        home = self.scope.home
        KnownHosts(home).add(host)
        addrs = await _numeric_addrs([host])
        if host.pub is not None and addrs:
            KnownAgents(home).pin(addrs[0], host.pub)
        if self.mesh in home.meshes():
            self._write_seeds(list(dict.fromkeys([*addrs, *read_seeds(home, self.mesh)])))

    async def remove_stored_host(self, node: str) -> None:
        """Removes what this machine has stored about the host of a node."""
        home = self.scope.home
        hosts = (*self._hosts(), *KnownHosts(home).all())
        addrs = await _numeric_addrs(host for host in hosts if host.id == node)
        self._running = {name: host for name, host in self._running.items() if host.id != node}
        forget_host(home, node)
        if self.mesh in home.meshes():
            self._write_seeds([addr for addr in read_seeds(home, self.mesh) if addr not in addrs])

    def _write_seeds(self, addrs: list[Addr]) -> None:
        text = "".join(f"{addr_text(addr)}\n" for addr in addrs[:SEEDS_MAX])
        write_private(self.scope.home.mesh_seeds_file(self.mesh), text.encode())


def _find_row(rows: Iterable[ListedNode], node_id: str) -> ListedNode | None:
    return next((row for row in rows if row.id == node_id), None)


def _is_ready(row: ListedNode, daemons: int) -> bool:
    """Returns True if a node is up with at least `daemons` running daemons. A draining node needs no daemons."""
    return row.state == "draining" or (row.state in UP and running_daemons(row) >= daemons)


def _failure_reason(result: OpResult) -> str:
    return str(result["reason"] or result["result"])


def running_daemons(row: ListedNode) -> int:
    return row.daemons.running or 0


async def _greet(client: Client, key: Literal["addrs", "backbone"], hosts: Iterable[KnownHost]) -> None:
    """Asks the client's mesh to contact `hosts`. `key` is `addrs` for hosts of that mesh, `backbone` for other meshes."""
    request = GreetRequest()
    request[key] = (await _numeric_addrs(hosts))[:SEEDS_MAX]
    # Only admins may call it.
    with log_and_ignore(logger, "sending peer addresses", Refused):
        await client.call(GREET, request)


async def _numeric_addrs(hosts: Iterable[KnownHost]) -> list[Addr]:
    """Resolves the addresses of the hosts' agents to IP addresses. Skips unresolvable names, such as ssh aliases."""

    async def look_up(addr: Addr) -> Addr | None:
        with log_and_ignore(logger, "resolving a host name", OSError, UnicodeError):
            found = await asyncio.get_running_loop().getaddrinfo(*addr, type=socket.SOCK_STREAM)
            return str(found[0][4][0]), addr[1]
        return None

    found = await asyncio.gather(*(look_up(addr) for host in hosts for addr in host.addrs))
    return list(dict.fromkeys(filter(None, found)))
