"""The interface through which the rest of the agent uses checks. To save memory, most of this package is imported only
once the spec has a check."""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Protocol

import msgspec

from agent.checks.pages import fetch_pages, page_of
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.mesh.inventory.inventory import Inventory
from agent.protocol.api.checks import (
    AGGREGATED_CHECKS,
    CHECK_UPDATE,
    OWN_CHECKS,
    OWN_PING_PORT,
    PING_PORT,
    PROBE_CHECKS,
    ChecksPage,
    CheckUpdateRequest,
    PingPortResponse,
    ProbeRequest,
    ProbeResponse,
)
from agent.protocol.lists.checks import CHECKS, COMMAND, NO_AGGREGATOR, UP, ListedCheck
from agent.protocol.lists.listing import Listing, Note, Query, UnreadSource
from agent.protocol.ops.endpoint import is_loopback_host, parse_check_url
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec, FleetSpec
from agent.system.clocks.host_time import ClockStep
from agent.system.runtime.tasks import Tasks
from discovery.errors import Refused
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.swim import Swim
lazy from agent.chain.admin.admin_state import Acked
lazy from agent.checks.check_loop import CheckLoop
lazy from agent.checks.check_methods import CheckMethods
lazy from agent.checks.heartbeat_inbox import HeartbeatInbox, RunStore
lazy from agent.checks.own_commands import OwnCommands
lazy from agent.checks.ping_inbox import PingInbox
lazy from agent.checks.reports import Runs

logger = logging.getLogger(__name__)

MEMBERS_ASKED = 3
"""Maximum number of another mesh's members to try, one after the other, when fetching that mesh's checks."""
OTHER_MESH_TIMEOUT_S = 5.0


class FiringAlert(Protocol):
    @property
    def id(self) -> str: ...
    @property
    def row(self) -> str: ...
    @property
    def subject(self) -> str: ...


class CheckManager:
    """Starts and stops checks as the spec changes, and serves the list `checks` and the related RPC methods."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        inventory: Inventory,
        fanout: Fanout,
        make_loop: Callable[[], CheckLoop],
    ) -> None:
        self._make_loop = make_loop
        self.ports: set[int] = set()
        """The port numbers in the URLs of all checks, regardless of host."""
        self.pings: PingInbox | None = None
        """Receiver of heartbeat reports over HTTP; None unless `--metrics` is set and a heartbeat has a `token`."""
        self._context = context
        self._swim = swim
        self._inventory = inventory
        self._fanout = fanout
        self._checks: dict[str, CheckSpec] = {}
        self._running: CheckMethods | None = None
        self._inbox: HeartbeatInbox | None = None
        self._removal: asyncio.Task[None] | None = None
        self._tasks = Tasks("checks")

    def apply_spec(self, spec: FleetSpec) -> None:
        checks = {check.name: check for check in spec.check}
        if checks == self._checks:
            return
        logger.debug("applying a spec with %s checks", len(checks))
        if checks and self._running is None:
            self._running = CheckMethods(self._make_loop(), self._fanout)
        if self._running is not None and checks:
            self._running.loop.set_checks(spec.check)
        elif self._running is not None:  # the last check was removed
            loop = self._running.loop
            self._running = None
            loop.save_removed()
            self._tasks.spawn(loop.close())
        self._checks = checks
        self.ports.clear()
        self.ports.update(
            parse_check_url(check.url).port for check in spec.check if check.url and check.enabled
        )
        self._follow_heartbeats()
        self._follow_tokens()

    def _follow_heartbeats(self) -> None:
        """Starts or stops the receiver for `qd heartbeat`, which runs while this node is a host and the spec has a
        heartbeat."""
        wanted = self._swim.local.record.is_host and any(
            each.heartbeat is not None for each in self._checks.values()
        )
        if wanted and self._inbox is None:
            self._inbox = HeartbeatInbox(
                self._context, RunStore(self.heartbeat, self.own_runs, self.put_runs), self._removal
            )
        elif wanted and self._inbox is not None:
            self._inbox.spec_changed()
        elif self._inbox is not None:
            inbox = self._inbox
            self._inbox = None
            self._removal = self._tasks.spawn(inbox.close(remove=True))

    def _follow_tokens(self) -> None:
        with_token = [check for check in self._checks.values() if check.token]
        if not with_token or self._context.settings.metrics is None:
            self.pings = None
            return

        if self.pings is None:
            self.pings = PingInbox(self._require().loop, self._context.folder.secrets, self._tasks)
        self.pings.set_checks(with_token, is_host=self._swim.local.record.is_host)

    @property
    def has_ping_checks(self) -> bool:
        urls = (check.url or "" for check in self._checks.values() if check.enabled)
        return any(url.lower().startswith("ping:") for url in urls)

    def unread(self) -> list[UnreadSource]:
        """Returns the errors that keep this host from receiving heartbeats: an unreadable spool folder, or bad tokens."""
        of_spool = [] if self._inbox is None else self._inbox.spool.unread()
        return of_spool + ([] if self.pings is None else self.pings.unread())

    def set_acks(self, firing: Iterable[FiringAlert], acks: Mapping[str, Acked]) -> None:
        """Passes the acknowledged checks to the check loop, so that a heartbeat stops expecting its silent hosts."""
        if self._running is None:
            return
        of_checks = (alert for alert in firing if alert.row == f"{self._context.mesh}/{alert.subject}")
        self._running.loop.set_acks(
            {alert.subject: acks[alert.id].at_ms for alert in of_checks if alert.id in acks}
        )

    def follow_clock(self, step: ClockStep | None) -> None:
        if self._running is not None:
            self._running.loop.follow_clock(step)

    def members_changed(self) -> None:
        if self._running is not None:
            self._running.loop.members_changed()

    async def close(self) -> None:
        if self._inbox is not None:
            await self._inbox.close()
        if self._running is not None:
            await self._running.loop.close()
            await self._running.loop.save()
        await self._tasks.close()

    # --- heartbeats of this host

    def heartbeat(self, name: str) -> CheckSpec:
        """Returns the spec of the named heartbeat. Raises Refused `unknown`, or `role` if this host may not report it."""
        check = self._checks.get(name)
        me = self._swim.local.record
        if check is None or check.heartbeat is None:
            raise Refused(
                "unknown", f"the spec of mesh {me.mesh} has no heartbeat {name[:64]}; see `qd checks`"
            )
        if check.on.strip() and not read_selector(check.on).matches(me):
            raise Refused(
                "role", f'only hosts with on = "{check.on}" may report {name}, and {me.name} does not match'
            )
        return check

    def own_runs(self, name: str) -> Runs:
        """Returns the runs of a heartbeat's job that were reported to this host."""
        loop = self._require().loop
        return loop.node.aggregator.runs.get(name, {}).get(loop.me, Runs())

    def put_runs(self, name: str, runs: Runs) -> None:
        """Stores the runs of a heartbeat on this host, and sends them to the aggregators."""
        self._require().loop.put_runs(name, runs)

    # --- rows

    async def of_mesh(self, query: Query) -> Listing:
        """Returns the checks of this node's mesh."""
        found = Listing() if self._running is None else await self._running.listing(query)
        found.rows = [{**row, "mesh": self._context.mesh} for row in found.rows]
        return found

    def verdicts(self) -> object:
        """Returns an opaque value for change detection, which differs whenever a check's alert may fire or resolve.

        Returns None unless this node is an aggregator (one of the nodes that evaluate checks).
        """
        return None if self._running is None else self._running.verdicts()

    async def rows(self) -> list[ListedCheck]:
        return CHECKS.parse((await self.of_mesh(Query())).rows)

    async def gather(self, query: Query) -> Listing:
        """Returns the checks of `query.mesh`, or by default of all known meshes that grant access."""
        own_mesh = self._context.mesh
        if query.nodes is not None and all(self._inventory.entry(int(node, 16)) for node in query.nodes):
            # All selected nodes are in this mesh, so the other meshes need no request.
            query = msgspec.structs.replace(query, mesh=query.mesh or own_mesh)
        other_meshes: dict[str, list[Member]] = {}
        if query.mesh != own_mesh:
            for member in await self._fanout.live_nodes(query.mesh):
                if member.record.mesh != own_mesh:
                    other_meshes.setdefault(member.record.mesh, []).append(member)
        requests = [self._of_other_mesh(members, query) for members in other_meshes.values()]
        if query.mesh in (None, own_mesh):
            requests.append(self.of_mesh(query))
        return Listing.join(*await asyncio.gather(*requests))

    async def _of_other_mesh(self, members: list[Member], query: Query) -> Listing:
        """Returns another mesh's checks from the first member that responds, trying gateways first.

        A mesh that denies access gives no rows, and isn't reported as unreachable."""
        found = Listing()
        for member in sorted(members, key=lambda m: (m.record.kind != "gateway", m.id))[:MEMBERS_ASKED]:
            found = await fetch_pages(self._fanout, member, OWN_CHECKS, query, OTHER_MESH_TIMEOUT_S)
            codes = {error.code for error in found.missing.refused.values()}
            mesh = member.record.mesh
            if "role" in codes:
                text = f"its checks are omitted, because it only lets this mesh observe; add --mesh {mesh}"
                return Listing(notes=[Note(f"mesh {mesh}", text)])
            if "login" in codes:
                return Listing()
            if not found.missing.names:
                return Listing([{**row, "mesh": mesh} for row in found.rows], notes=found.notes)
        return found

    # --- for jobs

    async def up_urls(self) -> list[str] | None:
        """Returns the names of the URL checks that are up; None if no aggregator responds."""
        rows = [row for row in await self.rows() if row.kind not in ("heartbeat", COMMAND)]
        if any(row.reason == NO_AGGREGATOR for row in rows):
            return None
        return [row.name for row in rows if row.state == UP]

    async def probe_again(self, names: Collection[str]) -> dict[str, str]:
        """Probes the named checks immediately. Returns the error of each failed check, by name."""
        return {} if self._running is None or not names else await self._running.probe_again(names)

    def passing_commands(self) -> list[str]:
        """Returns the names of the command checks whose last run on this host was up or a warning."""
        commands = self._own_commands()
        return [] if commands is None else commands.passing()

    def failing_commands(self, names: Collection[str]) -> dict[str, str]:
        """Returns the output of the named command checks that are down or unknown on this host, by name."""
        commands = self._own_commands()
        return {} if commands is None else commands.failing(names)

    async def run_commands_again(self, names: Collection[str]) -> dict[str, str]:
        """Runs the named command checks on this host immediately. Returns the output of each failed run, by name."""
        return {} if self._running is None or not names else await self._running.run_commands_again(names)

    def _own_commands(self) -> OwnCommands | None:
        return None if self._running is None else self._running.loop.node.commands

    # --- methods

    def _require(self) -> CheckMethods:
        if self._running is None:
            raise Refused("busy", f"the current spec on {self._context.name} has no checks")
        return self._running

    def methods(self) -> dict[str, Handler]:
        return {
            **CHECK_UPDATE.serve(self._receive_update),
            **AGGREGATED_CHECKS.serve(self._kept_checks),
            **OWN_CHECKS.serve(self._own_checks),
            **PROBE_CHECKS.serve(self._probe_checks),
            **OWN_PING_PORT.serve(self._own_ping_port),
            **PING_PORT.serve(self._ping_port),
        }

    async def _receive_update(self, link: Link, request: CheckUpdateRequest) -> Empty:
        return self._require().receive_update(link, request)

    async def _kept_checks(self, link: Link, query: Query) -> ChecksPage:
        return page_of(await self._require().local_listing(query), query)

    async def _own_checks(self, link: Link, query: Query) -> ChecksPage:
        return page_of(await self.of_mesh(msgspec.structs.replace(query, skip=0)), query)

    async def _probe_checks(self, link: Link, request: ProbeRequest) -> ProbeResponse:
        return await self._require().probe_now(request)

    async def _own_ping_port(self, link: Link, request: Empty) -> PingPortResponse:
        me = self._context
        is_open = me.settings.metrics is not None and not is_loopback_host(me.settings.metrics[0])
        return {"open": is_open and self._swim.local.record.is_host and me.folder.secrets.holder}

    async def _ping_port(self, link: Link, request: Empty) -> PingPortResponse:
        responses = await self._fanout.call_all(
            self._fanout.live_members(), OWN_PING_PORT, Empty(), needs=None
        )
        given = [await self._own_ping_port(link, request), *(response for _, response in responses.received)]
        return {"open": any(response.get("open") is True for response in given)}
