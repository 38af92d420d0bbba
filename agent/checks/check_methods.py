"""Handles requests about checks, and forwards them to the aggregators and probing hosts where needed."""

import asyncio
import contextlib
import logging
from collections.abc import Collection

import msgspec

from agent.checks.check_loop import CheckLoop, now
from agent.checks.check_rows import line_down, unknown_rows
from agent.checks.outbox import Update
from agent.checks.own_probes import RUNNING_MAX
from agent.checks.pages import fetch_pages
from agent.checks.probers import Target
from agent.mesh.federation.fanout import Fanout, checked_rows
from agent.protocol.api.checks import (
    AGGREGATED_CHECKS,
    PROBE_CHECKS,
    CheckUpdateRequest,
    ProbeOutcome,
    ProbeRequest,
    ProbeResponse,
)
from agent.protocol.lists.checks import CHECKS, LINE_DOWN
from agent.protocol.lists.listing import Listing, Note, Query
from agent.spec.check_rules import timeout_ms
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Link
from discovery.rpc import Empty

logger = logging.getLogger(__name__)

AGGREGATOR_TIMEOUT_S = 3.0
"""Timeout of a request to an aggregator, which may first test whether some hosts are alive."""
RESPONSE_TIMEOUT_S = 5.0
COMMAND_POLL_S = 0.1
_decode_update = msgspec.msgpack.Decoder(Update).decode


class CheckMethods:
    def __init__(self, loop: CheckLoop, fanout: Fanout) -> None:
        self.loop = loop
        self._began_s = now().s
        self._fanout = fanout

    def receive_update(self, link: Link, request: CheckUpdateRequest) -> Empty:
        """Handles another host's update with check data. An empty request only tests that this node is alive."""
        if "news" in request:
            try:
                update = _decode_update(request["news"])
            except (msgspec.MsgspecError, ValueError) as error:
                raise RemoteError(f"invalid check update: {error}") from error
            self.loop.receive(id_text(link.login.node or 0), update)
        return {}

    # --- the list

    async def local_listing(self, query: Query) -> Listing:
        """Returns the list of checks from this node's own data. Raises Refused `busy` unless this node is an
        aggregator."""
        loop = self.loop
        node = self.loop.node
        if not node.is_aggregator:
            raise Refused("busy", "this node doesn't aggregate check results")
        loop.turn()
        await loop.check_liveness(loop.members(node.outages.unconfirmed_hosts()))
        found = Listing.of(node.rows(query, now()))
        line = line_down(node.aggregator)
        if line is not None:
            found.more[LINE_DOWN] = msgspec.to_builtins(msgspec.structs.replace(line, mesh=loop.mesh))
            text = "all its checks of public addresses fail, so its uplink counts as down and those results are ignored"
            found.notes += [Note(host.node, text, LINE_DOWN) for host in line.hosts]
        return found

    def verdicts(self) -> object:
        """Returns an opaque value for change detection, which differs whenever a check's alert may fire or resolve.

        Returns None unless this node is an aggregator (one of the nodes that evaluate checks).
        """
        aggregator = self.loop.node.aggregator
        now_ms = now().ms
        if not self.loop.node.is_aggregator:
            return None
        certificates = {name: each.history.certificate for name, each in aggregator.statuses.items()}
        return (
            [
                (each.verdict.state, each.verdict.hosts, each.answer, each.pause.is_on, each.awaited)
                for each in aggregator.statuses.values()
            ],
            [name for name, each in certificates.items() if each and now_ms >= each.expiring_at_ms],
            [runs.failure for by_host in aggregator.runs.values() for runs in by_host.values()],
            self.loop.node.outages.excused_checks(now()),
            self.loop.node.outages.command_states(now()),
            line_down(aggregator) is None,
        )

    async def listing(self, query: Query) -> Listing:
        """Returns the list of checks from the first aggregator that responds.

        An aggregator prefers its own data, unless it is still waiting for the hosts' reports or has a wrong clock."""
        node = self.loop.node
        if not node.aggregator.roster.aggregators:
            # A console that has just started hasn't discovered the hosts yet.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._began_s + AGGREGATOR_TIMEOUT_S - now().s):
                    await self.loop.has_met_aggregator.wait()
        if node.is_aggregator and now().s >= node.aggregator.settled_s and not node.has_wrong_clock:
            return await self.local_listing(query)
        for member in self.loop.members(node.aggregator.roster.aggregators):
            found = await fetch_pages(self._fanout, member, AGGREGATED_CHECKS, query, AGGREGATOR_TIMEOUT_S)
            if not found.missing.names:
                return found
            logger.debug("no list of checks from aggregator %s", found.missing.names)
        if node.is_aggregator:
            return await self.local_listing(query)
        logger.debug("no aggregator responded; all checks are unknown")
        return Listing.of(unknown_rows(node.aggregator, query))

    # --- probes on demand

    def _targets(self, names: Collection[str]) -> list[Target]:
        statuses = self.loop.node.aggregator.statuses
        targets = (statuses[name].target for name in names if name in statuses)
        return [target for target in targets if target is not None]

    async def probe_now(self, request: ProbeRequest) -> ProbeResponse:
        """Probes the named checks immediately, skipping any that this host can't probe."""
        targets = self._targets(set(request["names"]))
        mine = [target for target in targets if target.check.name in self.loop.node.own.results]
        slots = asyncio.Semaphore(RUNNING_MAX // 4)

        async def probe(target: Target) -> ProbeOutcome | None:
            async with slots:
                result = await self.loop.probe(target)
            row = ProbeOutcome(name=target.check.name, ok=result.ok, detail=result.detail)
            return None if result.result == "unable" else row

        return {"rows": list(filter(None, await asyncio.gather(*map(probe, mine))))}

    async def probe_again(self, names: Collection[str]) -> dict[str, str]:
        """Has the probing hosts probe the named checks immediately. Returns the error of each failed check, by name."""
        targets = self._targets(names)
        wanted = {target.check.name for target in targets}
        probers = await self._current_probers(wanted)
        request = ProbeRequest(names=sorted(wanted))
        slowest_s = max((timeout_ms(target.check) / 1000 for target in targets), default=0.0)
        own, responses = await asyncio.gather(
            self.probe_now(request),
            self._fanout.call_all(
                self.loop.members(probers), PROBE_CHECKS, request, RESPONSE_TIMEOUT_S + slowest_s
            ),
        )
        results = [(self.loop.name, row) for row in own["rows"]]
        for member, response in responses.received:
            results += [(member.record.name, row) for row in checked_rows(response["rows"])]
        probed = {str(row.get("name")) for _, row in results}
        errors = dict.fromkeys(sorted(wanted - probed), "no host could probe it")
        for host, row in results:
            if not row.get("ok"):
                errors[str(row.get("name"))] = f"from {host}: {row.get('detail')}"
        return errors

    async def run_commands_again(self, names: Collection[str]) -> dict[str, str]:
        """Runs the named command checks on this host immediately. Returns the output of each failed run, by name.

        The check's own schedule starts the run, so that runs never overlap and each result counts."""
        self.loop.turn()  # just after a boot, the commands may not have been assigned yet
        commands = self.loop.node.commands
        if commands is None:
            return {}
        deadline_s = now().s + commands.request_runs(names, now().s) + RESPONSE_TIMEOUT_S
        self.loop.turn()
        while not commands.have_outcomes(names) and now().s < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(COMMAND_POLL_S)
        return commands.failed_runs(names)

    async def _current_probers(self, names: Collection[str]) -> set[str]:
        """Returns the ids of the hosts whose results currently decide the state of the named checks."""
        listing = await self.listing(Query())
        rows = [row for row in CHECKS.parse(listing.rows) if row.name in names]
        return {result.node_id for row in rows for result in row.results if result.node_id}
