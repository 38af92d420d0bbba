"""One host of a `qd deploy` or `qd undeploy`: how far it has come, and its result."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from discovery.errors import LocalError, QuarterdeckError
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, UNREACHABLE, status_of
from tui.ops.scope import say

if TYPE_CHECKING:
    from tui.deploy.deploy_host import DeployHost, Settings
    from tui.deploy.membership import MeshMembership
    from tui.deploy.node_names import KnownNode
    from tui.deploy.packages import Bundle

KEYS = ("host", "node", "result", "step", "reason", "version", "took_ms")


@dataclass
class HostTask:
    """One host of the command, and its result."""

    to: str
    """The destination as it was typed."""
    host: DeployHost | None = None
    settings: Settings | None = None
    bundle: Bundle | None = None
    """The version that the host shall run."""
    row: dict[str, Any] = field(default_factory=lambda: dict.fromkeys(KEYS))
    step: str = "connect"
    status: int = OK
    began: float = field(default_factory=time.monotonic)
    port: int = 0
    """The port of the host's agent, once it runs."""
    agent: Mapping[str, Any] = field(default_factory=dict)
    """The row of the host's node, once it runs."""
    add: Mapping[str, str] = field(default_factory=dict)
    remove: Collection[str] = ()
    """Tags that were typed with --tag, and keys with --untag."""
    former: Sequence[KnownNode] = ()
    """The nodes that had this host's name, and are away or have lost their state."""

    def tags(self, before: Mapping[str, str]) -> dict[str, str]:
        """Returns the tags that a node with these tags shall have."""
        return {key: value for key, value in {**before, **self.add}.items() if key not in self.remove}

    def __post_init__(self) -> None:
        self.row["host"] = self.to.rpartition("@")[2]

    def tell(self, text: str) -> None:
        say(f"{self.row['host']}: {text}")

    def end(self, result: str, **more: Any) -> None:
        took_ms = round((time.monotonic() - self.began) * 1000)
        self.row |= {"result": result, "took_ms": took_ms, **more}

    def fail(self, why: str, status: int = FAILED) -> None:
        self.status = status
        self.end("failed", step=self.step, reason=why)
        self.tell(f"failed at {self.step}")

    async def guarded(self, work: Awaitable[None]) -> None:
        """Runs a step. An error fails this host only."""
        from tui.deploy.ssh_login import HostError

        try:
            await work
        except HostError as why:
            login, silent = (NOT_AUTHORISED, why.login), (UNREACHABLE, why.unreachable)
            self.fail(str(why), next((status for status, so in (login, silent) if so), FAILED))
        except QuarterdeckError as why:
            self.fail(str(why), FAILED if isinstance(why, LocalError) else status_of(why))


def host_tasks(hosts: Sequence[str]) -> list[HostTask]:
    from tui.deploy.ssh_login import destination

    return [HostTask(destination(host)) for host in dict.fromkeys(hosts)]


async def add_running_hosts(works: Sequence[HostTask], membership: MeshMembership) -> None:
    """Lets the command ask those of its hosts whose agent runs in the mesh, even if this machine doesn't know them yet."""
    for work in works:
        host, record = work.host, work.host and work.host.record
        if host and record and record["mesh"] == membership.mesh and (row := host.stand["row"]):
            await membership.add_running(work.to, host, record["name"], record["kind"], row)
