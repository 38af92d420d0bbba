"""Sends ops that change the access set, and makes sure that the hosts store a revocation or removal."""

import asyncio
import logging
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import AccessSet
from agent.protocol.api.access import SPREAD_ACCESS, LaggingHost, SpreadRequest
from agent.protocol.ops.access_args import REMOVED_MAX
from discovery.errors import LocalError, QuarterdeckError, Refused, Unreachable
from discovery.versions import passes_access_to
from tui.client.client import Client
from tui.client.dial.access_sync import AccessSync, exchange, fetch_access
from tui.client.dial.verified_client import access_sync_of
from tui.keys.known_hosts import KnownHost
from tui.keys.signers import Fields, Signer
from tui.ops.op_result import SUCCESS_RESULTS, OpResult
from tui.ops.scope import print_notice
from tui.ops.sender import OpSender

logger = logging.getLogger(__name__)

SPREAD_TIMEOUT_S = 30.0
POLL_EVERY_S = 0.2
LOGINS_AT_ONCE = 16


@dataclass
class Spread:
    """The hosts that haven't stored a revocation or removal, by node id."""

    lagging: dict[str, LaggingHost] = field(default_factory=dict)

    @property
    def silent(self) -> list[str]:
        """The names of the hosts that don't respond. They get the change from the next peer or command that reaches them."""
        return sorted(host.name for host in self.lagging.values() if not host.answers)

    @property
    def problems(self) -> list[str]:
        """An error line for each host that responds but hasn't stored the change. Any such line fails the command."""
        return sorted(
            f"{host.name} hasn't stored the change ({host.problem}); fix that or run `qd deploy {host.name}`, "
            "and repeat this command"
            for host in self.lagging.values()
            if host.answers
        )


async def send_access_op(
    client: Client, signer: Signer, verb: str, fields: Fields, timeout_s: float
) -> OpResult:
    """Sends an op that changes access to the mesh. If the agent accepts it, also stores its record on this machine."""
    client = client.for_mesh(client.mesh)
    await client.verify_agent(print_notice)
    sender = OpSender(client, signer)
    result = await sender.act(verb, client.id, fields, timeout_s)
    logger.debug("%s: %s (%s)", verb, result["result"], result["code"])
    sync = access_sync_of(client)
    if result["result"] in SUCCESS_RESULTS and sender.last_op and sync:
        try:
            await sync.store_own(AccessRecord(sender.last_op.message, sender.last_op.signature))
        except LocalError as error:
            print_notice(f"a mesh that is rebuilt from this machine's backup would lack the change: {error}")
    return result


def require_done(result: OpResult, step: str) -> None:
    if result["result"] in SUCCESS_RESULTS:
        return
    text = f"{step}: {result['reason'] or result['result']}"
    raise Refused(str(result["code"]), text) if result["result"] == "refused" else Unreachable(text)


async def send_removal(
    client: Client,
    signer: Signer,
    timeout_s: float,
    nodes: Collection[str],
    stolen: Collection[str] = (),
    invitations: Collection[str] = (),
) -> None:
    """Sends the ops that remove nodes and invitations."""
    for fields in remove_fields(nodes, stolen, invitations):
        require_done(await send_access_op(client, signer, "remove", fields, timeout_s), "removing nodes")


def remove_fields(
    nodes: Collection[str], stolen: Collection[str] = (), invitations: Collection[str] = ()
) -> Iterator[dict[str, object]]:
    """Yields the arguments of `remove` ops for the nodes and invitations, split to fit the size limit of an op."""
    for start in range(0, max(len(nodes), len(invitations)), REMOVED_MAX):
        batch = sorted(nodes)[start : start + REMOVED_MAX]
        yield {
            "nodes": batch,
            "stolen": [node for node in batch if node in stolen],
            "invitations": sorted(invitations)[start : start + REMOVED_MAX],
        }


async def remove_nodes(client: Client, signer: Signer, nodes: Collection[str], timeout_s: float) -> Spread:
    """Ends the membership of these node ids on every host that responds. They must not include the connected agent."""
    await send_removal(client, signer, timeout_s, nodes)
    return await spread(client)


async def spread(client: Client, *, is_own_key: bool = False) -> Spread:
    """Delivers all revocations and removals to every host that responds. Returns the hosts that still lack them.

    The agent sends them to its peers, and this machine to the known hosts that the agent can't reach. `is_own_key`
    means that the operator's key was revoked, so a refused login proves that a host has the revocation.
    """
    client = client.for_mesh(client.mesh)
    sync = access_sync_of(client)
    result = Spread()
    reached: set[str] = set()
    access = sync.access if sync else None
    try:
        running = [row for row in await client.nodes(client.mesh) if row.is_up]
        # This machine's set lacks the change if its list of the first operators is outdated.
        access = await fetch_access(client)
        response = await client.call(SPREAD_ACCESS, SpreadRequest(access.removal_ids), SPREAD_TIMEOUT_S)
        result.lagging = {host.id: host for host in response.lagging}
        for row in running:
            if row.is_host and not passes_access_to(client.hello, row.data):
                problem = f"{client.name} runs another version, and doesn't pass it on"
                result.lagging[row.id] = LaggingHost(row.id, row.name, True, problem)
        reached = {row.id for row in running} - result.lagging.keys()
    except QuarterdeckError as error:
        if not is_own_key:
            raise
        logger.debug("the agent no longer serves the revoked key: %s", error)
    if sync is None or access is None:
        return result

    slots = asyncio.Semaphore(LOGINS_AT_ONCE)

    async def take_to(host: KnownHost) -> None:
        try:
            async with slots:
                await _deliver(sync, host, access)
        except Unreachable as error:
            result.lagging.setdefault(host.id, LaggingHost(host.id, host.name, False, str(error)))
            return
        except QuarterdeckError as error:
            if not (is_own_key and isinstance(error, Refused) and error.code == "revoked"):
                # The agent's report has the host's own explanation.
                if host.id not in result.lagging or not result.lagging[host.id].answers:
                    problem = error.sentence if isinstance(error, Refused) else str(error)
                    result.lagging[host.id] = LaggingHost(host.id, host.name, True, problem)
                return
        result.lagging.pop(host.id, None)

    await asyncio.gather(*(take_to(host) for host in sync.known_hosts() if host.id not in reached))
    return result


async def _deliver(sync: AccessSync, host: KnownHost, access: AccessSet) -> None:
    """Logs in to a host and sends it the access records. Raises Unreachable, or Refused if the host doesn't store them."""
    _, client = await sync.log_in_to_one_of([host])
    if isinstance(client, Refused):
        raise client
    async with client:
        await client.require_supported("upgrade it")
        _, refused_ids = await exchange(client, access)
        if not refused_ids.isdisjoint(access.removal_ids):
            raise Refused("not_kept", "it refuses the records, or can't write them")
