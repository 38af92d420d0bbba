"""Fetches the data for an operation's preview that the node list doesn't contain."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from agent.protocol.api.jobs import (
    IMAGE_PLAN,
    IMAGE_PLAN_TIMEOUT_S,
    JOB_OBSTACLES,
    ImagePlanRequest,
    JobObstaclesRequest,
)
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.jobs import JOBS
from agent.protocol.lists.listing import Query
from agent.protocol.lists.services import SERVICES, unsafe_stop_text
from agent.protocol.ops.job_args import ImageArgs
from agent.protocol.ops.message import ADOPTED_STOP_VERBS, VERBS
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.chains import Chains
from agent.views.lists.daemons import Daemons
from discovery.errors import QuarterdeckError, Refused
from discovery.text import clean
from tui.model.host_page.replica_sections import held_chains
from tui.model.ops.reboot_warnings import GUEST_ENGINES, failed_reload_warnings, reboot_warnings
from tui.model.ops.service_ref import is_daemon
from tui.ops.prepare.operations import (
    Details,
    FleetView,
    JobOperation,
    NodeOperation,
    Operation,
    ServiceOperation,
    ServiceTarget,
)
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

QUERIED_NODES_MAX = 16
"""The preview names the daemons of this many targets, and counts those of the others."""
TIMEOUT_S = 10.0


async def read_details(operation: Operation, view: FleetView, client_of: Callable[[str], Client]) -> Details:
    """Fetches the data for an operation's preview from the hosts. `client_of(node id)` returns a target's client.

    If a request that checks for a risk fails, a warning says that the risk is unknown.
    """
    reader = _DetailReader(client_of, view.now)
    targets = view.find_rows(operation.node_ids)
    await asyncio.gather(*reader.requests_for(operation, targets))
    reader.details.warnings.sort()  # the order of the responses varies
    return reader.details


class _DetailReader:
    def __init__(self, client_of: Callable[[str], Client], now: float) -> None:
        self.details = Details()
        self._client_of = client_of
        self._now = now

    def requests_for(self, operation: Operation, targets: Sequence[NodeRow]) -> list[Awaitable[None]]:
        """Returns the requests that fill in `details` when they are awaited."""
        match operation:
            case NodeOperation():
                return self._node_requests(operation.verb, targets)
            case JobOperation() if targets:
                return self._job_requests(operation, targets)
            case ServiceOperation() if operation.verb in ("stop", "restart"):
                daemons = [service for service in operation.services if is_daemon(service.name)]
                return [self._read_or_warn(partial(self._read_adopted, daemon)) for daemon in daemons]
        return []

    def _node_requests(self, verb: str, targets: Sequence[NodeRow]) -> list[Awaitable[None]]:
        requests = []
        if VERBS[verb].stops_daemons:
            requests += self._daemon_requests(targets)
        if verb in ADOPTED_STOP_VERBS:
            with_daemons = [row for row in targets if row.present and row.daemons and row.daemons[0]]
            for host in with_daemons[:QUERIED_NODES_MAX]:
                requests.append(self._read_or_warn(partial(self._read_adopted_reloads, host)))
        if verb == "drop_replicas":
            requests += [self._read_or_warn(partial(self._read_held_copies, node)) for node in targets]
        if verb == "kill":
            one_per_mesh = {row.mesh: row for row in targets}
            for node in one_per_mesh.values():
                subject = f"whether other nodes of {node.mesh} have copies of its files"
                requests.append(self._read_or_warn(partial(self._read_chains, node), subject))
        return requests

    def _job_requests(self, job: JobOperation, targets: Sequence[NodeRow]) -> list[Awaitable[None]]:
        requests: list[Awaitable[None]] = []
        if "patch" in job.fields or job.options.reboot == "always":
            requests.append(self._read_or_warn(partial(self._read_job_obstacles, job, targets)))
        if job.options.drain:
            requests += self._daemon_requests(targets)
        if "patch" in job.fields:
            subject = "the result of the last patch job"
            requests.append(self._read_or_warn(partial(self._read_last_patch, targets[0]), subject))
        if job.images is not None:
            for host in targets:
                read = partial(self._read_image_plan, host, job.images, job.is_shown)
                requests.append(self._read_or_warn(read, f"the changes on {host.name}", IMAGE_PLAN_TIMEOUT_S))
        if job.options.reboot != "never" or job.options.drain:
            subject = "which services are not enabled"
            requests.append(self._read_or_warn(partial(self._read_reboot_effects, job, targets), subject))
        return requests

    def _daemon_requests(self, targets: Sequence[NodeRow]) -> list[Awaitable[None]]:
        with_daemons = [row for row in targets if row.present and row.daemons and row.daemons[0]]
        return [
            self._read_or_warn(partial(self._read_daemons, row)) for row in with_daemons[:QUERIED_NODES_MAX]
        ]

    async def _read_or_warn(
        self, read: Callable[[], Awaitable[None]], subject: str = "", timeout_s: float = TIMEOUT_S
    ) -> None:
        """Makes one request. If the request fails, a warning says that its `subject` is unknown."""
        try:
            async with asyncio.timeout(timeout_s):
                await read()
        except (QuarterdeckError, TimeoutError) as error:
            logger.debug("a request for the preview failed: %r", error)
            if subject:
                reason = clean(str(error)) or "no response"
                self.details.warnings.append(f"can't determine {subject}: {reason}")

    async def _read_daemons(self, node: NodeRow) -> None:
        page = await self._client_of(node.id).node(node.id)
        if clean(page.get("answered_by")) == node.name:
            daemons = Daemons()
            daemons.add_page(node.id, page.get("daemons"), self._now)
            self.details.daemons.update(daemons.running_names(self._now))

    async def _read_held_copies(self, node: NodeRow) -> None:
        page = await self._client_of(node.id).node(node.id)
        self.details.held_copies.update(held_chains(page, node))

    async def _read_chains(self, node: NodeRow) -> None:
        listing = await self._client_of(node.id).fetch(CHAINS, Query(mesh=node.mesh))
        chains = Chains()
        chains.fold(listing, self._now)
        self.details.chains += chains.recent(self._now)

    async def _read_job_obstacles(self, job: JobOperation, hosts: Sequence[NodeRow]) -> None:
        request = JobObstaclesRequest(
            hosts=[host.id for host in hosts],
            patches="patch" in job.fields,
            reboots=job.options.reboot == "always",
        )
        client = self._client_of(hosts[0].id).for_mesh(hosts[0].mesh)
        response = await client.call(JOB_OBSTACLES, request, TIMEOUT_S)
        self.details.job_obstacles = response.by_host

    async def _read_last_patch(self, host: NodeRow) -> None:
        """Finds the hosts that the last patch job broke, because a new job may install the same packages on more hosts."""
        listing = await self._client_of(host.id).fetch(JOBS, Query(mesh=host.mesh))
        patches = [job for job in listing.rows if job.op == "patch" and not job.missed]
        last = max(patches, key=lambda job: job.started_at_ms, default=None)
        if last is not None and last.state == "failed" and any(each.upgraded for each in last.hosts):
            self.details.broken_hosts = {each.node_id for each in last.hosts if each.failed}
            self.details.warnings.append(
                f"the last patch job failed, and this one may harm more hosts: {clean(last.reason)}"
            )

    async def _read_image_plan(self, host: NodeRow, args: ImageArgs, asks_registry: bool) -> None:
        request = ImagePlanRequest(
            node=host.id,
            patterns=args.patterns_of(host.id),
            rollback=args.rollback,
            asks_registry=asks_registry,
        )
        try:
            client = self._client_of(host.id).for_mesh(host.mesh)
            plan = await client.call(IMAGE_PLAN, request, IMAGE_PLAN_TIMEOUT_S)
        except Refused as error:
            if error.code == "role":
                self.details.role_refusal = error
            raise
        self.details.image_plans[host.id] = plan

    async def _read_reboot_effects(self, job: JobOperation, hosts: Sequence[NodeRow]) -> None:
        """Warns of the guests, such as VMs, that a reboot stops, and of services that won't start again afterwards."""
        query = Query(mesh=hosts[0].mesh, nodes=tuple(host.id for host in hosts), all=True, usage=False)
        listing = await self._client_of(hosts[0].id).fetch(SERVICES, query)
        incomplete = {*listing.missing.names, *(each.node for each in listing.unread if not each.is_absent)}
        for host in hosts:
            unread = {each.source for each in listing.unread if each.node == host.name}
            listed_engines = GUEST_ENGINES - unread
            own = [each for each in listing.rows if each.node_id == host.id]
            warnings = failed_reload_warnings(own, job.options.reboot, host.name, force="force" in job.fields)
            if job.options.reboot != "never":
                warnings += reboot_warnings(own, listed_engines)
            if host.name in incomplete:
                warnings.insert(
                    0, f"can't determine which services are not enabled; see `qd services {host.name}`"
                )
            self.details.host_warnings[host.id] = [clean(f"{host.name}: {text}") for text in warnings]

    async def _read_adopted_reloads(self, host: NodeRow) -> None:
        listing = await self._client_of(host.id).fetch(SERVICES, Query(nodes=(host.id,), usage=False))
        units = [each.name for each in listing.rows if each.wanted_as and each.reload_failed]
        if units:
            self.details.warnings.append(
                clean(f"{host.name} will refuse: {unsafe_stop_text(units, host.name)}")
            )

    async def _read_adopted(self, daemon: ServiceTarget) -> None:
        query = Query(nodes=(daemon.node_id,), usage=False)
        listing = await self._client_of(daemon.node_id).fetch(SERVICES, query)
        for service in listing.rows:
            if service.wanted_as == daemon.name:
                self.details.adopted[daemon.node_id, daemon.name] = service
