"""One node's state machine for checks: receives updates and probe results, and returns the I/O that is due.

`check_loop` performs the I/O; `tests/sim/checks` runs seeded simulations against this code."""

import logging
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from math import inf
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.checks.aggregator import SETTLE_S, SWEEP_S, Aggregator
from agent.checks.check_rows import check_rows
from agent.checks.check_status import Now, TimedResult
from agent.checks.heartbeat_hosts import with_streak
from agent.checks.history import History
from agent.checks.host_outages import HostOutages
from agent.checks.outage_events import OutageEvent, OutageEvents
from agent.checks.outbox import VIEW, Item, Outbox, Update
from agent.checks.own_probes import OwnProbes
from agent.checks.probers import Absence, Host, Owners, Roster, Target
from agent.checks.reports import HostView, Runs
from agent.protocol.lists.checks import ListedCheck
from agent.protocol.lists.listing import Query
from agent.spec.check_rules import every_ms
from agent.spec.spec_file import CheckSpec
from agent.system.clocks.host_time import STEP_MIN_MS, ClockStep
from discovery.bounded_dict import BoundedDict
lazy from agent.checks.own_commands import Outcome, OwnCommands

logger = logging.getLogger(__name__)

VIEWS_WAIT_S = 8.0
"""Longest wait for all hosts' network information before probing hosts are chosen, after spec or members change."""
LOOKUP_PERIODS = 5
"""Time between DNS lookups of the checks' hostnames, in probe intervals of the most frequent check."""
LOOKUP_MIN_S = 10.0
LOOKUP_MAX_S = 300.0
SEND_WITHIN_S = 5.0
"""Longest batching delay for probe results that can't change a check's state."""
RESEND_S = 60.0
"""Delay before runs that moved with a clock step are sent, so that a peer that steps later doesn't move them again."""
VIEW_SPACING_S = 0.25
"""Delay from one host to the next in sending network information, so that an aggregator isn't flooded with new
connections."""


class Stored(msgspec.Struct, omit_defaults=True):
    """The check data that a node saves to disk."""

    histories: dict[str, History] = {}
    runs: dict[str, dict[str, Runs]] = {}
    views: dict[str, HostView] = {}


class Work(NamedTuple):
    """The probes, DNS lookups and messages to start now, and the time at which more work is due."""

    probes: list[Target]
    names: list[str] | None
    """Hostnames to resolve and pass to `CheckNode.finish_lookup`; None if no lookup is due."""
    witness: bool
    """True if the uplink must be tested now, by contacting nodes that have a public address."""
    messages: list[tuple[str, Outbox, Update]]
    next_s: float
    commands: list[CheckSpec]
    """Command checks to run, each followed by `CheckNode.finish_command`."""
    events: list[OutageEvent]


class CheckNode:
    """Decides what one node probes, sends and evaluates.

    `me` is the node's id. `start_ms` is its start time, which must increase with each restart."""

    def __init__(self, me: str, start_ms: int) -> None:
        self._me = me
        self._start_ms = start_ms
        self.aggregator = Aggregator()
        self.own = OwnProbes()
        self.commands: OwnCommands | None = None
        """None until this host has a command check to run."""
        self.views: dict[str, HostView] = {}
        self.is_aggregator = False
        self.has_wrong_clock = False
        """True while this host's clock is wrong. Its histories are then not shared, as they would misdate outages."""
        self.has_unsaved_runs = False
        self._clock_error_ms = 0
        self._outboxes: dict[str, Outbox] = {}
        self._reported: set[str] = set()
        """Names of the heartbeats whose job has completed on this host since the agent started."""
        self._sent = 0
        self._serials = BoundedDict[str, tuple[int, int]]()
        self.outages = HostOutages(me, self.aggregator)
        self._plan_due_s = inf
        self._views_until_s = -inf
        self._lookup_due_s = inf
        self._is_lookup_running = False
        self._prune_due_s = -inf

    # --- inputs

    def set_checks(self, checks: Iterable[CheckSpec], now: Now) -> None:
        self.aggregator.set_checks(checks, now)
        self._outboxes.clear()  # resend all: peers may have dropped data that arrived before their spec
        self._prune_due_s = now.s + SWEEP_S
        self._plan_again(now.s)
        self._roles_changed(now)

    def set_hosts(self, hosts: Iterable[Host], now: Now) -> None:
        """Applies a change of the mesh's members, which may change which hosts probe and evaluate checks.

        The hosts that evaluate checks are called aggregators. This node takes up or gives up that role as needed.
        """
        before = self.aggregator.roster
        roster = Roster(hosts)
        if roster.hosts == before.hosts:
            return
        self.aggregator.set_roster(roster, now.s)
        were_offline = [key for key, host in before.hosts.items() if not host.present]
        returned = [key for key in were_offline if key in roster.hosts and roster.hosts[key].present]
        self.outages.record_roster_change(before, returned, now.s)
        if self.commands is not None and not set(roster.aggregators).isdisjoint(returned):
            # This host may be the one that was offline, which can have made its commands fail.
            self.commands.repeat_failed(now.s)
            if roster.has_quorum and not before.has_quorum:
                self.aggregator.absences[self._me] = Absence(-inf, now.s)

        was_aggregator = self.is_aggregator
        self.is_aggregator = self._me in roster.aggregators
        # Settling is a short wait for missing reports. `is_gap` leaves the time before the wait out of the checks'
        # uptime.
        if self.is_aggregator and not was_aggregator:
            logger.debug("this node is now an aggregator")
            self.aggregator.events = OutageEvents(now.s, now.ms, SETTLE_S)
            self.aggregator.start_settling(now, is_gap=True)
        elif returned:
            # The returning hosts may have reports that this node has missed.
            self.aggregator.start_settling(now, is_gap=not was_aggregator)
        if was_aggregator and not self.is_aggregator:
            logger.debug("this node is no longer an aggregator")
            self.aggregator.resign(now)
        # An aggregator tracks the probing hosts of all checks. Other nodes only need their own assignments.
        if self.is_aggregator or self._candidates(roster) != self._candidates(before):
            self._plan_again(now.s)
        self._roles_changed(now)

    def _candidates(self, roster: Roster) -> list[object]:
        """Returns an opaque summary of the membership data that decides which checks this host probes or runs.

        If a membership change leaves the summary equal, the checks needn't be assigned again. That is the usual case in
        a large mesh.
        """
        selections = sorted({(target.check.on, target.max_probers) for target in self._targets()})
        pools = [
            roster.candidates(*each) if roster.may_probe(self._me, *each) else None for each in selections
        ]
        return [*pools, *self._own_commands(roster)]

    def _own_commands(self, roster: Roster) -> list[CheckSpec]:
        """Returns the command checks that this host must run."""
        if self._me not in roster.hosts:
            return []
        only_me = Roster([roster.hosts[self._me]])
        checks = (status.check for status in self.aggregator.statuses.values())
        return [check for check in checks if check.command and check.enabled and only_me.runners(check.on)]

    def _plan_again(self, now_s: float) -> None:
        self._plan_due_s = now_s
        self._views_until_s = now_s + VIEWS_WAIT_S

    def _roles_changed(self, now: Now) -> None:
        """Rebuilds the queues of outgoing check data after the aggregators or the probing hosts may have changed.

        All data is queued for a peer that is new, has restarted, or has become or ceased to be an aggregator.
        """
        roster = self.aggregator.roster
        before = self._outboxes
        self._outboxes = {}
        if self._needs_lookup():
            self._lookup_due_s = now.s
        for key in {*roster.aggregators, *self._pool()} - {self._me}:
            role = roster.hosts[key].incarnation, key in roster.aggregators
            outbox = before.get(key)
            if outbox is None or (outbox.incarnation, outbox.is_aggregator) != role:
                outbox = Outbox(*role)
                items = self._all_items(outbox.is_aggregator)
                outbox.add(items, self._view_due_s(now.s) if set(items) <= {VIEW} else now.s)
            self._outboxes[key] = outbox

    def _pool(self) -> set[str]:
        """Returns the ids of the default probing hosts if this host is one of them, and otherwise an empty set.

        The default hosts may probe the checks that have no `on` selector. They exchange network information only with
        each other and with the aggregators, so other hosts don't need their ids.
        """
        counts = [t.max_probers for t in self._targets() if not t.check.on.strip()]
        pool = {host.key for host in self.aggregator.roster.pool("", max(counts))} if counts else set()
        return pool if self._me in pool else set()

    def _targets(self) -> list[Target]:
        return [each.target for each in self.aggregator.statuses.values() if each.target is not None]

    def _all_items(self, for_aggregator: bool) -> list[Item]:
        """Returns the queue items that send all of this node's check data to a peer.

        Every peer gets this host's network information. An aggregator also gets results, heartbeat runs and histories.
        """
        items = [VIEW] if self._me in self.views else []
        if for_aggregator:
            aggregator = self.aggregator
            items += [("result", name, "") for name in self.own.results]
            if self.commands is not None:
                items += [("command", name, "") for name in self.commands.results]
            items += [("runs", name, host) for name, runs in aggregator.runs.items() for host in runs]
            items += [
                ("history", name, "")
                for name, each in aggregator.statuses.items()
                if self.is_aggregator or each.history.changes
            ]
        return items

    def receive(self, sender: str, update: Update, now: Now) -> None:
        self.outages.record_response(sender, now.s)
        if update.serial <= self._serials.get(sender, (0, 0)):
            logger.debug("dropped a duplicate or outdated update from %s", sender)
            return
        self._serials[sender] = update.serial
        if update.view is not None and update.view != self.views.get(sender):
            self.views[sender] = update.view
            self._plan_due_s = now.s
        for name, (result, age_ms) in update.results.items():
            self.aggregator.put_result(name, TimedResult(sender, result, now.s - age_ms / 1000))
        for name, (command_result, age_ms) in update.commands.items():
            self.aggregator.put_command_result(name, sender, command_result, now.s - age_ms / 1000)
        for name, host, runs in update.runs:
            held = self.aggregator.runs.get(name, {}).get(host, Runs())
            first_hand = host == sender and (name in update.reported or runs.ended_at_ms == held.ended_at_ms)
            self.has_unsaved_runs |= self.aggregator.put_runs(name, host, runs, first_hand=first_hand)
        for name, history in update.histories.items():
            self.aggregator.put_history(name, history, now)

    def put_own_runs(self, name: str, runs: Runs, now: Now) -> None:
        held = self.aggregator.runs.get(name, {}).get(self._me, Runs())
        if runs.ended_at_ms != held.ended_at_ms:
            self._reported.add(name)
            runs = with_streak(self.aggregator.statuses[name].check, held, runs)
            runs = replace(runs, run_error_ms=self._clock_error_ms, clock_error_ms=self._clock_error_ms)
        self.aggregator.put_runs(name, self._me, runs, first_hand=True)
        self._queue_for_aggregators(("runs", name, self._me), now.s)

    def follow_clock(self, step: ClockStep | None, error_ms: int, now: Now) -> bool:
        """Shifts deadlines and heartbeat runs after a clock jump (`step`). Returns True if any data has changed.

        `error_ms` is the system clock's offset from the agent's steady clock, and is stored with this host's runs.
        """
        self._clock_error_ms = error_ms
        has_changed = step is not None
        if step is not None:
            self.aggregator.move_deadlines(step, now)
        for name, by_host in self.aggregator.runs.items():
            own = by_host.get(self._me)
            if own is not None and (step or abs(error_ms - own.clock_error_ms) >= STEP_MIN_MS):
                self.aggregator.put_runs(
                    name, self._me, replace(own, clock_error_ms=error_ms), first_hand=True
                )
                self._queue_for_aggregators(("runs", name, self._me), now.s + (RESEND_S if step else 0.0))
                has_changed = True
        self.has_unsaved_runs |= has_changed
        return has_changed

    def finish_command(self, check: CheckSpec, outcome: Outcome | None, now_s: float) -> None:
        """Records the outcome of a command check, and queues the result for the aggregators.

        A state change is sent at once. Other results are delayed briefly, so that several can share a message.
        """
        assert self.commands is not None
        result = self.commands.finish(check.name, outcome, now_s)
        if result is None:
            return
        self.aggregator.put_command_result(check.name, self._me, result, now_s)
        wait_s = min(SEND_WITHIN_S, every_ms(check) / 1000 / 4) if result.since_ms else 0.0
        self._queue_for_aggregators(("command", check.name, ""), now_s + wait_s)

    def _queue_for_aggregators(self, item: Item, due_s: float) -> None:
        for outbox in self._outboxes.values():
            if outbox.is_aggregator:
                outbox.add([item], due_s)

    # --- this host's view of the network

    def _own_targets(self) -> list[Target]:
        """Returns the checks that this host may be chosen to probe."""
        may_probe = cache(partial(self.aggregator.roster.may_probe, self._me))
        return [target for target in self._targets() if may_probe(target.check.on, target.max_probers)]

    def _needs_lookup(self) -> bool:
        view = self.views.get(self._me)
        if view is None or self._lookup_due_s == inf:
            return bool(self._targets())
        return any(target.is_name and target.host not in view.names for target in self._own_targets())

    def finish_lookup(
        self, interfaces: Sequence[str], found: Mapping[str, tuple[str, ...]], now: Now
    ) -> None:
        """Stores this host's interfaces and DNS results, and queues them for its peers if they changed.

        A hostname that no longer resolves keeps its previous addresses."""
        before = self.views.get(self._me)
        earlier = {} if before is None else before.names
        names = {name: tuple(sorted(addresses)) or earlier.get(name, ()) for name, addresses in found.items()}
        lost = tuple(name for name in names if names[name] and not found[name])
        self.views[self._me] = view = HostView(tuple(interfaces), names, lost)
        self._is_lookup_running = False
        if view != before:
            self._plan_due_s = now.s
            due_s = self._view_due_s(now.s)
            for outbox in self._outboxes.values():
                outbox.add([VIEW], due_s)

    def _view_due_s(self, now_s: float) -> float:
        """Returns the time at which to send this host's network interfaces and DNS results to its peers.

        The delay grows with the host's position in id order, so that hosts don't all send at once. Every host that may
        probe checks still sends within VIEWS_WAIT_S.
        """
        hosts = self._pool() or self.aggregator.roster.hosts
        return now_s + VIEW_SPACING_S * sum(key < self._me for key in hosts)

    def _start_lookup(self, now_s: float) -> list[str] | None:
        if self._is_lookup_running or now_s < self._lookup_due_s:
            return None
        targets = self._own_targets()
        self._is_lookup_running = True
        every_s = min((target.every_s for target in targets), default=inf)
        self._lookup_due_s = now_s + min(LOOKUP_MAX_S, max(LOOKUP_MIN_S, LOOKUP_PERIODS * every_s))
        return sorted({target.host for target in targets if target.is_name})

    # --- work

    def turn(self, now: Now) -> Work:
        """Advances the state machine to `now`, and returns the I/O to start."""
        if self._prune_due_s <= now.s:
            self._prune(now.s)
            self.aggregator.removed.expire(now.ms)
        if self._plan_due_s <= now.s:
            self._plan(now.s)
            self._plan_commands(now.s)
        self._queue_own_results(now.s)
        probes = self.own.start_due(now.s)
        names = self._start_lookup(now.s)
        witness = self.own.start_witness(now.s)
        messages = [
            (key, outbox, self._build_update(outbox.take(), now))
            for key, outbox in self._outboxes.items()
            if outbox.due_s <= now.s
        ]
        due_times = [outbox.due_s for outbox in self._outboxes.values()]
        if self.is_aggregator:
            due_times.append(self.aggregator.evaluate_due(now))
        if not self._is_lookup_running:
            due_times.append(self._lookup_due_s)
        due_times += [self.own.next_s(now.s), self._plan_due_s, self._prune_due_s]
        commands = []
        if self.commands is not None:
            commands = self.commands.start_due(now.s)
            due_times.append(self.commands.next_s(now.s))
        return Work(probes, names, witness, messages, min(due_times), commands, self._take_events(now.s))

    def _take_events(self, now_s: float) -> list[OutageEvent]:
        if self.aggregator.events is None:
            return []
        is_reporter = self.aggregator.roster.aggregators[0] == self._me
        return self.aggregator.events.take(now_s, is_reporter=is_reporter)

    def _prune(self, now_s: float) -> None:
        """Drops the data of checks and hosts that no longer exist."""
        self._prune_due_s = now_s + SWEEP_S
        self.aggregator.prune()
        self._reported &= self.aggregator.statuses.keys()
        self.views = {key: view for key, view in self.views.items() if key in self.aggregator.roster.hosts}

    def _queue_own_results(self, now_s: float) -> None:
        """Queues this host's new probe results for the aggregators.

        A result that can't change its check's state is delayed briefly, so that several can share a message.
        """
        for name, is_urgent in self.own.take_changes().items():
            self.aggregator.put_result(name, TimedResult(self._me, *self.own.results[name]))
            target = self.aggregator.statuses[name].target
            wait_s = 0.0 if is_urgent or target is None else min(SEND_WITHIN_S, target.every_s / 4)
            self._queue_for_aggregators(("result", name, ""), now_s + wait_s)

    def _plan(self, now_s: float) -> None:
        """Chooses the probing hosts: for all checks on an aggregator, elsewhere only for checks this host may probe."""
        self._plan_due_s = inf
        roster = self.aggregator.roster
        owners = Owners(roster, self.views) if self.is_aggregator else None
        eligible = {target.check.name for target in self._own_targets()}
        has_wait_expired = now_s >= self._views_until_s
        assigned = []
        for name, status in self.aggregator.statuses.items():
            status.due_s = -inf
            target = status.target
            is_relevant = self.is_aggregator or name in eligible
            if target is None or not is_relevant:
                status.probers = ()
                status.owners = () if owners is None else _unprobed_owners(status.check, roster, owners)
                continue
            status.is_planned = has_wait_expired or not roster.is_missing_views(target, self.views)
            if status.is_planned:
                status.probers = roster.probers(target, self.views)
            else:
                # Keep the previous probers: a choice now could pick hosts that can't reach the target.
                self._plan_due_s = self._views_until_s
            status.owners = () if owners is None else owners.of(target)
            if self._me in status.probers:
                assigned.append(target)
        logger.debug("this host probes %s of %s checks", len(assigned), len(self.aggregator.statuses))
        self.own.assign(assigned, self.views.get(self._me, HostView()), now_s)

    def _plan_commands(self, now_s: float) -> None:
        checks = self._own_commands(self.aggregator.roster)
        if checks and self.commands is None:
            self.commands = OwnCommands()
        if self.commands is not None:
            self.commands.assign(checks, now_s)

    def _build_update(self, items: Iterable[Item], now: Now) -> Update:
        """Builds a message for a peer with the current check data that `items` refer to, skipping deleted data."""
        self._sent += 1
        update = Update((self._start_ms, self._sent))
        for item in items:
            self._add_to_update(update, item, now)
        return update

    def _add_to_update(self, update: Update, item: Item, now: Now) -> None:
        kind, name, host = item
        aggregator = self.aggregator
        match kind:
            case "view":
                update.view = self.views.get(self._me)
            case "result" if name in self.own.results:
                result, at_s = self.own.results[name]
                update.results[name] = result, round((now.s - at_s) * 1000)
            case "command" if self.commands is not None and name in self.commands.results:
                command_result, at_s = self.commands.results[name]
                update.commands[name] = command_result, round((now.s - at_s) * 1000)
            case "runs" if host in aggregator.runs.get(name, ()):
                update.runs.append((name, host, aggregator.runs[name][host]))
                if host == self._me and name in self._reported:
                    update.reported.append(name)
            case "history" if name in aggregator.statuses and not self.has_wrong_clock:
                aggregator.count_time(aggregator.statuses[name], now)
                update.histories[name] = aggregator.statuses[name].history

    # --- queries

    def rows(self, query: Query, now: Now) -> list[ListedCheck]:
        """Returns the up-to-date rows of `qd checks`. Valid only on an aggregator."""
        self.aggregator.evaluate_due(now)
        return check_rows(self.aggregator, query, partial(self.outages.is_absent, now=now), now)

    # --- files

    def restore(self, stored: Stored, now: Now) -> None:
        if any(not history.removed_ms for history in stored.histories.values()):
            self.outages.record_restart(now.s)
        for name, history in stored.histories.items():
            self.aggregator.put_history(name, history, now)
        for name, by_host in stored.runs.items():
            for host, runs in by_host.items():
                self.aggregator.put_runs(name, host, runs, first_hand=False)
        self.views = stored.views | self.views

    def stored(self, *, whole: bool, now: Now) -> Stored:
        """Returns the data to save: everything if `whole`, else the job runs and the histories changed since the last
        full save."""
        aggregator = self.aggregator
        names = [name for name in aggregator.statuses if whole or name in aggregator.unsaved]
        for name in names:
            aggregator.count_time(aggregator.statuses[name], now)
        histories = {name: aggregator.statuses[name].history for name in names}
        for name, history in aggregator.removed.histories.items():
            if whole or name in aggregator.unsaved:
                histories[name] = history
        return Stored(histories, aggregator.runs, self.views if whole else {})


def _unprobed_owners(check: CheckSpec, roster: Roster, owners: Owners) -> tuple[str, ...]:
    """Returns the ids of the hosts that a command check or a disabled URL check belongs to."""
    if check.command:
        return tuple(host.key for host in roster.runners(check.on))
    return owners.of(Target.of(check)) if check.url else ()
