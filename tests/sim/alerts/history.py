"""Plays one history from a seed, and judges the messages by what really happened."""

import random
from collections.abc import Callable, Iterator
from itertools import combinations
from typing import NamedTuple

from agent.alerts.records.alert_record import Alert
from agent.alerts.records.send_attempt import SendFailure
from agent.spec.builtin_alerts import active_rules
from agent.spec.spec_file import AlertSpec
from tests.sim.alerts.world import START_MS, Arrival, Host, World

RECEIVERS = ("phone", "mail")
DISK = AlertSpec(name="disk", when="fleet disk>90", to=["phone"])
OWN_RULES = (
    AlertSpec(name="not alive", when="fleet !state:alive", to=["phone"], for_="5s"),
    AlertSpec(name="daemon down", when="daemons !state:running", to=["phone"]),
)
FAILURES = (
    SendFailure("connection refused", unreached=True),
    SendFailure("answered 500", 500),
    SendFailure("answered 429", 429, retry_after_s=45.0),
)
CHANGES = dict.fromkeys(("kill", "shutdown", "split", "cable", "drain", "outage"), 1)
CHANGES |= dict.fromkeys(("power", "line", "crash", "disk", "receiver"), 2)
"""Weight of each kind of change."""
CALM_S = 480.0
"""Time without changes after which everything is sent: verdicts on a busy host, `--back-within`, and the calm of an alert
that flaps."""
LAG_S = 150.0
"""Longest time for which a node may not know of a change."""
ACCEPT_S = 0.5
"""Longest time that a receiver takes to confirm a message."""
Trouble = tuple[str, str]
"""What is wrong, and the name of the host."""


class Moment(NamedTuple):
    """Holds what was true from one change until the next."""

    at_s: float
    what: str
    troubles: frozenset[Trouble]
    """`down`, `crash` and `disk`. A disk stays full until it is clearly below the threshold."""
    apart: frozenset[tuple[str, str]]
    """Pairs of hosts without a path between them."""
    offline: frozenset[str]


class History:
    """Has storms of random changes, each followed by a calm. In the end everything is repaired."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        size, slowness = rng.choice((1, 2, 2, 3, 3, 4, 4, 4, 5)), rng.choice((1, 1, 1, 20))
        hosts = [Host(n, rng.choice((0, 0, 1)), slowness=slowness) for n in range(1, size + 1)]
        self.hosts = list(hosts)
        laptop = Host(size + 1, 0, is_workstation=True) if rng.random() < 0.2 else None
        own = [DISK, *(rule for rule in OWN_RULES if rng.random() < 0.4)]
        rules = active_rules(rng.sample(own, len(own)), dict.fromkeys(RECEIVERS, 0))
        only_here = laptop if rng.random() < 0.5 else None
        self.world = World(rng, [*hosts, *([laptop] if laptop else [])], rules, only_here)
        self.world.rejects = seed % 3 == 0
        if seed % 4 == 0:  # Not in every history, because loading rules takes as long as all the rest.
            self.world.apply_specs_at_random(random.Random(f"specs {seed}"))
        self.moments: list[Moment] = []
        self.faults: list[str] = []
        self._note("start")

    def play(self) -> list[str]:
        """Returns the broken promises."""
        world, rng = self.world, self.rng
        world.run(10)
        for _ in range(rng.randint(1, 2)):
            for _ in range(rng.randint(1, 6)):
                self._note(self._change())
                world.run(rng.choice((0.3, 3, 20, 45, 130)) * rng.uniform(0.5, 1))
            self._mend_network()
            self._check_named()
        for host in world.hosts:
            self._start(host)
            host.is_crashing, host.disk = False, 0.5
        self._mend_network()
        self.faults += [
            *self._false_beginnings(),
            *self._false_ends(),
            *self._repeats(),
            *self._early_requests(),
        ]
        self.faults += [f"no end of {_line(each)}" for each in self._open().values() if self._needs_end(each)]
        return self.faults

    def story(self) -> str:
        """Returns all changes and messages in their order, for the report of a failure."""
        lines = [(each.at_s, f"* {each.what}") for each in self.moments]
        lines += [(each.at_s, f"    {_line(each)}") for each in self.world.arrivals]
        sites = {host.name: (host.site, host.slowness) for host in self.world.hosts}
        head = f"{sites}, {[rule.name for rule in self.world.rules]}, contacts on {self.world.only_here or 'all'}"
        return "\n".join(
            [head, *(f"{at_s:7.1f} {text}" for at_s, text in sorted(lines, key=lambda each: each[0]))]
        )

    # --- changes

    def _change(self) -> str:
        world, rng = self.world, self.rng
        host, receiver = rng.choice(world.hosts), rng.choice(RECEIVERS)
        kind = rng.choices(list(CHANGES), list(CHANGES.values()))[0]
        if host.end and kind not in ("line", "split", "receiver"):
            self._start(host)
            return f"start {host.name}"
        match kind:
            case "power" | "kill" | "shutdown":
                host.end = {"power": "silent", "kill": "exited", "shutdown": "left"}[kind]
            case "outage":
                for each in self.hosts:
                    each.end = each.end or "silent"
            case "line":
                world.sites_without_line ^= {host.site}
            case "split":
                world.is_split = not world.is_split
            case "cable":
                host.has_cable = not host.has_cable
            case "drain":
                host.is_drained = not host.is_drained
            case "crash":
                host.is_crashing = not host.is_crashing
            case "disk":
                host.disk = rng.choice((0.88, 0.88, 0.5) if host.disk > 0.9 else (0.92,))
                host.is_crashing |= rng.random() < 0.3
            case _:
                if world.failing.pop(receiver, None) is None:
                    world.failing[receiver] = rng.choice(FAILURES)
                return f"{receiver}: {world.failing.get(receiver)}"
        return f"{kind}: {host}".partition(", started_s")[0]

    def _start(self, host: Host) -> None:
        if host.end == "silent" and not host.is_workstation:
            host.boots.append((self.world.now_s, all(each.end for each in self.hosts)))
        host.end = ""

    def _mend_network(self) -> None:
        """Ends all that may rightly hold a message back, and waits."""
        world = self.world
        world.sites_without_line, world.is_split, world.failing = set(), False, {}
        for host in world.hosts:
            host.has_cable, host.is_drained = True, False
        self._note("network, receivers and drains are mended")
        world.run(CALM_S)

    def _note(self, what: str) -> None:
        world, before = self.world, self.moments[-1].troubles if self.moments else frozenset()
        troubles = {("down", host.name) for host in world.hosts if host.end}
        troubles |= {("crash", host.name) for host in world.hosts if host.is_crashing and not host.is_drained}
        troubles |= {
            ("disk", host.name)
            for host in world.hosts
            if host.disk > (0.85 if ("disk", host.name) in before else 0.9)
        }
        apart = {(a.name, b.name) for a in world.hosts for b in world.hosts if not world.has_path(a, b)}
        offline = {host.name for host in world.hosts if not world.is_online(host)}
        self.moments.append(
            Moment(world.now_s, what, frozenset(troubles), frozenset(apart), frozenset(offline))
        )
        world.changed()

    def _ever(self, from_s: float, until_s: float, holds: Callable[[Moment], bool]) -> bool:
        """Returns True if something was true at any time within these."""
        ends = [*(each.at_s for each in self.moments[1:]), self.world.now_s]
        return any(
            each.at_s <= until_s and end_s >= from_s and holds(each)
            for each, end_s in zip(self.moments, ends, strict=True)
        )

    # --- the promises

    def _open(self) -> dict[tuple[str, str], Arrival]:
        """Returns the beginnings that have had no end. That a host is back ends all that was said about it."""
        found: dict[tuple[str, str], Arrival] = {}
        for each in self.world.arrivals:
            if each.word == "firing":
                found[each.receiver, each.alert.id] = each
                continue
            for key, begun in list(found.items()):  # both parts of a split may have had an alert for it
                if key[0] == each.receiver and _same_row(begun.alert, each.alert):
                    del found[key]
        returns = [
            each for each in self.world.arrivals if each.word == "over" and " is back " in each.alert.end
        ]
        return {
            key: begun
            for key, begun in found.items()
            if self._is_still_wrong(begun)
            or not any(
                (back.receiver, back.alert.node) == (begun.receiver, begun.alert.node)
                and back.at_s >= begun.at_s
                for back in returns
            )
        }

    def _needs_end(self, begun: Arrival) -> bool:
        """A sender that dies before it has recorded a doubtful alert's delivery leaves no proof that it was sent."""
        sender_down = ("down", begun.sender.host.name)
        is_unrecorded = self._ever(begun.at_s, begun.at_s + ACCEPT_S, lambda m: sender_down in m.troubles)
        return not begun.alert.is_event and not (begun.alert.doubtful and is_unrecorded)

    def _is_still_wrong(self, begun: Arrival) -> bool:
        return not _named(begun).isdisjoint(self.moments[-1].troubles)

    def _check_named(self) -> None:
        """Each trouble that lasts is named in a delivered message."""
        world = self.world
        living = [host for host in self.hosts if not host.end]
        if not living or (world.only_here is not None and world.only_here.end):
            return
        lasting = {("down", host.name) for host in self.hosts if host.end}
        lasting |= {("crash", host.name) for host in living if host.is_crashing}
        lasting |= {("disk", host.name) for host in living if host.disk > 0.9}
        if any(host.records - living[0].records for host in world.hosts):
            # nobody alive can know of an end that was sent beyond a split, by a host that has died since
            ends = [each for each in world.arrivals if each.word == "over" and each.sender.host.end]
            lasting -= {trouble for each in ends for trouble in _named(each)}
        for receiver in RECEIVERS:
            said = {name for (to, _), each in self._open().items() if to == receiver for name in _named(each)}
            for trouble in sorted(lasting - said):
                if trouble[0] != "disk" or receiver in (DISK.to or ()):
                    self.faults.append(f"lost: at {world.now_s:.0f} {receiver} hasn't heard of {trouble}")

    def _false_beginnings(self) -> Iterator[str]:
        """None is reported that didn't happen. A host that a node with a working line can't reach counts as down."""
        for each in self.world.arrivals:
            sender, alert = each.sender.host, each.alert
            if sender.is_workstation and alert.node == sender.name:
                yield f"a workstation about itself: {_line(each)}"
            if each.word != "firing":
                continue
            if "lost contact" not in alert.title and " sees only " in alert.text:
                yield f"blames the wrong host: {_line(each)}"
            if not alert.is_event and not any(self._has_happened(each, trouble) for trouble in _named(each)):
                yield f"false: {_line(each)}"
            if alert.is_event and not any(self._has_booted(name, alert.began_ms) for _, name in _named(each)):
                yield f"false: {_line(each)}"

    def _has_happened(self, each: Arrival, trouble: Trouble) -> bool:
        from_s = _seconds(each.alert.began_ms) - LAG_S

        def is_out_of_reach(moment: Moment) -> bool:
            return any(b == trouble[1] and a not in moment.offline for a, b in moment.apart)

        if self._ever(from_s, each.at_s, lambda moment: trouble in moment.troubles):
            return True
        return (
            trouble[0] == "down"
            and self._ever(from_s, each.at_s, is_out_of_reach)
            and not self._is_stale(each)
        )

    def _is_stale(self, each: Arrival) -> bool:
        """Returns True for a message that its sender wrote without a line, and sent once that was back."""
        name, moment = each.sender.host.name, [m for m in self.moments if m.at_s <= each.at_s][-1]
        missed = {host for _, host in _named(each)}

        def is_cut_with_line(moment: Moment) -> bool:
            return any(b in missed and a not in moment.offline and a not in missed for a, b in moment.apart)

        is_reachable = not any((name, host) in moment.apart for host in missed)
        return is_reachable and not self._ever(
            _seconds(each.alert.began_ms) - LAG_S, each.at_s, is_cut_with_line
        )

    def _false_ends(self) -> Iterator[str]:
        """An end comes only when it is over, and only after its beginning."""
        begun: dict[tuple[str, str], Arrival] = {}
        for each in self.world.arrivals:
            first = begun.setdefault((each.receiver, each.alert.id), each)
            if each.word == "over" and first.word == "over":
                yield f"end without a beginning: {_line(each)}"
            elif each.word == "over" and not self._has_ended(each):
                yield f"not over: {_line(each)}"

    def _has_ended(self, each: Arrival) -> bool:
        alert, named = each.alert, _named(each)
        reporter = alert.node if " sees only " in alert.text else None

        def is_over(moment: Moment) -> bool:
            return any(t not in moment.troubles and (reporter, t[1]) not in moment.apart for t in named)

        return self._ever(_seconds(alert.began_ms), each.at_s, is_over)

    def _repeats(self) -> Iterator[str]:
        """One cause, one message. Each part of a split mesh may send one, and a new sender the one that was on its way."""
        beginnings = [each for each in self.world.arrivals if each.word == "firing"]
        for first, second in combinations(beginnings, 2):
            if first.receiver != second.receiver or not _named(second) <= _named(first):
                continue
            if self._is_new_after_outage(first, second):
                continue
            is_known = first.sender is second.sender or not self._may_not_know(first, second)
            if is_known and not first.alert.is_event and self._is_same_trouble(first, second):
                yield f"twice: {_line(first)} and {_line(second)}"

    def _is_new_after_outage(self, first: Arrival, second: Arrival) -> bool:
        """Returns True if another rule first saw a crash loop after its host was down, and too late to be suppressed."""
        node = second.alert.node
        began_s = _seconds(second.alert.began_ms)
        first_began_s = _seconds(first.alert.began_ms)
        is_other_rule = first.alert.name != second.alert.name and _named(second) == {("crash", node)}
        is_late = began_s > max(first.at_s, first_began_s + 180)
        was_down = self._ever(first_began_s, began_s, lambda moment: ("down", node) in moment.troubles)
        return is_other_rule and is_late and was_down

    def _is_same_trouble(self, first: Arrival, second: Arrival) -> bool:
        """Returns True if all that one message named has lasted until the next, or until the boot that this reports."""
        from_s = min(_seconds(first.alert.began_ms), first.at_s)
        until_s = _seconds(second.alert.began_ms) - 1 if second.alert.is_event else second.at_s
        return from_s < until_s and not self._ever(from_s, until_s, lambda m: not _named(first) <= m.troubles)

    def _may_not_know(self, first: Arrival, second: Arrival) -> bool:
        """Returns True if the record of one message may not have reached the sender of the next."""
        pair = first.sender.host.name, second.sender.host.name
        lost = {("down", name) for name in pair}
        return self._ever(
            first.at_s - 30, first.at_s + 1, lambda m: pair in m.apart or bool(lost & m.troubles)
        )

    def _early_requests(self) -> Iterator[str]:
        """A receiver that asks for a pause gets it."""
        until: dict[object, float] = {}
        for at_s, receiver, sender, failure in self.world.requests:
            if at_s < until.get((receiver, sender), 0.0):
                yield f"request within a pause: at {at_s:.0f} to {receiver}"
            until[receiver, sender] = at_s + (failure.retry_after_s or 0.0 if failure else 0.0)

    def _has_booted(self, name: str, at_ms: int) -> bool:
        host = next(host for host in self.world.hosts if host.name == name)
        return any(abs(at_s - _seconds(at_ms)) < 1 for at_s, _ in host.boots)


def _named(each: Arrival) -> set[Trouble]:
    """Returns the troubles that a person finds in the words of a message."""
    alert, node = each.alert, each.alert.node or ""
    if " sees only " in alert.text:
        return {("down", name) for name in alert.text.rpartition(" from ")[2].split(", ")}
    if alert.is_event:
        return {("down", name) for name in alert.subject.split(", ")}
    if alert.name == DISK.name:
        return {("disk", node)}
    return {("crash" if "crash" in alert.text else "down", node)}


def _same_row(begun: Alert, ended: Alert) -> bool:
    is_alike = (begun.key, begun.cause, begun.state) == (ended.key, ended.cause, ended.state)
    return begun.id == ended.id or (is_alike and begun.began_ms < (ended.over_ms or 0))


def _seconds(at_ms: int) -> float:
    return (at_ms - START_MS) / 1000


def _line(each: Arrival) -> str:
    alert = each.alert
    text = alert.text if each.word == "firing" else alert.end
    return f"[{each.at_s:.1f} {each.sender.host.name} to {each.receiver}: {each.word} {alert.id} {alert.name}: {text}]"
