"""Reports to `qd doctor` which nodes are kept out of the mesh, or get no new keys, because of their version."""

import time
from dataclasses import dataclass

from agent.mesh.admission.key_rotation import KeyRotation
from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.admission import OWN_KEPT_OUT, KeptOutNode, KeptOutNodes
from agent.protocol.api.doctor import DoctorCheck
from discovery import versions
from discovery.links import Handler, Link
from discovery.rpc import Empty
from discovery.swim import Swim

CALL_TIMEOUT_S = 3.0


@dataclass
class VersionChecks:
    swim: Swim
    keys: KeyRotation
    fanout: Fanout

    async def checks(self) -> list[DoctorCheck]:
        """Returns a `qd doctor` result for each agent that is too old, and a warning if hosts can't get new secrets.

        All members are asked, because an agent that is kept out may reach only the member at its seed address.
        """
        responses = await self.fanout.call_all(
            self.fanout.live_members(), OWN_KEPT_OUT, Empty(), CALL_TIMEOUT_S
        )
        reports = [self._kept_out(), *(report for _, report in responses.received)]
        nodes = {node.id: node for report in reports for node in report.nodes}
        checks = [_too_old_check(node) for node in sorted(nodes.values(), key=lambda node: node.name)]
        excluded = self.keys.hosts_without_new_keys()
        if excluded:
            text = versions.secrets_withheld(*excluded)
            checks.append(DoctorCheck(what="version", ok=None, text=text, of_mesh=True))
        return checks

    def methods(self) -> dict[str, Handler]:
        return {**OWN_KEPT_OUT.serve(self._serve_kept_out)}

    async def _serve_kept_out(self, link: Link, request: Empty) -> KeptOutNodes:
        return self._kept_out()

    def _kept_out(self) -> KeptOutNodes:
        records = self.swim.kept_out(time.monotonic())
        return KeptOutNodes([KeptOutNode(record.id, record.name, record.is_host) for record in records])


def _too_old_check(node: KeptOutNode) -> DoctorCheck:
    problem = f"{node.name} runs a version that is too old for this mesh, so it is kept out"
    if node.is_host:
        text = f"{problem} and isn't monitored; upgrade it with `qd deploy`, or stop its agent"
        return DoctorCheck(what="version", ok=False, text=text, of_mesh=True)
    text = f"{problem}; upgrade Quarterdeck on that machine"
    return DoctorCheck(what="version", ok=None, text=text, of_mesh=True)
