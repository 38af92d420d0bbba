"""Serves `doctor`, the diagnostics of a node, its connections and its mesh."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

import msgspec

from agent.context.node_context import NodeContext
from agent.host.services.systemd.systemd_services import NO_SYSTEMD
from agent.mesh.access.member_gate import MemberGate
from agent.mesh.access.version_checks import VersionChecks
from agent.mesh.federation.fanout import Fanout
from agent.mesh.federation.federation import Federation
from agent.mesh.federation.name_conflict import NameConflicts
from agent.mesh.network.reachability import PathChecks
from agent.operations.node_chains import NodeChains
from agent.protocol.api.doctor import DoctorCheck, DoctorResponse, HostRuntime, PythonInfo
from agent.protocol.api.node_page import NODE, NodeRequest
from agent.protocol.lists import LISTS
from agent.protocol.lists.daemons import ListedDaemon
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.defects import DEFECTS, ListedDefect
from agent.protocol.lists.listing import UNREAD, Query
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.lists.problem import Problem
from agent.protocol.lists.services import SERVICES
from agent.protocol.self_test_result import last_self_test
from agent.protocol.tickets import requester
from agent.rpc.doctor.access_checks import access_checks
from agent.rpc.doctor.disk_check import disk_check
from agent.rpc.doctor.evaluated_rows import mesh_problems
from agent.rpc.lists import Lists
from agent.rpc.local_node import LocalNode
from agent.rpc.nodes.missing_daemons import unmatched_adoptions
from agent.system.files.disk_threads import run_on_disk
from agent.system.install.build_id import CodeWatch
from agent.system.install.installation import running_code
from agent.system.install.interpreter import running_python
from agent.system.runtime.event_log import wall_ms
from agent.text.host_json import with_os_text
from discovery.identity import id_text
from discovery.links import Link
from discovery.rpc import Empty
from discovery.swim import Swim

NODE_REPORT_TIMEOUT_S = 3.0
PROBLEMS_SHOWN_MAX = 10
"""Maximum number of problems that are shown individually for each list."""
_LIST_LABELS = {"disks": "file systems", "daemons": "services"}
"""The label (`what`) of a list's checks, where it differs from the list's name."""


@dataclass
class DoctorMethods:
    """Runs the diagnostics for `qd doctor`."""

    self_checks: SelfChecks
    swim: Swim
    paths: PathChecks
    local_node: LocalNode
    fanout: Fanout
    chains: NodeChains
    name_conflicts: NameConflicts
    version_checks: VersionChecks
    gate: MemberGate
    alert_checks: Callable[[], Awaitable[list[DoctorCheck]]]
    """Returns the checks of the alerting setup."""
    lists: Lists

    async def doctor(self, link: Link, request: Empty) -> DoctorResponse:
        """Runs the diagnostics of `qd doctor` for this node and its mesh.

        Returns the check results, each node's Python interpreter and last self-test, and the nodes that didn't respond.
        """
        others = self.fanout.live_members()
        mesh = self.swim.local.record.mesh

        # These coroutines don't start until `gather` runs them concurrently.
        get_path_check = self.paths.check(others)
        get_problems = mesh_problems(self.lists.gather, mesh, requester.get().mesh_role, brief=False)
        get_services = self.lists.gather(SERVICES, Query(mesh=mesh))
        get_operators = self.lists.gather(OPERATORS, Query(all=True))
        get_mesh_checks = asyncio.gather(
            self.version_checks.checks(), self.gate.checks(), self.alert_checks()
        )
        # Each other node reports on itself, including its daemons, Python interpreter and last self-test.
        get_node_reports = self.fanout.call_all(
            others,
            NODE,
            lambda member: NodeRequest(id=id_text(member.id)),
            NODE_REPORT_TIMEOUT_S,
            needs="daemons",
        )
        path_check, problems, services, operators, mesh_checks, node_reports = await asyncio.gather(
            get_path_check, get_problems, get_services, get_operators, get_mesh_checks, get_node_reports
        )

        version_checks, member_checks, alert_checks = mesh_checks

        hosts = {self.swim.local.record.name: self.self_checks.host()}
        for member, report in node_reports.received:
            node = report.get("node")
            hosts[member.record.name] = {
                "python": cast(PythonInfo | None, node.get("python")) if isinstance(node, dict) else None,
                "self_test": report.get("self_test"),
            }

        # The defects of this node and of the mesh already have their own checks below.
        own_id = id_text(self.swim.local.id)
        problems[DEFECTS.name] = [
            problem for problem in problems[DEFECTS.name] if problem.node_id not in (None, own_id)
        ]
        daemons = [*self.local_node.daemons(), *(row for _, row in node_reports.rows("daemons"))]
        notes = [note for note in services.notes if note.text != NO_SYSTEMD]
        general_notes = [f"{note.node}: {note.text}" for note in notes if note.code is None]
        unreadable_sources = [f"{note.node}: {note.text}" for note in notes if note.code == UNREAD]
        checks = [
            *with_os_text(await self.self_checks.run()),
            path_check,
            *self.name_conflicts.checks(),
            *self._adoption_checks(daemons, general_notes),
            *access_checks(operators, self.chains.spec_record, wall_ms()),
            *version_checks,
            *member_checks,
            *alert_checks,
            *(DoctorCheck(what="services", ok=None, text=text, of_mesh=True) for text in unreadable_sources),
        ]
        for name, list_problems in problems.items():
            checks += _list_checks(name, list_problems)
        return {"checks": checks, "hosts": hosts, **node_reports.missing.fields()}

    async def mesh_defects(self) -> list[ListedDefect]:
        """Returns the mesh-wide problems: faults in the alerting setup, and conflicts with another mesh of the same name."""
        checks = with_os_text([*await self.alert_checks(), *self.name_conflicts.checks()])
        mesh = self.swim.local.record.mesh
        failed = (check for check in checks if check["ok"] is False)
        return [ListedDefect(mesh=mesh, subject=check["what"], reason=check["text"]) for check in failed]

    def _adoption_checks(
        self, daemons: Sequence[Mapping[str, object]], notes: list[str]
    ) -> list[DoctorCheck]:
        """Returns a warning for each daemon whose systemd unit or container exists on no node.

        If a container is missing, `notes` from the service list are added, because they may explain why.
        """
        running = {decode_row(ListedDaemon, row).name for row in daemons}
        unmatched = unmatched_adoptions(self.chains.spec.daemon, running)
        checks = []
        for daemon in unmatched:
            text = (
                f"daemon {daemon.name}: no reachable node has the {' '.join(daemon.adopts or ())}; "
                "`qd services --all` shows all that exist; only an agent that runs as root can manage system units"
            )
            checks.append(DoctorCheck(what="spec", ok=None, text=text))
        if any(daemon.container for daemon in unmatched):
            checks += [{"what": "containers", "ok": None, "text": note} for note in notes]
        return checks


def _list_checks(name: str, problems: Sequence[Problem]) -> list[DoctorCheck]:
    """Converts the problems of a list, such as `daemons`, into warnings for `qd doctor`.

    After PROBLEMS_SHOWN_MAX warnings, a last one says "and N more".
    """
    texts = [
        f"{problem.text}; `{problem.more}` shows more" if problem.more else problem.text
        for problem in problems[:PROBLEMS_SHOWN_MAX]
    ]
    rest = len(problems) - PROBLEMS_SHOWN_MAX
    if rest > 0:
        texts.append(f"and {rest} more; `qd {LISTS[name].command_name or 'status'}` lists them")
    what = _LIST_LABELS.get(name, name)
    return [{"what": what, "ok": None, "text": text, "of_mesh": True} for text in texts]


@dataclass
class SelfChecks:
    """Checks the local node's installed code, configuration files, disk and chains."""

    context: NodeContext
    federation: Federation
    chains: NodeChains
    code_watch: CodeWatch

    async def run(self) -> list[DoctorCheck]:
        checks = await self._code_checks()
        federation = self.federation
        problems = {**self.chains.defects(), "meshes": list(federation.authorized_meshes.problems)}
        problems["chains"] += self.chains.duplicates.problems()

        def check(what: str, if_healthy: str) -> DoctorCheck:
            texts = problems.pop(what)
            return DoctorCheck(what=what, ok=not texts, text="; ".join(texts) or if_healthy)

        is_backbone_ok = federation.backbone.healthy or not federation.candidate
        checks += [
            DoctorCheck(what="clock", ok=None, text="wall clock", wall_ms=wall_ms()),
            check("operators", "authorized_operators is valid"),
            check("meshes", self._meshes_text()),
            DoctorCheck(what="backbone", ok=is_backbone_ok, text=federation.backbone.status_text),
            check("chains", "chains intact"),
            check("journal", "journal intact"),
        ]
        checks += [check(what, "") for what in list(problems) if problems[what]]
        checks.append(await run_on_disk(disk_check, self.context.folder.path))
        return checks

    async def _code_checks(self) -> list[DoctorCheck]:
        """Checks that the running build is the installed one, and warns if this host has other installations."""
        code = await running_code()
        stale = self.code_watch.stale
        text = f"runs build {self.context.build}" + (f", stale: {stale}" if stale else "")
        checks = [DoctorCheck(what="code", ok=not stale, text=text)]
        if code.others:
            text = (
                f"runs from {code.folder}, but another copy is installed in {', '.join(code.others)}; "
                "remove the one that is not needed, or upgrade both"
            )
            checks.append(DoctorCheck(what="code", ok=None, text=text))
        return checks

    def _meshes_text(self) -> str:
        lost = self.federation.lost_meshes()
        seen = [name for name in self.federation.mesh_names() if name not in lost]
        text = f"sees {', '.join(seen)}"
        if lost:
            text += f"; has lost contact with {', '.join(lost)}"
        return text

    def host(self) -> HostRuntime:
        """Returns this node's Python interpreter and last self-test result, in the format of the node page."""
        return {
            "python": with_os_text(msgspec.to_builtins(running_python())),
            "self_test": with_os_text(msgspec.to_builtins(last_self_test(self.context.folder.path))),
        }
