"""The hosts of one `qd deploy` or `qd undeploy`: a login at each, how far it has come, and its line of the result."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import click

from discovery.errors import LocalError, QuarterdeckError
from tui.cli.common import Scope, document, out, say
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, UNREACHABLE, error_line, status_of

if TYPE_CHECKING:
    from tui.cli.deploy_mesh import MeshMembership
    from tui.deploy.deploy_host import DeployHost, Settings
    from tui.deploy.node_names import KnownNode
    from tui.deploy.packages import Bundle

KEYS = ("host", "node", "result", "step", "reason", "version", "took_ms")
DETOUR_S = 45
"""Time for `qd connect`, which may need an ssh login of its own."""
hosts_argument = click.argument("hosts", nargs=-1, required=True, metavar="[USER@]HOST...")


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


async def inspect_hosts(
    scope: Scope, works: Sequence[HostTask], stack: AsyncExitStack, *, removes: bool = False
) -> None:
    """Logs in at all hosts at the same time, gets sudo's password for those that need it, and inspects them. A host that
    has failed has no `host`."""
    from tui.cli.sudo_password import SudoPasswords
    from tui.deploy.deploy_host import DeployHost
    from tui.deploy.service_choice import Request
    from tui.deploy.ssh_login import login

    passwords = SudoPasswords(scope.more["sudo_password_file"])
    meshes = [scope.mesh] if scope.mesh else scope.home.meshes()
    request = Request(meshes, removes, bool(scope.more.get("user_service")), passwords.available)
    turn = asyncio.Lock()

    async def meet(work: HostTask) -> None:
        detour = () if removes else _detour(scope, work.row["host"])  # it would end with the agent
        ssh = await stack.enter_async_context(
            login(work.to, scope.more["ssh_option"], work.tell, turn, detour)
        )
        work.step = "look"
        work.host = await DeployHost.met(work.row["host"], ssh, request)

    async def inspect(work: HostTask, host: DeployHost) -> None:
        await host.inspect()
        work.row |= {"version": host.number, "node": (host.record or {}).get("name")}

    await asyncio.gather(*(work.guarded(meet(work)) for work in works))
    await passwords.unlock([work for work in works if work.host and work.host.needs_password])
    await asyncio.gather(
        *(work.guarded(inspect(work, work.host)) for work in works if work.host and not work.status)
    )
    for work in works:
        if work.status:
            work.host = None


def _detour(scope: Scope, typed: str) -> tuple[str, ...]:
    """Returns the ssh options that lead to a member behind NAT through the other hosts; none for any other host."""
    from tui.client.host_shell import through_mesh
    from tui.keys.known_hosts import KnownHosts

    known = [host for host in KnownHosts(scope.home).all() if host.listed and scope.mesh in (None, host.mesh)]
    meant = [host for host in known if typed == (host.login.host if host.login else host.name)]
    if len(meant) != 1 or sum(host.mesh == meant[0].mesh for host in known) < 2:
        return ()
    proxy = through_mesh(meant[0].id, ("--mesh", meant[0].mesh), scope.home, scope.operator_key)
    return (*proxy, f"ConnectTimeout={DETOUR_S}")


async def add_running_hosts(works: Sequence[HostTask], membership: MeshMembership) -> None:
    """Lets the command ask those of its hosts whose agent runs in the mesh, even if this machine doesn't know them yet."""
    for work in works:
        host, record = work.host, work.host and work.host.record
        if host and record and record["mesh"] == membership.mesh and (row := host.stand["row"]):
            await membership.add_running(work.to, host, record["name"], record["kind"], row)


def print_results(scope: Scope, works: Sequence[HostTask]) -> int:
    if scope.json:
        document([work.row for work in works])
    else:
        for work in works:
            if work.status:
                text = f"{work.row['host']}: {work.row['step']}: {work.row['reason']}"
                click.echo(error_line(text, work.status, "deploy"), err=True)
            elif work.row["result"]:
                row = work.row
                took_s = row["took_ms"] / 1000
                out(
                    f"{row['host']}  {row['node'] or '–'}  {row['result']}  {row['version'] or '–'}  {took_s:.1f} s"
                )
    return max((work.status for work in works), default=OK)
