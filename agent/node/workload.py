"""Startup stage that creates the components which run, store and monitor things on a node.

These are the daemon engine, the replicated logs (chains), artifact storage, host monitors and operation handlers.
"""

import os
import time
from functools import partial
from pathlib import Path

import msgspec

from agent.alerts.wiring.new_contact import check_new_contact
from agent.chain.journal.service_recorder import ServiceRecorder
from agent.checks.check_manager import CheckManager
from agent.context.node_context import NodeContext
from agent.host.disks.disk_watch import DiskWatch
from agent.host.disks.folder_walks import FolderWalks
from agent.host.hardware.monitor import HardwareMonitor
from agent.host.kernel_log import KernelLog
from agent.host.services.failed_services import FailedServices
from agent.host.services.host_services import HostServices
from agent.host.services.usage_sampler import UsageSampler
from agent.host.vitals import VitalsSampler, permille
from agent.jobs.job_handlers import JobHandlers
from agent.jobs.job_manager import JobManager
from agent.mesh.access.processor import OpProcessor
from agent.mesh.federation.fanout import Fanout
from agent.node.access import Access, make_access
from agent.node.component_stack import ComponentStack
from agent.node.data_setup import make_data_service
from agent.node.gossip import Gossip
from agent.node.network import Network
from agent.node.resources import NodeResources
from agent.operations.assignments import Assignments
from agent.operations.drain_overlap import DrainOverlap
from agent.operations.handlers.daemon_handlers import DaemonHandlers
from agent.operations.handlers.node_handlers import NodeHandlers
from agent.operations.handlers.op_handlers import OpHandlers
from agent.operations.handlers.secret_handlers import SecretHandlers
from agent.operations.handlers.service_handlers import ServiceHandlers
from agent.operations.node_chains import NodeChains
from agent.operations.node_tags import NodeTags
from agent.operations.secret_sync import SecretSync
from agent.patches.patch_watch import PatchWatch
from agent.programs.engine import Engine
from agent.programs.host_failures import HostFailures
from agent.protocol.ops.message import Op
from agent.protocol.restrictions import VERB_EFFECTS, require_allowed
from agent.protocol.rights import OBSERVE
from agent.rpc.logs.service_methods import make_host_services
from agent.spec.secret_rights import lacks_secrets
from agent.storage.data_service import DataService
from agent.storage.host_report import HostReporter, report_excerpt
from agent.storage.last_copies import LastCopies
from agent.storage.local_snapshots import LocalSnapshots
from agent.storage.log_copies import LogCopies
from agent.storage.snapshot_copies import SnapshotCopies
from agent.storage.snapshot_files import SnapshotFiles
from agent.storage.snapshot_restore import SnapshotRestore
from agent.system.processes.machine import machine
from agent.system.runtime.tasks import report_errors
from discovery.identity import id_text
from discovery.lifecycle import Cause, CauseCode
from discovery.member import Record, Vitals
from discovery.swim import Swim
lazy from agent.checks.check_loop import CheckLoop
lazy from agent.jobs.health_gate import HealthGate


class Workload(msgspec.Struct, frozen=True):
    """The components that run daemons, store data and monitor the host. Nothing runs until `Engine.begin`."""

    engine: Engine
    chains: NodeChains
    assignments: Assignments
    host_services: HostServices
    failed_services: FailedServices
    host_failures: HostFailures
    kernel: KernelLog
    ops: OpProcessor
    data: DataService
    last_copies: LastCopies
    log_copies: LogCopies
    snapshots: SnapshotCopies
    vitals: VitalsSampler
    patches: PatchWatch
    disks: DiskWatch
    folders: FolderWalks
    hardware: HardwareMonitor
    jobs: JobManager
    secrets: SecretSync
    checks: CheckManager
    access: Access


def make_workload(
    resources: NodeResources, gossip: Gossip, network: Network, stack: ComponentStack
) -> Workload:
    """Creates the engine that runs daemons, and the related components. Raises LocalError if their files are unusable."""
    context = resources.context
    shutdown = resources.shutdown
    swim = gossip.swim
    name_of = gossip.names.name_of
    connections = network.connections
    router = network.router
    engine = Engine(context, gossip.pool, shutdown, connections, name_of)
    fanout = Fanout(swim, network.federation, router)
    chains = NodeChains(context, swim, shutdown, engine, connections, fanout, network.access_sync, name_of)
    stack.add(chains)

    def lacks_right(node: int) -> bool:
        return lacks_secrets(chains.admin.state().members, node)

    own_snapshots = LocalSnapshots(engine.daemons, context.id)
    snapshot_files = SnapshotFiles(context.folder.path / "snapshots", context.identity)
    snapshots = SnapshotCopies(own_snapshots, snapshot_files, swim, router, lacks_right)
    stack.add(snapshots)
    restore = SnapshotRestore(own_snapshots, snapshots, name_of)
    stack.add(restore)
    overlap = DrainOverlap(engine, swim, fanout)
    stack.add(overlap)
    assignments = Assignments(context, swim, shutdown, engine, chains, restore, overlap)

    host_services = make_host_services(context, engine, assignments, name_of)
    last_copies = LastCopies(
        context.folder.path / "last_copies", context.id, swim, router, report_excerpt, lacks_right
    )
    shares_logs = context.settings.max_role != OBSERVE
    log_copies = LogCopies(last_copies, engine.daemons.copied_log if shares_logs else lambda program: None)
    stack.add(log_copies)

    def report_kernel_error(text: str) -> None:
        if _reports_host(swim, context.settings.kind):
            context.events.emit("host.problem", source="kernel", reason=text if shares_logs else None)

    kernel = KernelLog(Path(os.devnull)) if machine().is_isolated else KernelLog()
    disks, folders = _make_disks(context, swim, engine, kernel, stack)
    failed_services = FailedServices(
        host_services,
        is_reporter=partial(_reports_host, swim, context.settings.kind),
        on_change=engine.set_failed_services,
    )
    host_failures = HostFailures(context, engine, host_services, failed_services, kernel)
    host_reporter = HostReporter(
        host_services,
        kernel,
        disks,
        failed_services,
        host_failures,
        last_copies,
        has_neighbours=lambda: bool(swim.present),
        on_kernel_error=report_kernel_error,
        metrics_only=not shares_logs,
    )
    stack.add(host_reporter)

    access = make_access(context, gossip, network, chains, fanout)
    node_handlers = NodeHandlers(
        context,
        shutdown,
        engine,
        invitations=access.invitations,
        keys=network.keys,
        tags=NodeTags(context, gossip.pool, lambda: chains.spec, assignments.evaluate_soon),
        services=host_services,
    )

    def make_check_loop() -> CheckLoop:
        inventory = network.federation.inventory
        return CheckLoop(context, swim, inventory, fanout, lacks_right, host_services)

    checks = CheckManager(context, swim, network.federation.inventory, fanout, make_check_loop)
    host_services.ports.wanted = checks.ports

    def make_health_gate() -> HealthGate:
        return HealthGate(host_services, checks, fanout, name_of)

    jobs = JobManager(context, swim, router, fanout, engine, assignments, chains, make_health_gate, name_of)
    services = ServiceHandlers(DaemonHandlers(context, engine, assignments, name_of), engine, host_services)
    handlers = node_handlers.handlers() | services.handlers() | JobHandlers(jobs, swim).handlers()
    secrets = SecretSync(context, fanout, network.access_sync.may_get_secrets)
    handlers |= SecretHandlers(context, chains, secrets, partial(check_new_contact, context)).handlers()

    def check_op(op: Op) -> None:
        require_allowed(context.name, context.settings.restriction, VERB_EFFECTS.get(op.verb))
        chains.duplicates.check_op(op)

    ops = OpProcessor(
        context,
        chains.authority,
        OpHandlers(shutdown, engine, handlers),
        chains,
        max_role=context.settings.max_role,
        check=check_op,
        on_accepted=chains.record_key_use,
    )

    patches = PatchWatch(context, failed_services.is_reporter, host_services.adopted_units)
    stack.add(patches)
    service_recorder = ServiceRecorder(context.journal)
    stack.add(service_recorder)
    # The top services include the names of processes, which need the role `operate`.
    usage = UsageSampler(host_services.owners, service_recorder.add, records_top=shares_logs)
    stack.add(usage)
    engine.record_usage_from(usage.take)

    def record_vitals(vitals: Vitals) -> None:
        vitals = msgspec.structs.replace(vitals, patches=patches.counts())
        swim.set_vitals(engine.with_counts(vitals), time.monotonic())
        engine.record_vitals(vitals)
        if context.settings.kind != "console" and not context.settings.workstation:
            with report_errors("reports"):
                host_reporter.take_vitals(vitals)
            usage.take_vitals(vitals)
        gossip.pool.flush()
        context.topics.view_changed.publish(())

    data = make_data_service(context, swim=swim, engine=engine, chains=chains, router=router, ops=ops)
    return Workload(
        engine,
        chains,
        assignments,
        host_services,
        failed_services,
        host_failures,
        kernel,
        ops,
        data,
        last_copies,
        log_copies,
        snapshots,
        VitalsSampler(
            record_vitals,
            context.home.state,
            disk_budget=permille(context.settings.disk_budget),
            fullest=disks.fullest,
        ),
        patches,
        disks,
        folders,
        _make_hardware(context, swim, engine, kernel, stack),
        jobs,
        secrets,
        checks,
        access,
    )


def _make_disks(
    context: NodeContext, swim: Swim, engine: Engine, kernel: KernelLog, stack: ComponentStack
) -> tuple[DiskWatch, FolderWalks]:
    """Creates the file system monitor and the scanner that measures folder sizes."""
    settings = context.settings
    ignored = settings.ignore_disks if swim.local.record.is_host else ("*",)
    set_fault = partial(engine.set_host_fault, Cause(CauseCode.FILE_SYSTEM))
    disks = DiskWatch(
        context.journal, ignored, _MachineIdentity(swim).key, set_fault, kernel.disk_lines, machine().root
    )
    disks.configure(ignored, settings.disk_full)
    folders = FolderWalks(disks, context.name, settings.max_role)
    stack.add(disks)
    stack.add(folders)
    return disks, folders


def _make_hardware(
    context: NodeContext, swim: Swim, engine: Engine, kernel: KernelLog, stack: ComponentStack
) -> HardwareMonitor:
    def set_fault(text: str) -> None:
        if swim.local.record.is_host:
            engine.set_host_fault(Cause(CauseCode.HARDWARE), text)

    file = context.folder.path / "hardware.json"
    settings = context.settings
    monitor = HardwareMonitor(
        file,
        settings.ignore_hardware,
        _MachineIdentity(swim).key,
        set_fault,
        root=machine().root,
        drive_types=settings.drive_types,
        kernel=kernel.disk_lines,
    )
    stack.add(monitor)
    return monitor


class _MachineIdentity:
    """Identifies a node's machine, so that all nodes on one machine share each disk or hardware alert."""

    def __init__(self, swim: Swim) -> None:
        self._swim = swim
        self._is_shared = False

    def key(self) -> str:
        """Returns the key that identifies this machine in disk and hardware alerts.

        The key is normally the node's id. Once another node has been seen on this machine, it is the host fingerprint,
        so that both nodes share each alert. The fingerprint isn't the default because it changes at each boot, which
        would resolve the alerts and fire new ones.
        """
        own_record = self._swim.local.record
        others = (member.record for member in self._swim.members.values())
        self._is_shared |= any(
            _share_host(other, own_record) and other.id != own_record.id and other.is_host for other in others
        )
        return own_record.host.hex() if self._is_shared else id_text(own_record.id)


def _share_host(one: Record, other: Record) -> bool:
    return one.host == other.host and not machine().is_simulated


def _reports_host(swim: Swim, kind: str) -> bool:
    """Returns True if this node is responsible for reporting its host's failures.

    If several nodes of a mesh share a host, the live node with the lowest id reports. Consoles never report.
    """
    own_record = swim.local.record
    others = (member.record for member in swim.members.values() if member.present)
    return kind != "console" and not any(
        _share_host(other, own_record) and other.id < own_record.id and other.kind != "console"
        for other in others
    )
