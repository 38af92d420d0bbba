"""Runs the steps of `--stolen`. Each step reads the mesh's state first, so an interrupted command can be repeated."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from agent.mesh.access.authority import fingerprints_of
from agent.mesh.admission.bootstrap import key_comment
from agent.mesh.admission.key_replacement import replace_operator_key
from agent.protocol.api.admission import GENERATIONS_PER_ROTATION, KEYS
from agent.protocol.api.nodes import HELLO
from agent.protocol.lists.listing import Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import OPERATORS, ListedOperator
from agent.protocol.ops.access_args import known_records
from agent.protocol.ops.op_args import RETIRE_MIN_MS
from agent.protocol.ops.operator_lines import portable_line
from agent.system.home import Home, make_identity, read_identity
from agent.system.home.own_keys import key_fingerprint, public_file
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.rpc import Empty
from discovery.sshkey import blob_of
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.client.dial.access_sync import AccessSync, fetch_access
from tui.client.dial.any_host import attach_any
from tui.client.dial.stored_access import Origin
from tui.client.dial.verified_client import access_sync_of
from tui.client.meshes.mesh_dialer import MeshDialer
from tui.exit_codes import TIMED_OUT, Fail
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.keys.signers import KeySigner, choose_signer
from tui.ops.access_change import POLL_EVERY_S, require_done, send_access_op, send_removal
from tui.ops.mesh_keys import fetch_rotated_key
from tui.ops.op_result import SUCCESS_RESULTS, OpResult
from tui.ops.revocation import revocation_fields
from tui.ops.scope import Scope, require_mesh
from tui.ops.sender import OpSender
from tui.ops.theft_plan import MeshView, Theft, keys_to_revoke, thiefs_keys

logger = logging.getLogger(__name__)

ATTEMPTS = 4
"""Maximum attempts at a revocation, which a failing host or the thief may disrupt."""


def new_key_file(home: Home) -> Path:
    """Returns the temporary path of the new admin key, used until that key replaces the stolen one."""
    return home.operator_key_file.with_name(f"{home.operator_key_file.name}.new")


class LockOutSession:
    """Runs the steps that lock a thief out of a mesh, through one trusted host. The signing key can change between steps."""

    def __init__(self, scope: Scope, stolen_names: Collection[str] = ()) -> None:
        self.scope = scope
        self._stolen_names = stolen_names
        self._hosts: Sequence[ListedNode] = ()
        self._client: Client | None = None
        self._signer: KeySigner | None = None

    async def aclose(self) -> None:
        if self._client is not None:
            await self._client.close()
            self._client = None

    # --- connection

    async def client(self) -> Client:
        """Returns the connection. Opens a new one if a revocation or a replaced key has closed it."""
        if self._client is None or self._client.closed:
            await self.aclose()
            self._client = await self._connect()
            self.scope = replace(self.scope, mesh=self._client.mesh)
            # A comparison would carry what the thief has signed on a cut-off host to the others.
            self._sync(self._client).trust_agent()
        return self._client

    @staticmethod
    def _sync(client: Client) -> AccessSync:
        sync = access_sync_of(client)
        if sync is None:
            raise Refused("role", "--stolen needs a key with the role admin in the mesh")
        return sync

    async def _connect(self) -> Client:
        """Connects to the mesh, and switches to another host if the first node is stolen or otherwise unsuitable."""
        client = await self._connect_to_known_host() or await self.scope.attach()
        try:
            better = await self._connect_elsewhere(client)
        except BaseException:
            await client.close()
            raise
        if better is None:
            return client
        logger.debug("using %s instead of %s", better.name, client.name)
        await client.close()
        return better

    async def _connect_to_known_host(self) -> Client | None:
        """Connects to one of the hosts whose addresses this machine has saved, skipping the stolen ones.

        An ordinary connection (`scope.attach`) might reach a stolen host, and would save that host's node list. The
        thief could use the list to hide or replace the other hosts.

        Returns None, so that the caller connects in the ordinary way, if no mesh is selected, `--via` chooses the
        host, none or all of the saved hosts are stolen, or no trusted host responds.
        """
        scope = self.scope
        if scope.mesh is None or scope.via is not None:
            return None
        known_hosts = KnownHosts(scope.home).of(scope.mesh)
        trusted = [host for host in known_hosts if not self._is_stolen(host.name, host.id)]
        if len(trusted) in (0, len(known_hosts)):
            return None
        try:
            return await attach_any(
                scope.home, trusted, scope.operator_key, {scope.mesh}, origin=Origin.NAMED
            )
        except Unreachable as error:
            logger.debug("no other known host responds: %s", error)
            return None

    async def _connect_elsewhere(self, client: Client) -> Client | None:
        """Connects to another host if the node behind `client` is stolen, or excluded by `use_one_of`.

        Returns None if the current node is suitable, or if there is no better host.
        """
        scope = self.scope
        mesh = client.mesh
        require_mesh(client, scope.mesh, "--stolen")
        dialer = MeshDialer(scope.home, scope.operator_key)
        if self._hosts:
            is_chosen = client.id in {host.id for host in self._hosts}
            return None if is_chosen else await dialer.connect_to_one_of(mesh, self._hosts)
        if not self._is_stolen(client.name, client.id):
            return None
        running = [row for row in await client.nodes(mesh) if row.is_host and row.is_up]
        trusted = [row for row in running if not self._is_stolen(row.name, row.id)]
        return await dialer.connect_to_one_of(mesh, trusted) if trusted else None

    def _is_stolen(self, name: str, node_id: str) -> bool:
        return name in self._stolen_names or node_id in self._stolen_names

    async def use_one_of(self, hosts: Sequence[ListedNode]) -> None:
        """Sends all further requests to one of these hosts."""
        self._hosts = hosts
        if (await self.client()).id not in {host.id for host in hosts}:
            await self.aclose()

    async def view(self) -> MeshView:
        client = await self.client()
        sync = self._sync(client)
        await sync.update()
        # The operators come first: an agent that has just started lists them only once it knows which hosts are away.
        listing = await client.fetch(OPERATORS, Query(mesh=client.mesh, all=True))
        nodes = await list_all_nodes(client, client.mesh)
        more = listing.more
        state = sync.access.state
        return MeshView(
            nodes,
            listing.rows,
            state,
            more.get("own_keys", {}),
            first_keys=more.get("first_keys", {}),
            forgotten={**more.get("forgotten", {}), **state.removed_names},
            stolen=state.stolen,
        )

    async def stored_times(self, since_ms: int) -> dict[str, int]:
        """Returns when the mesh received each grant and admission, by fingerprint or node id.

        The connected host may be the thief's, so the latest time counts among the connected host's and this machine's.
        A second host's times count too, if they show that the connected host was admitted after `since_ms`.
        """
        client = await self.client()
        sync = self._sync(client)
        sources = [(await fetch_access(client)).stored_times(), sync.access.stored_times()]
        with log_and_ignore(logger, "asking a second host", QuarterdeckError):
            _, other = await sync.log_in_to_one_of(sync.known_hosts())
            if isinstance(other, Client):
                async with other:
                    seen = (await fetch_access(other)).stored_times()
                if seen.get(client.id, 0) >= since_ms:
                    sources.append(seen)
        subjects = {subject for times in sources for subject in times}
        return {subject: max(times.get(subject, 0) for times in sources) for subject in subjects}

    async def responding(self, nodes: Collection[str]) -> set[str]:
        """Returns the ids in `nodes` whose hosts this machine can log in to, even if the agent can't reach them."""
        sync = self._sync(await self.client())
        responding = set()

        async def probe(host: KnownHost) -> None:
            with log_and_ignore(logger, "probing an offline host", Unreachable):
                _, client = await sync.log_in_to_one_of([host])
                if isinstance(client, Client):
                    responding.add(host.id)
                    await client.close()

        await asyncio.gather(*(probe(host) for host in sync.known_hosts() if host.id in nodes))
        return responding

    # --- signing

    async def signer(self) -> KeySigner:
        """Returns the operator's signing key. If an ssh-agent has several keys, one is chosen for all steps."""
        if self._signer is None:
            client = await self.client()
            self._signer = await choose_signer(await self.scope.signer(), client, client.id, "lock_out")
            self._signer.others = ()
        return self._signer

    async def signer_keys(self) -> list[str]:
        """Returns the fingerprint of the signing key, and for a certificate also that of its authority."""
        return fingerprints_of(blob_of((await self.signer()).line))

    async def sign_with(self, key_file: Path) -> None:
        """Logs in and signs with this key from now on."""
        await self.aclose()
        self.scope = self.scope.with_key(key_file)
        self._signer = None

    async def _send(self, verb: str, fields: Mapping[str, object]) -> OpResult:
        signer = await self.signer()
        return await send_access_op(await self.client(), signer, verb, fields, self.scope.timeout_s)

    # --- steps

    async def grant_admin(self, path: Path) -> None:
        """Creates this key unless it exists, grants it `admin`, verifies a login, and signs with it from now on."""
        user, _, machine = key_comment().rpartition("@")
        # The old key's name must stay unambiguous, so that the command can be repeated with that name.
        comment = f"{user}-{time.strftime('%Y%m%d-%H%M%S')}@{machine}"
        key = make_identity(path, comment)
        # An interrupted command may have created the key already, under an earlier name.
        line = portable_line(public_file(path).read_text(encoding="utf-8").strip(), "admin")
        require_done(await self._send("grant_operator", {"line": line}), "granting the new key")
        link = await (await self.client()).log_in_again(key, "op")
        try:
            role = (await link.call(HELLO, Empty())).get("role")
        finally:
            await link.close()
        if role != "admin":
            raise Refused("role", f"the new key {path} has the role {role}, so nothing was revoked")
        await self.sign_with(path)

    async def adopt_new_key(self) -> None:
        """Makes the new admin key this machine's operator key, and keeps a backup of the old key."""
        home = self.scope.home
        path = new_key_file(home)
        if key_fingerprint(path) != key_fingerprint(home.operator_key_file):
            comment = public_file(path).read_text(encoding="utf-8").split()[-1]
            replace_operator_key(home, read_identity(path, "new operator key"), comment)
        await self.sign_with(home.operator_key_file)
        path.unlink()
        public_file(path).unlink(missing_ok=True)

    async def revoke(self, theft: Theft, report: Callable[[ListedOperator], None]) -> None:
        """Revokes the stolen keys and the keys that they granted, including keys that the thief grants meanwhile."""
        failures = 0
        while True:
            client = await self.client()
            keys = (await client.fetch(OPERATORS, Query(mesh=client.mesh))).rows
            pending = keys_to_revoke(theft, keys, await self.signer_keys())
            if not pending:
                break
            key = pending[0]
            result = await self._send("revoke_operator", revocation_fields(key))
            if result["result"] in SUCCESS_RESULTS:
                report(key)
                continue
            # A lost connection hides the result. The next list shows whether the key was revoked.
            failures += 1
            if result["result"] == "refused" or failures == ATTEMPTS:
                require_done(result, f"revoking {key.comment or key.fingerprint}")

    async def repeat_refused_revocations(self, theft: Theft) -> None:
        """Revokes the stolen keys again whose revocation this machine has refused, because it met the thief's side first.

        A deploy from this machine would otherwise give them their roles back.
        """
        client = await self.client()
        keys = (await client.fetch(OPERATORS, Query(mesh=client.mesh))).rows
        for key in thiefs_keys(theft, keys, await self.signer_keys()):
            if key.fingerprint in self._sync(client).access.state.roster:
                result = await self._send("revoke_operator", revocation_fields(key))
                require_done(result, f"revoking {key.comment or key.fingerprint}")

    async def void_unseen_records(self, theft: Theft) -> None:
        """Invalidates the access records that the thief signed, but that only other hosts have, such as a cut-off one."""
        client = await self.client()
        access = await fetch_access(client)
        rows = (await client.fetch(OPERATORS, Query(mesh=client.mesh))).rows
        keys = {key.fingerprint for key in thiefs_keys(theft, rows, await self.signer_keys())}
        # A restored agent may lack one of the mesh's first operators.
        operators = {*access.state.grants, *self._sync(client).access.state.grants}
        for key in sorted(keys & operators):
            ids = [entry.id for entry in access.entries if key in entry.keys]
            for known in known_records(key, ids):
                require_done(await self._send("remove", {"nodes": [], "known": known}), "voiding records")

    async def remove(
        self, nodes: Collection[str], stolen: Collection[str] = (), invitations: Collection[str] = ()
    ) -> None:
        """Removes nodes and invitations from the mesh."""
        signer = await self.signer()
        client = await self.client()
        await send_removal(client, signer, self.scope.timeout_s, nodes, stolen, invitations)

    async def replace_mesh_key(self) -> None:
        """Rotates the key that encrypts gossip, and waits until the old one has expired."""
        signer = await self.signer()
        client = await self.client()
        generation = (await client.ask(KEYS, Empty()))["generation"] + GENERATIONS_PER_ROTATION
        fields = {"retire_ms": RETIRE_MIN_MS}
        result = await OpSender(client, signer).act("rotate_key", client.id, fields, self.scope.timeout_s)
        require_done(result, "replacing the mesh key")

        deadline = time.monotonic() + self.scope.timeout_s
        while True:
            keys = await client.ask(KEYS, Empty())
            if keys["generation"] >= generation and keys["stage"] == "settled":
                break
            if time.monotonic() >= deadline:
                waiting = ", ".join(keys["waiting_for"]) or "all hosts"
                raise Fail(TIMED_OUT, f"the new mesh key hasn't reached {waiting} yet")
            await asyncio.sleep(POLL_EVERY_S)
        await fetch_rotated_key(self.scope, client)
