"""Sets up the alerts of a node: the manager, and the parts that only a notifying node loads."""

import functools
import time
from collections.abc import Callable

from agent.alerts.election.candidacy import Candidacy
from agent.alerts.wiring.alert_manager import AlertManager
from agent.context.node_context import NodeContext
from agent.jobs.job_state import Turns
from agent.mesh.federation.fanout import Fanout
from agent.mesh.inventory.inventory import Inventory
from agent.operations.node_chains import NodeChains
from agent.programs.engine import Engine
from agent.protocol.ops.secret_args import ReportTimes
from agent.rpc.nodes.member_rows import MemberRows
from agent.system.runtime.shutdown import Shutdown
from discovery.gossip_pool import GossipPool
lazy from agent.alerts.collect.gossip_peers import GossipPeers
lazy from agent.alerts.collect.local_rows import LocalRows
lazy from agent.alerts.collect.remote_rows import RemoteRows
lazy from agent.alerts.group.inhibitor import LocalNode
lazy from agent.alerts.reports.report_sender import ReportSender
lazy from agent.alerts.reports.report_sources import ReportSources
lazy from agent.alerts.wiring.alert_loop import AlertLoop
lazy from agent.alerts.wiring.timer_store import TimerStore

BACK_WITHIN_S = 180.0
"""Default time after this agent's start that other nodes get to come up before they are reported as down."""


def make_alerts(
    context: NodeContext,
    pool: GossipPool,
    life: Shutdown,
    engine: Engine,
    chains: NodeChains,
    fanout: Fanout,
    view: MemberRows,
    inventory: Inventory,
    others: Callable[[], RemoteRows],
    daemons_by_spec: Callable[[int], set[str]],
    turns: Callable[[], Turns],
    report_sources: Callable[[], ReportSources],
) -> AlertManager:
    """Creates a node's alert manager. The pipeline's code is loaded only if the node is elected.

    `others()` returns the source of rows that gossip doesn't carry. `daemons_by_spec(node)` returns the names of the
    daemons that the spec assigns to a node.
    """

    started_s = time.monotonic()
    settled_at = started_s + (context.settings.back_within_s or BACK_WITHIN_S)

    @functools.cache
    def rows() -> LocalRows:
        return LocalRows(pool.swim, view, inventory, turns)

    def make_loop(alerts: AlertManager) -> AlertLoop:
        local_node = LocalNode(
            context.mesh, context.id, context.name, pool.swim.local.record.is_host, settled_at
        )
        peers = GossipPeers(pool, inventory, context, started_s)
        return AlertLoop(alerts, local_node, peers, rows(), others(), TimerStore(chains))

    def make_sender(alerts: AlertManager, name: str, times: ReportTimes, added_ms: int) -> ReportSender:
        return ReportSender(alerts, chains.replicas, report_sources(), name, times, added_ms)

    candidacy = Candidacy(pool, life, inventory, context.start_ms)
    return AlertManager(context, candidacy, engine, chains, fanout, make_loop, daemons_by_spec, make_sender)
