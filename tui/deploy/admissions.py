"""Signs for the hosts of `qd deploy` and gives them the mesh's keys, and ends the memberships of `qd undeploy`."""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

import msgspec

from agent.chain.admin.access_record import AccessRecord, access_message
from agent.chain.admin.access_set import AccessSet
from agent.mesh.admission.access_exchange import to_wire_records
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.access_handover import is_other_side
from agent.mesh.admission.bootstrap import read_seeds
from agent.mesh.admission.genesis_file import check_first_keys, load_genesis, trusted_first_keys
from agent.protocol.api.access import MEMBERS
from agent.protocol.api.admission import JoinBundle
from agent.protocol.api.greet import SEEDS_MAX
from agent.protocol.ops.access_args import Admitted
from agent.protocol.ops.message import NAMESPACE
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.rpc import Empty
from discovery.wording import some_names
from tui.client.dial.access_sync import exchange, login_fingerprints
from tui.client.dial.stored_access import NodeRemoved, access_home
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.installer.host_facts import Installed, NodeRow
from tui.deploy.mesh.host_admission import (
    Standing,
    choose_secrets,
    host_access,
    may_change_sides,
    removed_only_on,
    standing_of,
    unshared_removals,
    without_stale_grants,
)
from tui.deploy.mesh.membership import MeshMembership
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.reclaim_home import TrustedAccess
from tui.deploy.ssh.ssh_login import HostError
from tui.ops.access_change import remove_fields, remove_nodes
from tui.ops.admit_nodes import (
    admit_fields,
    admit_inherited,
    admit_nodes,
    id_of,
    right_of_name,
    verified_access,
)
from tui.ops.mesh_keys import (
    fetch_join_bundle,
    local_join_bundle,
    replace_possibly_stolen_key,
    update_own_keys,
)
from tui.ops.scope import print_notice

logger = logging.getLogger(__name__)


class Admissions:
    """Signs and distributes the records that admit nodes to a mesh or remove them, for one deploy or undeploy.

    The records are sent through a verified agent. If no agent responds, they are only stored on this machine and on the
    hosts being deployed, which pass them on.
    """

    def __init__(self, membership: MeshMembership) -> None:
        self.membership = membership
        self._mesh = membership.mesh
        self._access = self._file().read()
        self._inherited: set[str] | None = None
        """Ids of the members that nobody has signed for. None unless an agent responds."""
        self._disagreeing: set[str] = set()
        """Names of the hosts whose records contradict this machine's, or each other."""
        self._keys: asyncio.Task[JoinBundle] | None = None

    def _file(self) -> AccessFile:
        return AccessFile(access_home(self.membership.scope.home, self._mesh), self._mesh)

    # --- planning

    async def connect(self, hosts: Sequence[InspectedHost]) -> None:
        """Connects to a member of the mesh, and fetches the signed access records. `hosts` are being deployed or removed."""
        for host in hosts:
            if host.key_id in self._access.state.removed or host.lacks_genesis:
                self.membership.avoid(host.node)
            elif is_other_side(host_access(host, self._mesh), self._access):
                self.membership.avoid(host.node)
                self._disagreeing.add(host.task.to)
        await self._refresh({host.node for host in hosts})

    async def _refresh(self, suspects: Collection[str | None] = ()) -> None:
        """Fetches the access records and the members that predate them, but not from a non-member listed in `suspects`."""
        while (client := await self.membership.find()) is not None:
            try:
                self._access = await verified_access(client)
                self._inherited = {id_of(node.pub) for node in (await client.ask(MEMBERS, Empty())).inherited}
            except Refused as error:
                if error.code != "unverified":
                    raise
                logger.debug("%s: avoided: %s", client.name, error.sentence)
                if not isinstance(error, NodeRemoved):
                    self._disagreeing.add(client.name)
            else:
                is_member = client.id in self._access.state.members or client.id in self._inherited
                if is_member or client.id not in suspects:
                    return
            self._inherited = None
            self.membership.avoid(client.id)
            await client.close()

    def without_stolen(
        self, hosts: Sequence[InspectedHost], reported: Collection[str]
    ) -> list[InspectedHost]:
        """Returns the hosts that weren't locked out as stolen. Marks the stolen ones as failed."""
        stolen = {*reported, *self._access.state.stolen}
        for host in hosts:
            recorded_row = (host.record or {}).get("row")
            # The record of a clone with its own key still has the id of the original.
            is_member = host.key_id in self._access.state.members or host.key_id in (self._inherited or ())
            if host.key_id in stolen or (recorded_row and recorded_row["id"] in stolen and not is_member):
                host.task.fail(
                    "was locked out as stolen, and gets no keys; reinstall it, or first run "
                    f"`qd undeploy {host.task.to}`"
                )
        return [host for host in hosts if not host.task.status]

    async def plan(self, plans: Sequence[PlannedHost], secrets: bool | None) -> list[PlannedHost]:
        """Adds to each plan whether the host needs a new admission and may hold all secrets. `secrets` is the CLI flag."""
        decided = {plan.host: self._decided_right(plan) for plan in plans}
        has_root_host = await self._has_other_root_host(plans) or any(
            not plan.is_read_only and decided[plan.host] is not False for plan in plans
        )
        completed = []
        for plan in plans:
            host = plan.host
            has_secrets = choose_secrets(
                secrets,
                decided[host],
                is_read_only=plan.is_read_only,
                is_converted=plan.changes_mode and not host.is_new,
                has_root_host=has_root_host,
            )
            standing: Standing | None = Standing()
            if plan.changes_release or (host.runner is None and not host.is_new):
                standing = None  # Its agent may have no access set, or no Python can read its files yet.
            elif not host.is_new:
                standing = await host.task.guarded(self._standing(host))
            had_secrets = None if host.is_new else decided[host] is not False
            completed.append(replace(plan, standing=standing, secrets=has_secrets, had_secrets=had_secrets))
        return [plan for plan in completed if not plan.host.task.status]

    async def _standing(self, host: InspectedHost, *, is_starting: bool = False) -> Standing:
        """Returns a host's membership status. Raises HostError if a deployment can't settle its revocations or removals."""
        unshared = "; ".join(dict.fromkeys(unshared_removals(host, self._access)))
        if unshared:
            if not may_change_sides(host, self._access, await self._own_keys(), wall_ms()):
                raise HostError(
                    f"disagrees with this machine about the mesh's admins: there, {unshared}; only the admin who "
                    "revoked that signer can deploy it"
                )
            await self._require_no_split(host)
            host.task.report(
                f"your side refuses what this host has stored: {unshared}; repeat what was no theft"
            )
        row = await self.membership.row(host.key_id or "")
        is_expected = self._inherited is not None and host.installed["row"] is not None and not is_starting
        is_seen = not is_expected or bool(row and row.is_up)
        return standing_of(host, self._access, self._inherited, is_seen=is_seen)

    async def _require_no_split(self, host: InspectedHost) -> None:
        """Raises HostError if the host would keep refusing running hosts of the mesh."""
        removed = removed_only_on(host, self._access)
        rows = await self.membership.rows()
        names = sorted(row.name for row in rows if row.id in removed and row.is_host and row.is_up)
        if names:
            raise HostError(
                f"has locked out {some_names(names)}, by a key that your side has revoked; if that was right, repeat it "
                f"with `qd forget {names[0]} --stolen`; otherwise stop this host's agent, run "
                f"`qd undeploy {host.task.to}`, and deploy it again"
            )

    def _decided_right(self, plan: PlannedHost) -> bool | None:
        access = self._access.merged(host_access(plan.host, self._mesh).records).access
        member = access.state.members.get(plan.host.key_id or "")
        if member is not None and not member.is_right_inherited:
            return member.secrets
        right = right_of_name(access, plan.settings.name)
        # A read-only host doesn't get the secrets just because a root host once had its name.
        was_read_only = any(node.read_only for node in plan.former)
        is_other_mode = plan.host.is_new and plan.is_read_only and not was_read_only
        return None if right and is_other_mode else right

    async def _has_other_root_host(self, plans: Sequence[PlannedHost]) -> bool:
        """Returns True if a host that isn't being deployed runs its agent as root and holds all secrets."""
        replaced = {plan.host.node for plan in plans} | {node.id for plan in plans for node in plan.former}
        rows = [row for row in await self.membership.rows() if row.is_host]
        return any(
            host.id not in replaced
            and self.has_secrets(host.id)
            and not host.read_only
            and host.max_role in (None, "admin")
            for host in rows or self.membership.stored_hosts()
        )

    async def name_restored_operators(self, plans: Sequence[PlannedHost]) -> None:
        """Prints the operators that new hosts would trust only because of local files, which may be an old backup."""
        if len(self._access.state.roster) < 2 or not await self._may_be_rebuild(plans):
            return
        own_keys = await self._own_keys()
        roster = without_stale_grants(self._access, own_keys).state.roster
        names = [
            f"{grant.comment or key} ({grant.role})" for key, grant in roster.items() if key not in own_keys
        ]
        if names:
            print_notice(
                f"new hosts also get these operators from this machine's files: {', '.join(names)}; revoke any key that "
                "has lost its access since"
            )

    async def _may_be_rebuild(self, plans: Sequence[PlannedHost]) -> bool:
        return any(plan.host.is_new for plan in plans) and await self.membership.find() is None

    async def _own_keys(self) -> set[str]:
        return await login_fingerprints(self.membership.scope.home, self.membership.scope.operator_key)

    def has_secrets(self, node: str) -> bool:
        """Returns True if a node may hold all secrets. A node without a signed admission predates them, and may."""
        member = self._access.state.members.get(node)
        return member is None or member.secrets

    async def knows(self, plan: PlannedHost) -> bool:
        """Returns True if the host's node is or was a member of the mesh."""
        state = self._access.state
        is_recorded = plan.host.key_id in (*state.members, *state.removed)
        return is_recorded or await self.membership.has_host(plan.settings.name)

    # --- admitting

    async def admit(self, plans: Sequence[PlannedHost]) -> None:
        """Admits the hosts' node keys with one signature, and sends the mesh's keys to the hosts. Marks failed hosts."""
        nodes = await asyncio.gather(*(plan.host.task.guarded(self._admission_of(plan)) for plan in plans))
        keyed = [(plan, node) for plan, node in zip(plans, nodes, strict=True) if node is not None]
        if not keyed:
            return
        try:
            if await self._may_be_rebuild(plans):
                own_keys = await self._own_keys()
                self._access = self._file().update(lambda stored: without_stale_grants(stored, own_keys))
            await self._sign([node for _, node in keyed])
            bundle = await self.bundle()
        except QuarterdeckError as error:
            for plan, _ in keyed:
                plan.host.task.fail_with(error)
            return
        await asyncio.gather(
            *(plan.host.task.guarded(plan.join(bundle, node=id_of(node.pub))) for plan, node in keyed)
        )

    async def _admission_of(self, plan: PlannedHost) -> Admitted:
        plan.host.task.step = "join"
        # This machine may have met only the thief's side of mutual revocations.
        if plan.host.is_new and self._disagreeing and await self.membership.find() is None:
            raise HostError(
                f"can't join while this machine and {some_names(sorted(self._disagreeing))} disagree about the mesh's "
                "admins; deploy those hosts first"
            )
        plan.host.task.report(plan.problem or f"joining {self._mesh}")
        mesh_pub = Identity.from_openssh((await self._mesh_keys()).identity).pub
        removed = {*self._access.state.removed, *host_access(plan.host, self._mesh).state.removed}
        return self._admitted(plan, await plan.node_key(mesh_pub, removed))

    def _admitted(self, plan: PlannedHost, pub: bytes) -> Admitted:
        """Returns the admission to sign for a host. Raises HostError rather than rename another node that has this key."""
        name = plan.settings.name
        member = self._access.state.members.get(id_of(pub))
        if member is not None and member.name != name:
            # After an interrupted rename, this machine still knows the member by the host's ssh login.
            was_deployed_here = any(
                host.pub == member.pub
                and host.name == member.name
                and host.login
                and host.login.host == plan.host.name
                for host in self.membership.stored_hosts()
            )
            if not was_deployed_here:
                raise HostError(
                    f"has the node key of {member.name}; give it a new one there with `qd rekey {name}`"
                )
        secrets = None if plan.is_right_open else plan.secrets
        return Admitted(pub, name, secrets, had_secrets=bool(plan.had_secrets))

    async def admit_new_name(self, plan: PlannedHost, pub: bytes) -> None:
        """Renames the member with the key `pub`, by signing an admission with the name in the plan."""
        await self._sign([self._admitted(plan, pub)])

    async def rejoin_after_upgrade(self, plan: PlannedHost) -> NodeRow | None:
        """Admits an upgraded host that the mesh doesn't list, and returns its new status. None if it is already a member.

        The host must be upgraded first, because an agent of another version can't be given a new mesh key.
        """
        host = plan.host
        await self._refresh()
        if self._inherited is None:
            return None
        host.installed = await host.order("stand")
        plan = replace(plan, standing=await self._standing(host, is_starting=True))
        if not plan.problem:
            return None
        node = await self._admission_of(plan)
        await self._sign([node])
        await plan.join(await self.bundle(), node=id_of(node.pub))
        installed: Installed = await host.order("stand")
        return installed["row"]

    async def settle(self, running: Mapping[bytes, PlannedHost]) -> None:
        """Signs the admissions still missing or outdated after a deployment. `running` has the hosts' plans by node key."""
        try:
            await self._refresh()
            members = self._access.state.members
            nodes = []
            for pub, plan in running.items():
                member = members.get(id_of(pub))
                if member is None or member.is_right_inherited or member.secrets != plan.secrets:
                    nodes.append(self._admitted(plan, pub))
            if nodes or self._inherited:
                await self._sign(nodes)
        except (HostError, QuarterdeckError) as error:
            print_notice(f"the admissions weren't signed: {error}")
            for plan in running.values():
                if plan.changes_secrets:
                    plan.host.task.step = "admit"
                    plan.host.task.fail(f"its right to secrets is unchanged: {error}")
            return
        for plan in running.values():
            if plan.changes_secrets:
                plan.host.task.end("done")

    async def _sign(self, nodes: Sequence[Admitted]) -> None:
        """Signs admissions, locally if no agent responds."""
        scope = self.membership.scope
        if (client := await self.membership.find()) is not None:
            # A new host inherits no members, so it would reject those that nobody has signed for.
            await admit_inherited(scope, client, besides={id_of(node.pub) for node in nodes})
            await admit_nodes(scope, client, nodes)
        else:
            await self._sign_offline("admit", admit_fields(nodes))

    async def _sign_offline(self, verb: str, batches: Iterable[Mapping[str, object]]) -> None:
        signer = await self.membership.scope.signer()
        for fields in batches:
            message = access_message(verb, self._mesh, fields, wall_ms())
            refusals = []
            for key in (signer, *getattr(signer, "others", ())):
                merge = self._file().add([AccessRecord(message, await key.sign(message, NAMESPACE))])
                if merge.added:
                    break
                refusals += merge.refused
            else:
                raise Refused(
                    refusals[0].code, f"{verb}: needs an admin of {self._mesh}: {refusals[0].sentence}"
                )
            self._access = merge.access

    # --- keys and records for a host

    async def bundle(self) -> bytes:
        """Returns the mesh's keys and current access records, as a `JoinBundle` in JSON."""
        keys = await self._mesh_keys()
        # Evaluate the records as the host will, starting from the first operators in `keys`.
        records = [*self._file().read().records, *self._access.records]
        access = AccessSet(self._mesh, keys.genesis).merged(records).access
        client = await self.membership.find()
        if client is not None:
            agents_access = await verified_access(client)
            access, _ = await exchange(client, access.merged(agents_access.records).access)
        return msgspec.json.encode(msgspec.structs.replace(keys, access=to_wire_records(access.records)))

    async def _mesh_keys(self) -> JoinBundle:
        if self._keys is None:
            self._keys = asyncio.create_task(self._fetch_keys())
        return await asyncio.shield(self._keys)

    async def _fetch_keys(self) -> JoinBundle:
        membership = self.membership
        scope = membership.scope
        client = await membership.find()
        if client is not None:
            await verified_access(client)
            bundle = await fetch_join_bundle(scope, client)
            trusted = trusted_first_keys(scope.home, self._mesh, (await scope.signer()).fingerprint)
            check_first_keys(bundle.genesis, trusted, self._mesh, client.name)
            with log_and_ignore(logger, "updating the local mesh keys", QuarterdeckError):
                update_own_keys(scope.home, self._mesh, bundle)
        elif self._mesh in scope.home.meshes():
            replace_possibly_stolen_key(scope.home, self._mesh)
            if membership.failure is not None:
                membership.is_apart = True
                print_notice(
                    f"no host of {self._mesh} responds; new hosts get the keys on this machine, and find the others later"
                )
            bundle = local_join_bundle(scope.home, self._mesh)
        else:
            raise membership.failure or Unreachable(f"no node of {self._mesh} responds")
        seeds = dict.fromkeys([*read_seeds(scope.home, self._mesh)[: SEEDS_MAX // 2], *bundle.seeds])
        return msgspec.structs.replace(bundle, seeds=list(seeds)[:SEEDS_MAX])

    async def trusted_access(self) -> str:
        """Returns a `TrustedAccess` as JSON: the admins and access records for a read-only host that becomes a root host."""
        scope = self.membership.scope
        client = await self.membership.find()
        if client is not None:
            # The host loses its own list of inherited members, which the read-only agent could write.
            await admit_inherited(scope, client)
            await self._refresh()
        admins = [key for key, grant in self._access.state.grants.items() if grant.role == "admin"]
        admins.append((await scope.signer()).fingerprint)
        trusted = TrustedAccess(load_genesis(scope.home, self._mesh), admins, self._access.records)
        return msgspec.json.encode(trusted).decode()

    # --- removing

    async def remove(self, nodes: Collection[str], *, others_stay: bool) -> list[str]:
        """Ends the membership of the nodes with these ids. Returns a line for each problem."""
        scope = self.membership.scope
        try:
            client = await self.membership.find() if others_stay else None
            if client is not None:
                return (await remove_nodes(client, await scope.signer(), nodes, scope.timeout_s)).problems
            await self._sign_offline("remove", remove_fields(nodes))
            if others_stay:
                raise Unreachable(
                    f"no host of {self._mesh} responds; your next command that reaches one tells it"
                )
        except QuarterdeckError as error:
            logger.debug("mesh %s: the removal failed: %s", self._mesh, error)
            return [str(error)] if others_stay else []
        return []
