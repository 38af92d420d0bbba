"""The program of an agent with an error in each component: `python broken_components.py FOLDER FLAGS…`.

The methods of BROKEN raise until FOLDER has a file `mended`, those of BROKEN_ONCE at their first call. A method that is
called after that leaves a file of its name in FOLDER.
"""

import pkgutil
import sys
from pathlib import Path
from typing import Any

BROKEN = {
    "agent.alerts.wiring.alert_manager:AlertManager.apply_spec": "alerts",
    "agent.alerts.wiring.alert_manager:AlertManager.members_changed": "alerts",
    "agent.metrics.exporter:Exporter.serve": "metrics",
    "agent.checks.check_manager:CheckManager.members_changed": "checks",
    "agent.chain.admin.admin_chain:AdminChain.load": "chains",
    "agent.chain.replication.replicator:Replicator.members_changed": "chains",
    "agent.storage.data_service:DataService.start": "copies",
    "agent.storage.data_service:DataService.sync_note": "copies",
    "agent.storage.host_report:HostReporter.take_vitals": "reports",
    "agent.operations.secret_sync:SecretSync.run": "secrets",
    "agent.exec.exec_sessions:ExecSessions.resume_unconfirmed_changes": "undo",
    "agent.patches.patch_watch:PatchWatch.run": "patches",
    "agent.exec.running_commands:RunningCommands.adopt": "commands",
    "agent.jobs.job_manager:JobManager.begin": "jobs",
    "agent.host.changes.tracker:ChangeTracker.run": "changes",
    "agent.host.disks.disk_watch:DiskWatch.run": "disks",
    "agent.host.hardware.monitor:HardwareMonitor.run": "hardware",
    "agent.host.services.failed_services:FailedServices.run": "services",
    "agent.mesh.admission.key_rotation:KeyRotation.run": "keys",
    "agent.mesh.federation.name_conflict:NameConflicts.run": "names",
    "agent.mesh.network.advertise:AdvertisedAddrs.watch": "addresses",
    "agent.mesh.network.connections:ConnectionPool._keep_link": "links",
    "agent.mesh.network.clock_skew:ClockSkew.sync_note": "clock",
    "agent.node.group_socket:GroupSocket.begin": "group socket",
    "agent.system.install.build_id:CodeWatch.check": "upkeep",
    "agent.rpc.nodes.watchers:Watchers.changed": "views",
}
BROKEN_ONCE = {
    "agent.operations.assignments:Assignments.apply_spec": "placement",
    "agent.programs.engine:Engine.begin_daemons": "placement",
    "agent.operations.handlers.order_pickup:OrderPickup.admin_changed": "orders",
    "agent.operations.node_chains:NodeChains.follow_admin_chain": "chains",
    "agent.host.vitals:VitalsSampler._poll_disk": "vitals",
    "agent.mesh.federation.federation:Federation.start": "federation",
    "agent.mesh.inventory.inventory:Inventory.update_ended": "inventory",
    "agent.mesh.network.seeds:Seeds.start": "seeds",
    "agent.rpc.nodes.member_rows:MemberRows.apply_admin_state": "members",
}
"""Parts that the test's node needs in order to join and to start its daemon."""
NOT_REPEATED = {"RunningCommands.adopt"}
WORKING = "agent.mesh.network.router:Router.close_idle"
"""A step of the upkeep behind the broken one. It leaves its file while that one still fails."""


def short_name(method: str) -> str:
    return method.partition(":")[2]


def _break(method: str, folder: Path) -> None:
    path, _, name = method.rpartition(".")
    owner = pkgutil.resolve_name(path)
    working, calls = getattr(owner, name), 0
    # The rows get their first state while they are made, which is no subscription.
    failing_call = 2 if name == "apply_admin_state" else 1

    def broken(*args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        calls += 1
        if (
            calls == failing_call
            if method in BROKEN_ONCE
            else method in BROKEN and not (folder / "mended").exists()
        ):
            raise RuntimeError(f"{short_name(method)} in caf\udce9")
        if calls > failing_call:
            (folder / short_name(method)).touch()
        return working(*args, **kwargs)

    setattr(owner, name, broken)


if __name__ == "__main__":
    from agent.cli import main
    from agent.system.runtime import tasks

    tasks.RESTART_BACKOFF_S.maximum = 2.0
    place = Path(sys.argv.pop(1))
    for one in (*BROKEN, *BROKEN_ONCE, WORKING):
        _break(one, place)
    main()
