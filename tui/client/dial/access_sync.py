"""Exchanges this machine's access set with a connected agent, and checks that the agent is a member.

No signature can prove that a node wasn't removed, and a stolen host hides its removal. New records are therefore stored,
and secrets sent, only after a comparison with other known hosts. One honest answer is enough.
"""

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import AccessSet
from agent.chain.admin.access_sides import merge_sides
from agent.mesh.access.authority import fingerprints_of
from agent.mesh.admission.access_exchange import Draft, exchange_access
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.access_handover import with_first_operators
from agent.protocol.api.access import ACCESS, AccessRequest
from agent.protocol.ops.op_args import Revoke
from agent.system.home import Home, write_private
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused, Unreachable
from discovery.member import addr_text
from discovery.wording import some_names
from tui.client.client import Client, PrintLine
from tui.client.dial.routes import is_refusal, open_fastest_route, routes_to, say_hello
from tui.client.dial.stored_access import NodeRemoved, Origin, access_home
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.keys.signers import login_keys

logger = logging.getLogger(__name__)

HOSTS_COMPARED = 2
LOGINS_MAX = 6
"""Maximum number of logins for one comparison, including those that fail."""
RESPONSE_TIMEOUT_S = 3.0
"""Time to wait for any further host to respond."""
SSH_RESPONSE_TIMEOUT_S = 6.0
"""The same for a mesh that this machine reaches through ssh logins."""
VERIFIED_FOR_S = 30.0
"""Time for which a comparison counts, so that `qd import` doesn't repeat it for every secret."""
CHOOSE_A_HOST = "choose a host that you trust with --via HOST"


class Answer(NamedTuple):
    """Another known host's access records, and whether that host lists the connected agent as a member."""

    host: KnownHost
    access: AccessSet
    lists_agent: bool
    """True if the host has the connected agent as a running member."""


async def exchange(client: Client, access: AccessSet) -> tuple[AccessSet, frozenset[bytes]]:
    """Synchronises access records (signed grants, revocations and admissions) with an agent.

    Returns (`access` merged with the agent's records, ids of the records that the agent refused).
    """
    draft = Draft(access)
    result = await exchange_access(partial(client.call, ACCESS), draft)
    return draft.access, result.lacking


async def login_fingerprints(home: Home, operator_key: Path | None) -> set[str]:
    """Returns the fingerprints of the operator's keys, and of the certificate authorities that signed those keys."""
    pairs = await login_keys(home, operator_key)
    return {fingerprint for pair in pairs for fingerprint in fingerprints_of(pair.public_data)}


async def fetch_access(client: Client) -> AccessSet:
    """Downloads all of the agent's access records. Trusts the agent's list of the operators that founded the mesh."""
    genesis = (await client.call(ACCESS, AccessRequest([]))).genesis
    access, _ = await exchange(client, AccessSet(client.mesh, genesis))
    return access


class AccessSync:
    """Synchronises access records (signed grants, revocations and admissions) between this machine and one agent."""

    def __init__(self, client: Client, home: Home, operator_key: Path | None, origin: Origin) -> None:
        self._client = client
        self._home = home
        self._operator_key = operator_key
        self._origin = origin
        self._folder = access_home(home, client.mesh)
        self._file = AccessFile(self._folder, client.mesh)
        self.access = self._file.read()
        self._verified_until = -math.inf
        self._warning: str | None = None

    def trust_agent(self) -> None:
        """Trusts the agent without confirmation from other hosts, as if the user had named it with `--via`."""
        self._origin = Origin.NAMED

    def known_hosts(self) -> list[KnownHost]:
        """Returns the mesh's known hosts, except the connected one and those that were removed."""
        excluded = {self._client.node_id, *self.access.state.removed}
        return [host for host in KnownHosts(self._home).of(self._client.mesh) if host.id not in excluded]

    async def update(self) -> None:
        """Exchanges access records. Raises Refused `unverified` if the agent's node was removed, or if hosts disagree."""
        agents_side = await self._fetch()
        if agents_side.ids != self.access.ids:
            await self._merge(agents_side, await self._ask_others())

    async def verify(self, warn: PrintLine | None) -> AccessSet:
        """Synchronises the access records, verifies the agent, and returns the current records.

        Raises Refused `unverified` unless the agent is a member and accepts those records. Calls `warn` if no other host
        could be asked.
        """
        if time.monotonic() >= self._verified_until:
            agents_side = await self._fetch()
            answers = await self._ask_others()
            refused_ids = await self._merge(agents_side, answers)
            if self._origin is not Origin.NAMED:
                self._require_member(answers, refused_ids)
            self._verified_until = time.monotonic() + VERIFIED_FOR_S
        if self._warning is not None and warn is not None:
            warn(self._warning)
            self._warning = None
        return self.access

    async def store_own(self, record: AccessRecord) -> None:
        """Stores an access record on this machine after the agent has accepted it. Raises LocalError if that fails."""
        # Records that arrived in the meantime go first, because a revocation would make them unacceptable.
        with log_and_ignore(logger, "fetching the agent's access records", QuarterdeckError):
            self.access, _ = await exchange(self._client, self.access)
        self.access, _, refused = self.access.merged([record])
        self._save()
        if refused:
            path = self._folder.mesh_genesis_file(self._client.mesh)
            raise LocalError(f"{refused[0].sentence}; check that {path} lists the same keys as on the hosts")

    async def log_in_to_one_of(self, hosts: Sequence[KnownHost]) -> tuple[KnownHost, Client | Refused]:
        """Logs in to the first of `hosts` that responds. Returns (host, client), or (host, error) if the login is refused.

        Raises Unreachable if no host responds.
        """
        needs_ssh = any(host.through_ssh for host in KnownHosts(self._home).of(self._client.mesh))
        routes = routes_to(hosts)
        keys = await login_keys(self._home, self._operator_key) if routes else []
        while routes:
            try:
                async with asyncio.timeout(SSH_RESPONSE_TIMEOUT_S if needs_ssh else RESPONSE_TIMEOUT_S):
                    opened = await open_fastest_route(routes, {})
            except TimeoutError:
                break
            route = opened.route
            try:
                link = await opened.log_in(keys, "op")
                return route.host, Client(link, await say_hello(link))
            except QuarterdeckError as error:
                logger.debug("host %s: login via %s failed: %s", route.host.name, route.text, error)
                if isinstance(error, Refused) and error.code == "signing":
                    raise  # the operator didn't touch the key, which says nothing about the host
                if isinstance(error, Refused) and is_refusal(error):
                    return route.host, error
            routes.remove(route)
        raise Unreachable(f"{some_names(sorted(host.name for host in hosts))}: no response")

    async def _fetch(self) -> AccessSet:
        """Exchanges access records with the agent, and returns this machine's records merged with the agent's."""
        self.access = self.access.merged(self._file.read().records).access
        if self._origin is Origin.NAMED and await self._is_on_the_thiefs_side():
            self.access, _ = await exchange(self._client, AccessSet(self._client.mesh, self.access.genesis))
            self._file.replace(self.access)
        await self._require_not_removed()
        if self._may_name_first_operators():
            await self._pin_first_operators()
        agents_side, _ = await exchange(self._client, self.access)
        return agents_side

    async def _is_on_the_thiefs_side(self) -> bool:
        """Returns True if this machine has stored a revocation of its own key, and the agent rejects that revocation.

        The record then came from a host on which a thief revoked the key. This machine can't be used until it replaces its
        records with the agent's.
        """
        own_keys = await login_fingerprints(self._home, self._operator_key)
        revocations = {
            entry.id
            for entry in self.access.entries
            if isinstance(entry.op.args, Revoke) and entry.op.args.fingerprint in own_keys
        }
        if not revocations or not own_keys.isdisjoint(self.access.state.roster):
            return False
        _, refused_ids = await exchange(self._client, self.access)
        return revocations <= refused_ids

    def _may_name_first_operators(self) -> bool:
        """Returns True if this machine may adopt the agent's list of first operators, the keys that all grants derive from.

        That is allowed for the mesh's first agent that this machine contacts, and for a member that the user named, because
        root on the hosts adds a first operator when an admin key is lost. A machine that has joined the mesh keeps its list.
        """
        if self._origin is Origin.REPORTED:
            return False
        is_chosen_member = self._origin is Origin.NAMED and self._client.node_id in self.access.state.members
        return not self.access.genesis or (is_chosen_member and self._folder != self._home)

    async def _pin_first_operators(self) -> None:
        """Stores the agent's list of the mesh's first (founding) operators, trusting it on first use like a host key."""
        response = await self._client.call(ACCESS, AccessRequest([*self.access.ids]))
        genesis = with_first_operators(self.access.genesis, response.genesis.splitlines())
        if genesis == self.access.genesis:
            return
        mesh = self._client.mesh
        self.access = AccessSet(mesh, genesis, self.access.entries)
        if self._folder != self._home:
            with log_and_ignore(logger, "storing the first operators", OSError):
                write_private(self._folder.mesh_genesis_file(mesh), genesis.encode())

    async def _ask_others(self) -> list[Answer]:
        """Fetches the access records of up to HOSTS_COMPARED other known hosts, unless the user named the agent.

        Hosts that are unreachable or refuse the login are skipped. Otherwise an outage would keep the operator from adding a
        contact.
        """
        known_hosts = [] if self._origin is Origin.NAMED else self.known_hosts()
        remaining = list(known_hosts)
        answers: list[Answer] = []
        for _ in range(LOGINS_MAX):
            if len(answers) == HOSTS_COMPARED:
                break
            try:
                host, other = await self.log_in_to_one_of(remaining)
            except Unreachable:
                break
            remaining.remove(host)
            if isinstance(other, Client):
                async with other:
                    with log_and_ignore(logger, "comparing the access records", QuarterdeckError):
                        answers.append(await self._ask(host, other))
        self._warning = None
        if known_hosts and not answers:
            names = some_names(sorted(host.name for host in known_hosts))
            self._warning = (
                f"{self._client.name}: used without verification, because {names} can't be asked whether it "
                "was removed"
            )
        return answers

    async def _ask(self, host: KnownHost, other: Client) -> Answer:
        access, _ = await exchange(other, self.access)
        running = {row.id for row in await other.nodes(self._client.mesh) if row.is_up}
        return Answer(host, access, self._client.node_id in running)

    async def _merge(self, agents_side: AccessSet, answers: Sequence[Answer]) -> frozenset[bytes]:
        """Stores the other hosts' access records, and sends them to the agent. Returns the ids that the agent refuses."""
        sides = {answer.host.name: answer.access for answer in answers}
        # The agent's name is only a claim, and must not displace another host's answer.
        sides[f"{self._client.name} (connected)"] = agents_side
        self.access = merge_sides(sides)
        with log_and_ignore(logger, "storing the access records", LocalError):
            self._save()
        await self._require_not_removed()
        _, refused_ids = await exchange(self._client, self.access)
        return refused_ids

    def _save(self) -> None:
        if self._folder.mesh_genesis_file(self._client.mesh).exists():
            self._file.add(self.access.records)
        KnownHosts(self._home).unlist(self.access.state.removed)

    def _require_member(self, answers: Sequence[Answer], refused_ids: frozenset[bytes]) -> None:
        name = self._client.name
        state = self.access.state
        if not refused_ids.isdisjoint(self.access.removal_ids):
            raise Refused("unverified", f"{name}: hasn't stored a revocation or removal; {CHOOSE_A_HOST}")
        member = state.members.get(self._client.node_id)
        if member is not None and member.op_id is not None:
            return
        # Nobody has signed for the nodes of an upgraded mesh until they are deployed.
        remaining = [answer for answer in answers if answer.host.id not in state.removed]
        if any(answer.lists_agent for answer in remaining):
            return
        if remaining:
            names = some_names(sorted(answer.host.name for answer in remaining))
            raise Refused("unverified", f"{name}: not admitted, and rejected by {names}; {CHOOSE_A_HOST}")
        if self._origin is Origin.REPORTED:
            raise Refused(
                "unverified",
                f"{name}: can't be verified as a host of mesh {self._client.mesh}; if it is one, add "
                f"--via {addr_text(self._client.link.addr)}",
            )

    async def _require_not_removed(self) -> None:
        if self._client.node_id not in self.access.state.removed:
            return
        with log_and_ignore(logger, "telling a node of its removal", QuarterdeckError):
            await exchange(self._client, self.access)
        KnownHosts(self._home).unlist({self._client.node_id})
        raise NodeRemoved(self._client.name, self._client.mesh)
