"""The part of one node in the checks of its mesh: takes news and results, and returns the work that is due. Pure.

`check_loop` does the I/O; `tests/sim/checks` plays seeded histories against this code.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from math import inf
from typing import NamedTuple

import msgspec

from agent.checks.check_rows import check_rows
from agent.checks.history import History
from agent.checks.keeper import SETTLE_S, SWEEP_S, Heard, Keeper, Now, Standing
from agent.checks.outbox import VIEW, Item, News, Outbox
from agent.checks.own_probes import OwnProbes
from agent.checks.probers import Host, Owners, Roster, Target
from agent.checks.reports import HostView, Runs
from agent.core.lists.checks import DOWN, ListedCheck
from agent.core.lists.listing import Query
from agent.spec.check_rules import COUNT
from agent.spec.spec_file import CheckSpec
from discovery.bounded_dict import BoundedDict

VIEWS_WAIT_S = 8.0
"""Time after a change of spec or members in which no probers are chosen without the views of all hosts."""
LOOK_PERIODS, LOOK_MIN_S, LOOK_MAX_S = 5, 10.0, 300.0
"""A host looks up the names of checks after so many periods of the most frequent one, within these limits."""
SEND_WITHIN_S = 5.0
"""Longest time for which results that change no verdict are collected."""
VIEW_SPACING_S = 0.25
"""Mean time between the first messages that a keeper gets from hosts that probe nothing. Each needs a new link."""
CONFIRM_S = 60.0
"""Time in which a host that gives no sign of life is found dead, if it is."""
BACK_S = 30.0
"""Time that a host which is back has to start its services, before their checks count as trouble of their own."""


class Stored(msgspec.Struct, omit_defaults=True):
    """The content of a file."""

    histories: dict[str, History] = {}
    runs: dict[str, dict[str, Runs]] = {}
    views: dict[str, HostView] = {}


class Work(NamedTuple):
    """The I/O that is due."""

    probes: list[Target]
    names: list[str] | None
    """If it isn't None: names to look up, for `looked`."""
    witness: bool
    """True if the nodes with a public address have to be asked for a sign of life."""
    messages: list[tuple[str, Outbox, News]]
    next_s: float


class CheckNode:
    """`me`: the id of this node. `start_ms`: its start, later than every earlier one."""

    def __init__(self, me: str, start_ms: int) -> None:
        self._me = me
        self._start_ms = start_ms
        self.keeper = Keeper()
        self.own = OwnProbes()
        self.views: dict[str, HostView] = {}
        self.is_keeper = False
        self.has_wrong_clock = False
        """While True, no other keeper gets this host's histories: they would give an outage a wrong start."""
        self.has_unsaved_runs = False
        self._outboxes: dict[str, Outbox] = {}
        self._reported: set[str] = set()
        """Heartbeats of which a run has ended on this host since its start."""
        self._sent = 0
        self._serials = BoundedDict[str, tuple[int, int]]()
        self._answered_s = BoundedDict[str, float]()
        self._back_s = BoundedDict[str, float]()
        """Time at which each host last came back."""
        self._restarted_s = -inf
        """Start of this node, if it had the checks before. Any host may have been away until then."""
        self._plan_due_s = inf
        self._views_until_s = -inf
        self._look_due_s = inf
        self._is_looking = False
        self._prune_due_s = -inf

    # --- news

    def set_checks(self, checks: Iterable[CheckSpec], now: Now) -> None:
        self.keeper.set_checks(checks, now)
        self._outboxes.clear()  # the others may have dropped what came before their spec
        self._prune_due_s = now.s + SWEEP_S
        self._plan_again(now.s)
        self._roles_changed(now)

    def set_hosts(self, hosts: Iterable[Host], now: Now) -> None:
        before, roster = self.keeper.roster, Roster(hosts)
        if roster.hosts == before.hosts:
            return
        self.keeper.roster = roster
        returned = [
            key
            for key, old in before.hosts.items()
            if (host := roster.hosts.get(key)) and host.present and not old.present
        ]
        self._back_s |= dict.fromkeys(returned, now.s)
        if returned or (self._me in roster.keepers and not self.is_keeper):
            self.keeper.unsettle(now, is_gap=not self.is_keeper)
        if self.is_keeper and self._me not in roster.keepers:
            self.keeper.resign(now)
        self.is_keeper = self._me in roster.keepers
        if self.is_keeper or self._candidates(roster) != self._candidates(before):
            self._plan_again(now.s)
        self._roles_changed(now)

    def _candidates(self, roster: Roster) -> list[object]:
        """Returns the part of a roster that decides what this host probes. In a large mesh it seldom changes."""
        selections = sorted({(target.check.on, target.check.count or COUNT) for target in self._targets()})
        return [
            roster.candidates(*each) if roster.may_probe(self._me, *each) else None for each in selections
        ]

    def _plan_again(self, now_s: float) -> None:
        self._plan_due_s, self._views_until_s = now_s, now_s + VIEWS_WAIT_S

    def _roles_changed(self, now: Now) -> None:
        """Sends everything to the hosts that have a new role or have restarted."""
        roster, before, self._outboxes = self.keeper.roster, self._outboxes, {}
        if self._needs_look():
            self._look_due_s = now.s
        for key in {*roster.keepers, *self._pool()} - {self._me}:
            role = roster.hosts[key].incarnation, key in roster.keepers
            outbox = before.get(key)
            if outbox is None or (outbox.incarnation, outbox.is_keeper) != role:
                outbox = Outbox(*role)
                items = self._everything(outbox.is_keeper)
                outbox.add(items, self._view_due_s(now.s) if set(items) <= {VIEW} else now.s)
            self._outboxes[key] = outbox

    def _pool(self) -> set[str]:
        """Returns the ids of the hosts that may probe a check without `on`; none if this host isn't among them, because
        they then don't need its view."""
        counts = [t.check.count or COUNT for t in self._targets() if not t.check.on.strip()]
        pool = {host.key for host in self.keeper.roster.pool("", max(counts))} if counts else set()
        return pool if self._me in pool else set()

    def _targets(self) -> list[Target]:
        return [each.target for each in self.keeper.standings.values() if each.target is not None]

    def _everything(self, for_keeper: bool) -> list[Item]:
        items = [VIEW] * (self._me in self.views)
        if for_keeper:
            keeper = self.keeper
            items += [("result", name, "") for name in self.own.results]
            items += [("runs", name, host) for name, runs in keeper.runs.items() for host in runs]
            items += [
                ("history", name, "")
                for name, each in keeper.standings.items()
                if self.is_keeper or each.history.changes
            ]
        return items

    def receive(self, sender: str, news: News, now: Now) -> None:
        self.answered(sender, now.s)
        if news.serial <= self._serials.get(sender, (0, 0)):
            return
        self._serials[sender] = news.serial
        if news.view is not None and news.view != self.views.get(sender):
            self.views[sender], self._plan_due_s = news.view, now.s
        for name, (result, age_ms) in news.results.items():
            self.keeper.put_result(name, Heard(sender, result, now.s - age_ms / 1000))
        for name, host, runs in news.runs:
            first_hand = host == sender and name in news.reported
            self.has_unsaved_runs |= self.keeper.put_runs(name, host, runs, first_hand=first_hand)
        for name, history in news.histories.items():
            self.keeper.put_history(name, history, now)

    def answered(self, host: str, now_s: float) -> None:
        """Notes a sign of life."""
        self._answered_s[host] = now_s

    def put_own_runs(self, name: str, runs: Runs, now: Now) -> None:
        if runs.ended_at_ms != self.keeper.runs.get(name, {}).get(self._me, Runs()).ended_at_ms:
            self._reported.add(name)
        self.keeper.put_runs(name, self._me, runs, first_hand=True)
        self._tell_keepers(("runs", name, self._me), now.s)

    def _tell_keepers(self, item: Item, due_s: float) -> None:
        for outbox in self._outboxes.values():
            if outbox.is_keeper:
                outbox.add([item], due_s)

    # --- this host's view of the network

    def _own_targets(self) -> list[Target]:
        """Returns the checks for which this host may be chosen."""
        may_probe = cache(partial(self.keeper.roster.may_probe, self._me))
        return [
            target for target in self._targets() if may_probe(target.check.on, target.check.count or COUNT)
        ]

    def _needs_look(self) -> bool:
        view = self.views.get(self._me)
        if view is None or self._look_due_s == inf:
            return bool(self._targets())
        return any(target.is_name and target.host not in view.names for target in self._own_targets())

    def looked(self, interfaces: Sequence[str], found: Mapping[str, tuple[str, ...]], now: Now) -> None:
        """Takes this host's interfaces, and the addresses of the names of `Work`."""
        before = self.views.get(self._me)
        earlier = {} if before is None else before.names
        names = {name: tuple(sorted(addresses)) or earlier.get(name, ()) for name, addresses in found.items()}
        lost = tuple(name for name in names if names[name] and not found[name])
        self.views[self._me] = view = HostView(tuple(interfaces), names, lost)
        self._is_looking = False
        if view != before:
            self._plan_due_s = now.s
            due_s = self._view_due_s(now.s)
            for outbox in self._outboxes.values():
                outbox.add([VIEW], due_s)

    def _view_due_s(self, now_s: float) -> float:
        """Returns when to send this host's view. The hosts take turns; those of the pool are done within VIEWS_WAIT_S."""
        hosts = self._pool() or self.keeper.roster.hosts
        return now_s + VIEW_SPACING_S * sum(key < self._me for key in hosts)

    def _start_look(self, now_s: float) -> list[str] | None:
        if self._is_looking or now_s < self._look_due_s:
            return None
        targets, self._is_looking = self._own_targets(), True
        every_s = min((target.every_s for target in targets), default=inf)
        self._look_due_s = now_s + min(LOOK_MAX_S, max(LOOK_MIN_S, LOOK_PERIODS * every_s))
        return sorted({target.host for target in targets if target.is_name})

    # --- work

    def turn(self, now: Now) -> Work:
        """Does what is due, and returns the I/O to start."""
        keeper, own = self.keeper, self.own
        if self._prune_due_s <= now.s:
            self._prune_due_s = now.s + SWEEP_S
            keeper.prune()
            self._reported &= keeper.standings.keys()
            self.views = {key: view for key, view in self.views.items() if key in keeper.roster.hosts}
        if self._plan_due_s <= now.s:
            self._plan(now.s)
        for name, is_urgent in own.take_changes().items():
            keeper.put_result(name, Heard(self._me, *own.results[name]))
            target = keeper.standings[name].target
            wait_s = 0.0 if is_urgent or target is None else min(SEND_WITHIN_S, target.every_s / 4)
            self._tell_keepers(("result", name, ""), now.s + wait_s)
        probes, names, witness = own.start_due(now.s), self._start_look(now.s), own.start_witness(now.s)
        messages = [
            (key, outbox, self._news(outbox.take(), now))
            for key, outbox in self._outboxes.items()
            if outbox.due_s <= now.s
        ]
        times = [outbox.due_s for outbox in self._outboxes.values()]
        times += [keeper.judge_due(now) if self.is_keeper else inf, own.next_s(now.s), self._plan_due_s]
        times += [inf if self._is_looking else self._look_due_s, self._prune_due_s]
        return Work(probes, names, witness, messages, min(times))

    def _plan(self, now_s: float) -> None:
        """Chooses the probers again: a keeper those of each check, another host where it may be one of them."""
        roster, mine, self._plan_due_s = self.keeper.roster, [], inf
        owners = Owners(roster, self.views) if self.is_keeper else None
        own = {target.check.name for target in self._own_targets()}
        for name, standing in self.keeper.standings.items():
            standing.due_s = -inf
            if (target := standing.target) is None or not (self.is_keeper or name in own):
                standing.probers = ()
                continue
            standing.is_planned = now_s >= self._views_until_s or not roster.lacks_views(target, self.views)
            if standing.is_planned:
                standing.probers = roster.probers(target, self.views)
            else:
                self._plan_due_s = self._views_until_s
            standing.owners = () if owners is None else owners.of(target)
            mine += [target] * (self._me in standing.probers)
        self.own.assign(mine, self.views.get(self._me, HostView()), now_s)

    def _news(self, items: Iterable[Item], now: Now) -> News:
        self._sent += 1
        news, keeper = News((self._start_ms, self._sent)), self.keeper
        for kind, name, host in items:
            if kind == "view":
                news.view = self.views.get(self._me)
            elif kind == "result" and name in self.own.results:
                result, at_s = self.own.results[name]
                news.results[name] = result, round((now.s - at_s) * 1000)
            elif kind == "runs" and host in keeper.runs.get(name, ()):
                news.runs.append((name, host, keeper.runs[name][host]))
                news.reported += [name] * (host == self._me and name in self._reported)
            elif kind == "history" and name in keeper.standings and not self.has_wrong_clock:
                keeper.count_time(keeper.standings[name], now)
                news.histories[name] = keeper.standings[name].history
        return news

    # --- answers

    def unconfirmed_hosts(self) -> set[str]:
        """Returns the ids of the present hosts that have given no sign of life since a check of theirs went down. Gossip
        takes longer than two probes to find that a host is dead."""
        hosts = self.keeper.roster.hosts
        return {
            key
            for standing in self.keeper.standings.values()
            if standing.verdict.state == DOWN
            for key in standing.verdict.hosts
            if key in hosts and hosts[key].present and self._is_unconfirmed(key, standing)
        }

    def _is_unconfirmed(self, host: str, standing: Standing) -> bool:
        return host != self._me and self._answered_s.get(host, -inf) < standing.since_s

    def _is_absent(self, host: str, standing: Standing, now_s: float) -> bool:
        wait_s = SETTLE_S if standing.target is None else BACK_S + standing.target.every_s
        back_s = self._back_s.get(host, self._restarted_s)
        is_awaited = self._is_unconfirmed(host, standing) and now_s < standing.since_s + CONFIRM_S
        return is_awaited or now_s < back_s + wait_s

    def excused_checks(self, now_s: float) -> list[str]:
        """Returns the names of the checks that are down, and whose hosts don't answer or are only just back."""
        return [
            name
            for name, standing in self.keeper.standings.items()
            if standing.verdict.state == DOWN
            and standing.verdict.hosts
            and all(self._is_absent(host, standing, now_s) for host in standing.verdict.hosts)
        ]

    def rows(self, query: Query, now: Now) -> list[ListedCheck]:
        """Returns the rows of a keeper."""
        self.keeper.judge_due(now)
        return check_rows(self.keeper, query, partial(self._is_absent, now_s=now.s), now)

    # --- files

    def restore(self, stored: Stored, now: Now) -> None:
        if stored.histories:
            self._restarted_s = now.s
        for name, history in stored.histories.items():
            self.keeper.put_history(name, history, now)
        for name, by_host in stored.runs.items():
            for host, runs in by_host.items():
                self.keeper.put_runs(name, host, runs, first_hand=False)
        self.views = stored.views | self.views

    def stored(self, *, whole: bool, now: Now) -> Stored:
        """Returns all that outlasts a restart, or only the runs and the checks that have changed since the last whole."""
        keeper = self.keeper
        names = [name for name in keeper.standings if whole or name in keeper.unsaved]
        for name in names:
            keeper.count_time(keeper.standings[name], now)
        histories = {name: keeper.standings[name].history for name in names}
        return Stored(histories, keeper.runs, self.views if whole else {})
