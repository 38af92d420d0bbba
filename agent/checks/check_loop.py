"""Performs the I/O of checks on one node: probes, DNS lookups, updates to peers and saving. `CheckNode` makes the
decisions."""

import asyncio
import ipaddress
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf

import msgspec

from agent.checks.check_files import RECENT, WHOLE, CheckFiles
from agent.checks.check_node import CheckNode, Stored
from agent.checks.check_status import Now
from agent.checks.outbox import Outbox, Update
from agent.checks.probers import Host, Target, is_within
from agent.checks.reports import Runs
from agent.context.node_context import NodeContext
from agent.host.services.listening_ports import ListeningPorts
from agent.mesh.federation.fanout import Fanout
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.network.clock_skew import has_wrong_clock
from agent.protocol.api.checks import CHECK_UPDATE, CheckUpdateRequest
from agent.protocol.ops.endpoint import is_header_value
from agent.protocol.ops.probe_result import Expectation, ProbeResult
from agent.protocol.planned_work import is_planned
from agent.spec.check_rules import REDIRECTS, http_statuses, timeout_ms
from agent.spec.spec_file import CheckSpec
from agent.system.clocks.host_time import ClockStep
from agent.system.clocks.steady_clock import CLOCK, steady_ms
from agent.system.files.disk_threads import writes_done
from agent.system.network.interfaces import interface_networks
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.identity import id_text
from discovery.lifecycle import State
from discovery.member import Member, Record
from discovery.nat import is_public, public_hosts
from discovery.swim import Swim
lazy from agent.checks.command_tasks import CommandTasks
lazy from agent.host.services.host_services import HostServices
lazy from agent.host.services.service import Service
lazy from agent.mesh.network.probe import probe, resolve

logger = logging.getLogger(__name__)

DEBOUNCE_S = 0.05
STALL_S = 3.0
"""Timer delay beyond which the agent assumes that it was suspended and has missed reports."""
STEP_SPREAD_MS = 120_000
"""Time within which hosts whose clocks were set together all follow the step."""
JOINING_S = 0.25
ROSTER_PAUSE_S = 0.01
"""Minimum time between two scans of the member list, per member: a large mesh changes more often, and each scan costs
more."""
SEND_TIMEOUT_S = 5.0
LIVENESS_TIMEOUT_S = 2.0
LOOKUP_TIMEOUT_S = 5.0
LOOKUPS_MAX = 16
"""Maximum number of concurrent DNS lookups; each uses a thread."""
ADDRESSES_MAX = 8
INTERFACES_MAX = 128
WITNESSES = 3
"""Number of nodes with a public address that are contacted to test the uplink."""
WHOLE_FIRST_S = 60.0
WHOLE_EVERY_S = 1800.0
RECENT_EVERY_S = 10.0
"""Minimum time between two disk writes caused by state changes or by other hosts' job runs."""
FILES_FACT = "check files"
"""Journal key of the names of the written files, by which the next process notices a deleted one."""


def now() -> Now:
    return Now(time.monotonic(), steady_ms())


class CheckLoop:
    """The background task that probes, sends updates and saves check data. Exists while the spec has a check."""

    def __init__(
        self,
        context: NodeContext,
        swim: Swim,
        inventory: Inventory,
        fanout: Fanout,
        lacks_secrets: Callable[[int], bool],
        services: HostServices,
    ) -> None:
        self._services = services
        self._lacks_secrets = lacks_secrets
        self._context = context
        self._swim = swim
        self._inventory = inventory
        self._fanout = fanout
        self.me = id_text(context.id)
        self.name = context.name
        self.mesh = context.mesh
        self.node = CheckNode(self.me, context.start_ms)
        self.files = CheckFiles(context.folder.path / "checks")
        self._tasks = Tasks("checks")
        self._commands: CommandTasks | None = None
        self._wake = asyncio.Event()
        self.has_met_aggregator = asyncio.Event()
        self._started_s = time.monotonic()
        self._hosts_changed = True
        self._hosts_from_s = -inf
        self._present: dict[int, tuple[Record, Host]] = {}
        """Cache of the `Host` of each online member, with the gossip record from which it was built."""
        self._next_s = inf
        self._whole_due_s = inf
        self._recent_from_s = -inf
        self._recent_changes = 0
        for stored in self.files.read(context.journal.get(FILES_FACT, [], list[str])):
            self.node.restore(stored, now())
        context.journal.problems += self.files.problems
        self._tasks.keep_running(self._run)

    def set_checks(self, checks: Sequence[CheckSpec]) -> None:
        self.node.set_checks(checks, now())
        self._whole_due_s = time.monotonic() + WHOLE_FIRST_S
        self._wake.set()

    def set_acks(self, acked_ms: Mapping[str, int]) -> None:
        self.node.aggregator.set_acks(acked_ms)
        if acked_ms:
            self._wake.set()

    def follow_clock(self, step: ClockStep | None) -> None:
        if step is not None or CLOCK.follows_within(STEP_SPREAD_MS):
            # Until all hosts have followed, the times of their runs may be off by the step.
            self.node.aggregator.settled_s = time.monotonic() + STEP_SPREAD_MS / 1000
        if self.node.follow_clock(step, CLOCK.error_ms(), now()):
            self._wake.set()

    def members_changed(self) -> None:
        if not self._hosts_changed:
            self._hosts_changed = True
            self._wake.set()

    def receive(self, sender: str, update: Update) -> None:
        self.node.receive(sender, update, now())
        self._wake.set()

    def put_runs(self, name: str, runs: Runs) -> None:
        self.node.put_own_runs(name, runs, now())
        self._write_recent()
        self._wake.set()

    def put_unsaved_runs(self, name: str, runs: Runs) -> None:
        """Records a heartbeat's runs and queues them for the aggregators. The caller must save them with
        `save_runs`."""
        self.node.put_own_runs(name, runs, now())
        self._wake.set()

    async def save_runs(self) -> bool:
        """Saves the heartbeat runs to disk. Returns False on a disk error."""
        return await self.files.write(RECENT, self._take_recent())

    async def close(self) -> None:
        await self._tasks.close()

    def save_removed(self) -> None:
        """Saves the uptime histories of removed checks once the spec has no checks left.

        If there are no such histories, deletes the data files instead.
        """
        self.node.set_checks((), now())
        if self.node.aggregator.removed.histories:
            self.write_all()
        else:
            self.files.remove()
            self._note_files()

    async def save(self) -> None:
        """Saves all data, and waits until it is on disk."""
        self.write_all()
        await writes_done()
        self._note_files()

    def _note_files(self) -> None:
        self._context.journal.set(FILES_FACT, self.files.names())

    def write_all(self) -> None:
        self._whole_due_s = time.monotonic() + WHOLE_EVERY_S
        unsaved = self.node.aggregator.unsaved
        changed = set(unsaved)

        def keep_in_recent(error: OSError) -> None:
            unsaved.update(changed)
            self._write_recent()

        self.files.write_soon(WHOLE, self.node.stored(whole=True, now=now()), keep_in_recent)
        unsaved.clear()
        self._write_recent()

    def _write_recent(self) -> None:
        self.files.write_soon(RECENT, self._take_recent())

    def _take_recent(self) -> Stored:
        """Returns the heartbeat runs and recently changed histories for the caller to save, and marks them as saved."""
        node = self.node
        self._recent_from_s = time.monotonic() + RECENT_EVERY_S
        self._recent_changes = node.aggregator.changes
        node.has_unsaved_runs = False
        return node.stored(whole=False, now=now())

    def _write_due(self, now_s: float) -> float:
        """Saves check data if a write is due, and returns the time of the next write."""
        self._note_files()
        if self._whole_due_s <= now_s:
            self.write_all()
        if self.node.has_unsaved_runs or self._recent_changes != self.node.aggregator.changes:
            if now_s < self._recent_from_s:
                return self._recent_from_s
            self._write_recent()
        return self._whole_due_s

    async def _run(self) -> None:
        # Before it has joined, this node would assume that it is the only host.
        while self._swim.local.state is State.JOINING:  # noqa: ASYNC110
            await asyncio.sleep(JOINING_S)
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            due_s = self.turn()
            timer = loop.call_at(due_s, self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()
            if loop.time() < due_s:
                await asyncio.sleep(DEBOUNCE_S)

    def turn(self) -> float:
        """Starts the probes, lookups and requests that are due. Returns the time at which to call this method again."""
        node = self.node
        moment = now()
        node.has_wrong_clock = has_wrong_clock(self._swim, self._context.start_ms, moment.s - self._started_s)
        node.aggregator.doubted_boot_ms = CLOCK.doubted_boot_ms()
        if moment.s > self._next_s + STALL_S:
            logger.debug("stalled for %.1f s; waiting for missed reports", moment.s - self._next_s)
            node.aggregator.start_settling(moment, is_gap=True)
        if self._hosts_changed and moment.s >= self._hosts_from_s:
            self._hosts_changed = False
            self._hosts_from_s = moment.s + ROSTER_PAUSE_S * len(self._swim.ring) * self._swim.slowness
            node.set_hosts(self._hosts(), moment)
            if node.aggregator.roster.aggregators:
                self.has_met_aggregator.set()
        work = node.turn(moment)
        for target in work.probes:
            self._tasks.spawn(self._probe_due(target))
        self._run_commands(work.commands)
        for event in work.events:
            self._context.events.emit(
                event.kind, subject=event.subject, reason=event.reason, count=event.checks
            )
        if work.names is not None:
            self._tasks.spawn(self._refresh_view(work.names))
        if work.witness:
            self._tasks.spawn(self._witness())
        for key, outbox, update in work.messages:
            self._tasks.spawn(self._send(key, outbox, msgspec.msgpack.encode(update)))
        self._next_s = min(
            work.next_s, self._write_due(moment.s), self._hosts_from_s if self._hosts_changed else inf
        )
        return self._next_s

    def _hosts(self) -> list[Host]:
        """Returns all nodes of the mesh, offline and online."""
        swim = self._swim
        cached = self._present
        self._present = {}
        for key, member in (*swim.present.items(), (swim.local.id, swim.local)):
            entry = cached.get(key)
            if entry is None or entry[0] is not member.record:
                entry = (member.record, _host(member.record, present=True))
            self._present[key] = entry
        hosts = [*self._offline_hosts(), *(host for _, host in self._present.values())]
        return [
            msgspec.structs.replace(host, lacks_secrets=True) if self._lacks_secrets(host.id) else host
            for host in hosts
        ]

    def _offline_hosts(self) -> list[Host]:
        inventory = self._inventory
        # After a restart the inventory gives hosts time to return before it lists them as away.
        # Add the hosts with saved reports, so that those reports aren't pruned meanwhile.
        reported = {*self.node.views, *(key for runs in self.node.aggregator.runs.values() for key in runs)}
        for status in self.node.aggregator.statuses.values():
            if status.check.command:
                reported.update(status.history.failed)
        entries = [*inventory.away(), *filter(None, (inventory.entry(int(key, 16)) for key in reported))]
        offline = {entry.id: entry.record for entry in entries if entry.id not in self._present}
        return [
            _host(record, present=False) for record in offline.values() if not inventory.is_forgotten(record)
        ]

    def members(self, keys: Iterable[str]) -> list[Member]:
        """Returns the online members whose ids are in `keys`, except this node."""
        found = (self._swim.present.get(int(key, 16)) for key in keys if key != self.me)
        return [member for member in found if member is not None]

    # --- work

    def _run_commands(self, due: Sequence[CheckSpec]) -> None:
        if due and self._commands is None:
            self._commands = CommandTasks(self.node, self._tasks, self._wake.set)
        if self._commands is not None:
            self._commands.update(due)

    async def probe(self, target: Target) -> ProbeResult:
        check = target.check
        secrets = self._context.folder.secrets
        headers = []
        for header, secret in check.secrets.items():
            value = secrets.secret(secret)
            if value is None:
                return ProbeResult(result="unable", detail=secrets.why_missing(secret))
            if not is_header_value(value):
                detail = f"secret {secret} can't be sent as a header; set it to one line with `qd secrets set {secret}`"
                return ProbeResult(result="unable", detail=detail)
            headers.append((header, value))
        is_local_tcp = target.endpoint.scheme == "tcp" and target.is_on(self.node.views.get(self.me))
        expected = Expectation(
            statuses=http_statuses(check),
            contains=check.contains or "",
            absent=check.absent or "",
            method=check.method or "GET",
            body=(check.body or "").encode(),
            headers=tuple(check.headers.items()),
            secrets=tuple(headers),
            verify=check.verify,
            tls_name=check.tls_name or "",
            ca=check.ca or "",
            if_untrusted="" if check.ca else "if that is intended, set `ca`, or verify = false",
            redirects=REDIRECTS if check.redirects is None else check.redirects,
            awaits_close=is_local_tcp and await self._may_be_only_a_proxy(target.endpoint.port),
        )
        result = await probe(target.endpoint, timeout_ms(check) / 1000, expected)
        # An engine's proxy accepts each local connection, and closes it if the container refuses.
        if result.was_closed:
            detail = "the container that publishes this port doesn't accept connections"
            return msgspec.structs.replace(result, result="refused", detail=detail, no_connection=True)
        return result

    async def _may_be_only_a_proxy(self, port: int) -> bool:
        """Returns True if a container publishes the port, and isn't known to listen behind it.

        Only a full connection tests such a port, and the container's program could count that as a failed login.
        """
        container = next((each for each in self._services.containers.publishing if port in each.ports), None)
        return container is not None and not await asyncio.to_thread(_listens_behind, container, port)

    async def _probe_due(self, target: Target) -> None:
        result = ProbeResult(result="unable", detail="an error in the agent; see `qd failures`")
        try:
            result = await self.probe(target)
        finally:
            self.node.own.finish(target, result, time.monotonic())
            self._wake.set()

    async def _refresh_view(self, names: Sequence[str]) -> None:
        found = dict.fromkeys(names, tuple[str, ...]())
        waiting = iter(names)
        interfaces = list[str]()

        async def look_up() -> None:
            for name in waiting:
                found[name] = (await resolve(name, LOOKUP_TIMEOUT_S))[:ADDRESSES_MAX]

        try:
            with log_and_ignore(logger, "listing the network interfaces", OSError):
                interfaces = sorted(str(each) for _, each in interface_networks() if not each.is_link_local)
            await asyncio.gather(*(look_up() for _ in names[:LOOKUPS_MAX]))
        finally:
            self.node.finish_lookup(interfaces[:INTERFACES_MAX], found, now())
            self._wake.set()

    async def check_liveness(self, members: Sequence[Member]) -> bool:
        """Sends an empty request to each member, and records which are alive. Returns True if any has responded."""
        sent_s = time.monotonic()
        responses = await self._fanout.call_all(
            members, CHECK_UPDATE, CheckUpdateRequest(), LIVENESS_TIMEOUT_S, needs=None
        )
        # "Busy" comes from the member itself. Other refusals may come from a relay.
        refusing = {name for name, error in responses.missing.refused.items() if error.code == "busy"}
        alive = [member for member, _ in responses.received]
        alive += [member for member in members if member.record.name in refusing]
        for member in alive:
            self.node.outages.record_response(id_text(member.id), sent_s)
        return bool(alive)

    async def _witness(self) -> None:
        """Tests this host's uplink by contacting nodes that have a public address outside its own network."""
        view = self.node.views.get(self.me)
        has_responded = False
        # Hosts in the same LAN may have public IPv6 addresses too, and prove nothing about the uplink.
        own = tuple(text for text in view.interfaces if ":" in text) if view else ()
        members = [
            member
            for member in public_hosts(self._swim.present.values())
            if any(
                is_public(host) and not is_within(host, own)
                for host, _ in ([member.addr] if member.addr else member.record.addrs)
            )
        ]
        try:
            has_responded = await self.check_liveness(members[:WITNESSES])
        finally:
            self.node.own.finish_witness(has_responded, time.monotonic())
            self._wake.set()

    async def _send(self, key: str, outbox: Outbox, update: bytes) -> None:
        has_arrived = False
        try:
            responses = await self._fanout.call_all(
                self.members([key]), CHECK_UPDATE, CheckUpdateRequest(news=update), SEND_TIMEOUT_S, needs=None
            )
            has_arrived = bool(responses.received)
            if not has_arrived:
                logger.debug("update to %s was not delivered; will retry", key)
        finally:
            outbox.sent(has_arrived, time.monotonic())
            if outbox.due_s < self._next_s:
                self._wake.set()


def _host(record: Record, *, present: bool) -> Host:
    return Host(
        id=record.id,
        name=record.name,
        kind=record.kind,
        tags=record.tags,
        workstation=record.workstation,
        present=present,
        limited=record.is_limited,
        is_read_only=record.is_read_only,
        planned=is_planned(record, record.state if present else State.DEAD),
        may_stay_off=record.back_within_s == 0,
        has_wrong_clock=record.has_wrong_clock,
        incarnation=record.incarnation,
        addresses=tuple(host for host, _ in record.addrs),
        outside=str(ipaddress.ip_address(record.outside)) if len(record.outside) == 4 else "",
    )


def _listens_behind(container: Service, port: int) -> bool:
    """Returns True if a container listens on the port that it publishes as `port`, on more than its loopback address."""
    published = container.published or {}
    inner_ports = {inner for inner, address in published.items() if address.endswith(f":{port}")}
    sockets = ListeningPorts().in_namespace_of(container.pid) if container.pid else []
    return any(
        f"{each.port}/tcp" in inner_ports and not ipaddress.ip_address(each.address).is_loopback
        for each in sockets
    )
