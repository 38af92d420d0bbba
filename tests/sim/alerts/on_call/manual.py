"""A naive reading of the manual: which notifications may arrive in a tick, and which must. Uses no code of the agent.

Two rules come first. A problem that nobody silenced or acknowledged reaches each of its contacts, and nobody is paged for
what is healthy or not theirs. A change and a timer can fall into the same tick, so a notification *may* arrive if it was due
before or after the tick's step, and *must* arrive if it is due after the step.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.sim.alerts.on_call.scene import (
    CHECK_NAMES,
    EVENTS,
    FAILED,
    OUTSIDE,
    TICK_S,
    Scene,
    Subject,
    Table,
    check_entry,
    ticks,
)


class Condition(NamedTuple):
    kind: str
    holds: Callable[[Scene, Subject], object]


def _is_watched(scene: Scene, subject: Subject) -> bool:
    return not scene.is_ignored(scene.spec, subject)


def _is_check(state: str) -> Condition:
    def holds(scene: Scene, check: Subject) -> bool:
        entry = check_entry(scene.spec, check.host)
        return entry is not None and entry.get("enabled", True) and scene.state_of(check) == state

    return Condition("check", holds)


def _is_over(percent: int, on: str = "") -> Condition:
    return Condition(
        "disk",
        lambda scene, disk: (
            disk.level > percent and _is_watched(scene, disk) and scene.selects(on, disk.host)
        ),
    )


_IS_FULL = Condition("disk", lambda scene, disk: scene.is_full(scene.spec, disk) and _is_watched(scene, disk))
CONDITIONS = {
    "fleet state:dead": Condition("life", lambda scene, life: scene.is_dead(life.host)),
    "daemons failing:yes": Condition(
        "unit", lambda scene, unit: unit.level == FAILED and _is_watched(scene, unit)
    ),
    "daemons state:failed": Condition("unit", lambda scene, unit: unit.level == FAILED),
    "daemons trouble:yes": Condition("unit", lambda scene, unit: unit.level),
    "services kind:guest state:failed": Condition(
        "unit", lambda scene, unit: unit.level == FAILED and scene.is_guest(unit)
    ),
    "services kind:unit,guest state:failed": Condition("unit", lambda scene, unit: unit.level == FAILED),
    "disks state:full,read_only,hanging,missing,damaged": _IS_FULL,
    "disks used>75": _is_over(75),
    "disks used>97": _is_over(97),
    "disks tag.role=db used>75": _is_over(75, "tag.role=db"),
    "checks state:down": _is_check("down"),
    "checks state:warning,partial": _is_check("partial"),
    "hardware state:failing": Condition(
        "drive", lambda scene, drive: drive.level and _is_watched(scene, drive)
    ),
    "unwatched lost:yes": Condition("gap", lambda scene, gap: gap.level and _is_watched(scene, gap)),
    "defects subject:data-loss": Condition("loss", lambda scene, loss: loss.level),
    "defects subject:revoked-key": Condition("key", lambda scene, key: key.level),
    "failures source:boot": Condition("boot", lambda scene, boot: boot.level),
    "failures source:oom": Condition("oom", lambda scene, kill: kill.level),
}
BUILTIN = {
    "host down": {"when": "fleet state:dead"},
    "unplanned reboot": {"when": "failures source:boot", "severity": "warning"},
    "service failed": {"when": "daemons failing:yes"},
    "out of memory": {"when": "failures source:oom"},
    "disk full": {"when": "disks state:full,read_only,hanging,missing,damaged"},
    "hardware failing": {"when": "hardware state:failing"},
    "check failed": {"when": "checks state:down"},
    "check warning": {"when": "checks state:warning,partial", "severity": "warning", "for": 600},
    "not watched": {"when": "unwatched lost:yes", "severity": "warning", "for": 900},
    "data lost": {"when": "defects subject:data-loss"},
    "revoked key used": {"when": "defects subject:revoked-key"},
}
"""A `for` of less than a tick is left out."""
CUSTOM = {"my host": "life", "my unit": "unit", "disk a": "disk", "disk b": "disk", "my site": "check"}
"""The names of custom rules, and the kind of subject that each is about."""
AT_ONCE: Table = {}
"""The route of a contact that gets an alert without delay."""
NEVER = 10**6


@dataclass(eq=False)
class Incident:
    """The time in which one subject matches one rule."""

    rule: Table
    subject: Subject
    began: int
    state_began: int
    """The subject's last change before the incident, which is earlier if the rule is new."""
    counted_from: int
    """The latest tick from which a sender may have counted the rule's `for`."""
    ended: int | None = None
    may_have_fired: int | None = None
    has_fired: bool = False
    earliest_unmuted: int = 0
    latest_unmuted: int = 0
    """Escalation counts from a tick between these two."""
    is_muted: bool = False
    is_acked: bool = False
    is_optional: bool = False
    """True if the rule was gone for a while. An earlier acknowledgement, or an unsent event, may or may not outlast that."""
    is_dropped: bool = False
    was_hidden: bool = False
    """True if the host was off meanwhile. The manual then promises only whose alert this is."""
    stage: int = 0
    worsened: int = -1
    routes: dict[str, list[Table]] = field(default_factory=dict)
    addressed: set[str] = field(default_factory=set)
    """The contacts whose alert this was at some time before it ended."""
    owed: set[str] = field(default_factory=set)
    """Those of them that no silence, ack or `after` kept from the alert at some time. Only they get it once it is over."""
    released: set[str] = field(default_factory=set)
    """The contacts that have left the rule since their last notification, or whose rule was removed."""
    waiting: set[str] = field(default_factory=set)
    """The contacts that only their hours or an outage kept from the alert in its last tick."""
    allowed: set[str] = field(default_factory=set)
    """The contacts that may be notified in this tick."""
    first_told: dict[str, int] = field(default_factory=dict)
    last_told: dict[str, int] = field(default_factory=dict)
    resolved: set[str] = field(default_factory=set)

    @property
    def is_event(self) -> bool:
        return self.subject.kind in EVENTS

    def __str__(self) -> str:
        return f"{self.rule['name']} on n{self.subject.host} from tick {self.began}"


def _only_escalate(routes: list[Table]) -> bool:
    return all("after" in route for route in routes)


def _matches(scene: Scene, rule: Table, subject: Subject) -> bool:
    matches_guests = rule["name"] == "service failed" or "guest" in rule["when"]
    if scene.is_guest(subject) and not matches_guests:
        return False
    return bool(CONDITIONS[rule["when"]].holds(scene, subject))


def kind_of(rule_name: str) -> str:
    return CUSTOM.get(rule_name) or CONDITIONS[BUILTIN[rule_name]["when"]].kind


class Manual:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.incidents: list[Incident] = []
        self._open: dict[tuple[str, Subject], Incident] = {}
        self._rules: dict[str, Table] = {}

    # --- which alerts fire

    def match_rules(self) -> None:
        """Begins and ends incidents. Call this after each change of the scene."""
        scene = self.scene
        self._rules = self._rules_in_force()
        for incident in self.incidents:
            incident.rule = self._rules.get(incident.rule["name"], incident.rule)
        for (name, subject), incident in list(self._open.items()):
            if name not in self._rules or not self._persists(incident):
                del self._open[name, subject]
                incident.ended = scene.tick
        for name, rule in self._rules.items():
            condition = CONDITIONS[rule["when"]]
            for subject in scene.subjects:
                is_new = subject.kind == condition.kind and (name, subject) not in self._open
                if is_new and self._may_begin(subject) and _matches(scene, rule, subject):
                    self._begin(rule, subject)
        for incident in self.incidents:
            incident.routes = self._routes_by_contact(incident)

    def _begin(self, rule: Table, subject: Subject) -> None:
        incident = Incident(rule, subject, self.scene.tick, subject.since_tick, self.scene.tick)
        incident.is_optional = any(
            each.is_acked and each.ended > subject.since_tick for each in self._same_row(incident)
        )
        self._open[rule["name"], subject] = incident
        self.incidents.append(incident)

    def _same_row(self, incident: Incident) -> list[Incident]:
        key = incident.rule["name"], incident.subject
        return [each for each in self.incidents if (each.rule["name"], each.subject) == key]

    def _rules_in_force(self) -> dict[str, Table]:
        spec = self.scene.spec
        has_receiver = self.scene.contacts or any(
            "://" in to for each in spec.get("route", ()) for to in each["to"]
        )
        rules = {name: {"name": name, **rule} for name, rule in BUILTIN.items() if has_receiver}
        for entry in spec.get("alert", ()):
            rules[entry["name"]] = BUILTIN.get(entry["name"], {}) | entry
        return {name: rule for name, rule in rules.items() if rule.get("enabled", True)}

    def _is_unreadable(self, subject: Subject) -> bool:
        return subject.kind not in ("life", "check") and self.scene.is_off(subject.host)

    def _is_forgotten(self, subject: Subject) -> bool:
        return subject.host != OUTSIDE and self.scene.machines[subject.host].is_forgotten

    def _may_begin(self, subject: Subject) -> bool:
        scene = self.scene
        if self._is_unreadable(subject) or self._is_forgotten(subject):
            return False
        if subject.kind != "check":
            return True
        is_off_as_planned = scene.is_off(subject.host) and not scene.is_dead(subject.host)
        return not is_off_as_planned and not scene.is_paused(check_entry(scene.spec, subject.host) or {})

    def _persists(self, incident: Incident) -> bool:
        scene, subject = self.scene, incident.subject
        if self._is_forgotten(subject):
            return False
        if self._is_unreadable(subject):
            return True
        if subject.kind == "unit" and scene.is_planned(subject.host):
            return True  # Planned work stops a service without fixing it.
        is_warning = incident.rule["name"] == "check warning" and incident.may_have_fired is not None
        if is_warning and _is_check("down").holds(scene, subject):
            return True  # An outage is no recovery.
        return _matches(scene, incident.rule, subject)

    def update(self, *, is_after_step: bool) -> None:
        """Advances the incidents, and notes who may be notified. Call this before and after the step of each tick."""
        for incident in self.incidents:
            if not is_after_step:
                incident.allowed = set()
            if self._is_current(incident):
                self._update_firing(incident)
                self._update_muting(incident, is_after_step)
            incident.allowed.update(each for each in incident.routes if self._is_allowed(incident, each))
            if self._is_current(incident):
                self._note_owed(incident)
            receivers = incident.routes.keys() if incident.rule["name"] in self._rules else set()
            incident.released.update(incident.first_told.keys() - receivers)

    def _note_owed(self, incident: Incident) -> None:
        incident.owed.update(incident.allowed)
        if not incident.is_muted and not incident.is_acked:
            incident.owed.update(to for to, routes in incident.routes.items() if not _only_escalate(routes))

    def _is_current(self, incident: Incident) -> bool:
        """Returns True while an incident lasts. An event lasts until it is sent."""
        if incident.is_event:
            return not incident.is_dropped and incident.rule["name"] in self._rules
        return incident.ended is None

    def _update_firing(self, incident: Incident) -> None:
        scene, subject, tick = self.scene, incident.subject, self.scene.tick
        if subject.kind != "life" and scene.is_off(subject.host):
            incident.was_hidden = True
        if self._is_unreadable(subject) or scene.failover_tick >= tick - 1:
            incident.counted_from = tick
        lasting = ticks(incident.rule.get("for", 0))
        # `for` may count from before the rule existed.
        if incident.may_have_fired is None and tick >= min(subject.since_tick, incident.began) + lasting:
            incident.may_have_fired = incident.earliest_unmuted = tick
        if not incident.has_fired or self._is_unreadable(subject):
            incident.latest_unmuted = tick
        had_fired = incident.has_fired
        incident.has_fired |= tick >= incident.counted_from + lasting
        incident.addressed.update(incident.routes)
        stage = self._stage(subject)
        if not had_fired:
            incident.stage = min(incident.stage, stage)  # An alert knows no stage from before it fired.
        if stage > incident.stage and not self._is_unreadable(subject):
            incident.stage = stage
            incident.worsened = tick

    def _stage(self, subject: Subject) -> int:
        """Returns how bad a problem is. Each higher stage is worth a `worse:` notification."""
        if subject.kind == "disk":
            return self.scene.is_full(self.scene.spec, subject) + (subject.level == 100)
        return int(subject.kind == "unit" and subject.level == FAILED and _is_watched(self.scene, subject))

    # --- silences

    def _update_muting(self, incident: Incident, is_after_step: bool) -> None:
        tick = self.scene.tick
        is_silenced = self._is_silenced(incident)
        is_muted = is_silenced or self._is_in_window(incident)
        if incident.is_event and incident.began == tick and is_silenced:
            incident.is_dropped = True
        if is_muted or incident.is_muted:
            incident.latest_unmuted = tick
        if is_muted and is_after_step and not incident.was_hidden:
            incident.earliest_unmuted = tick + 1
        incident.is_muted = is_muted

    def _is_silenced(self, incident: Incident) -> bool:
        scene, subject = self.scene, incident.subject
        machine = scene.machines.get(subject.host)
        if scene.is_planned(subject.host) and subject.kind not in ("disk", "drive"):
            return True
        facts = {"alert": incident, "rule": incident.rule["name"], "kind": subject.kind, "host": subject.host}
        facts["role"] = machine and machine.role
        active = (each for each in scene.silences.values() if each.from_tick <= scene.tick < each.until_tick)
        return any(all(facts[key] == value for key, value in each.facts.items()) for each in active)

    def _is_in_window(self, incident: Incident) -> bool:
        scene = self.scene
        windows = scene.spec.get("silence", ())
        return any(
            scene.selects(each["on"], incident.subject.host) and scene.is_in_window(each) for each in windows
        )

    # --- routes

    def severity(self, incident: Incident) -> str:
        rule, subject = incident.rule, incident.subject
        check = check_entry(self.scene.spec, subject.host) if subject.kind == "check" else None
        takes_from_check = rule["name"] == "check failed" or "severity" not in rule
        if check is not None and "severity" in check and takes_from_check:
            return check["severity"]
        return rule.get("severity", "critical")

    def _routes_by_contact(self, incident: Incident) -> dict[str, list[Table]]:
        scene, rule = self.scene, incident.rule
        own = {to: [AT_ONCE] for to in rule.get("to", ())} | ({"run": [AT_ONCE]} if "run" in rule else {})
        is_builtin = rule["name"] in BUILTIN
        if is_builtin and "to" in rule:
            return own
        routes = scene.spec.get("route", ())
        found: dict[str, list[Table]] = {}
        for route in routes:
            for to in route["to"]:
                if self._exists(to) and self._matches(route, incident):
                    found.setdefault(to, []).append(route)
        if is_builtin or self._has_no_receiver(rule):
            takers = [name for name, takes_builtin in scene.contacts.items() if takes_builtin]
            unrouted = [name for name in takers if not any(name in route["to"] for route in routes)]
            reaches_nobody = not unrouted and all("after" in each for some in found.values() for each in some)
            found |= {name: [AT_ONCE] for name in (takers if reaches_nobody else unrouted)}
        return found | {to: [AT_ONCE, *found.get(to, ())] for to in own}

    def _exists(self, contact: str) -> bool:
        return "://" in contact or contact in self.scene.contacts

    def _has_no_receiver(self, rule: Table) -> bool:
        routes = [
            route for route in self.scene.spec.get("route", ()) if rule["name"] in route.get("alerts", ())
        ]
        is_routed = bool(routes) and all(any(map(self._exists, route["to"])) for route in routes)
        return not is_routed and "to" not in rule and "run" not in rule

    def _matches(self, route: Table, incident: Incident) -> bool:
        subject = incident.subject
        by_default = [incident.rule["name"]] if self._has_no_receiver(incident.rule) else BUILTIN
        check = CHECK_NAMES[subject.host] if subject.kind == "check" else None
        return (
            incident.rule["name"] in route.get("alerts", by_default)
            and ("on" not in route or self.scene.selects(route["on"], subject.host))
            and ("checks" not in route or any(check and fnmatchcase(check, each) for each in route["checks"]))
            and route.get("severity") in (None, self.severity(incident))
            and not (incident.is_event and "after" in route)
        )

    def _is_open(self, route: Table, tick: int) -> bool:
        if "hours" not in route:
            return True
        start, end = route["hours"].split("-")
        clock = self.scene.clock(tick)
        return start <= clock < end if start < end else not end <= clock < start

    def _open_routes(self, incident: Incident, contact: str) -> list[Table]:
        return [route for route in incident.routes.get(contact, ()) if self._is_open(route, self.scene.tick)]

    def _has_escalated(self, incident: Incident, route: Table, unmuted: int) -> bool:
        """For a warning, `after` counts from when another matching route first allows delivery."""
        others = [each for some in incident.routes.values() for each in some if each and "after" not in each]
        if others and self.severity(incident) == "warning":
            while not any(self._is_open(each, unmuted) for each in others):
                unmuted += 1
        return not incident.is_acked and self.scene.tick >= unmuted + ticks(route["after"])

    # --- what may arrive

    def _is_allowed(self, incident: Incident, contact: str) -> bool:
        if incident.may_have_fired is None or incident.is_dropped:
            return False
        if incident.was_hidden:
            return contact in incident.addressed
        routes = self._open_routes(incident, contact)
        if not self._is_current(incident):
            return bool(routes) and contact in incident.owed  # a summary, or a delivery that had failed
        has_worsened = incident.worsened > incident.began and incident.worsened >= incident.may_have_fired
        if incident.is_muted or (incident.is_acked and not has_worsened):
            return False
        return any(
            "after" not in route
            or contact in incident.first_told
            or self._has_escalated(incident, route, incident.earliest_unmuted)
            for route in routes
        )

    def incident_of(self, rule_name: str, host: int, fired_s: float) -> Incident | None:
        """Returns the incident behind an alert that fired at this time."""
        for incident in reversed(self.incidents):
            is_same_row = (incident.rule["name"], incident.subject.host) == (rule_name, host)
            if is_same_row and incident.began * TICK_S <= fired_s:
                return incident
        return None

    def receive_firing(self, incident: Incident, contact: str) -> Iterator[str]:
        """Records a notification, and yields the promises that it breaks."""
        tick = self.scene.tick
        last = incident.last_told.get(contact)
        incident.first_told.setdefault(contact, tick)
        incident.last_told[contact] = tick
        incident.resolved.discard(contact)
        incident.released.discard(contact)
        if contact not in incident.allowed:
            reason = "not theirs" if contact not in incident.addressed else "not due"
            yield f"{reason}: {incident} reached {contact}"
        elif last is not None and not incident.was_hidden:
            is_reminder = tick >= last + ticks(incident.rule.get("again", NEVER * TICK_S))
            is_reminder |= self.scene.configured_tick == tick  # The step may have removed `again`.
            if not is_reminder and incident.worsened < last and self.scene.failover_tick < tick - 1:
                yield f"twice: {incident} reached {contact} again"

    def receive_resolution(self, incident: Incident, contact: str) -> Iterator[str]:
        is_repeated = contact in incident.resolved and self.scene.failover_tick < self.scene.tick - 1
        incident.resolved.add(contact)
        if incident.was_hidden and incident.subject.kind != "disk":
            return  # The alert may be about the host now, and resolve with it.
        if incident.ended is None:
            yield f"not over: {incident} was resolved to {contact}"
        elif contact not in incident.first_told or is_repeated:
            yield f"twice: {incident} was resolved to {contact}, who had no open alert"
        elif self.scene.configured_tick < incident.began and not self._open_routes(incident, contact):
            yield f"not due: {incident} was resolved outside the hours of {contact}"

    # --- what must have arrived

    def missing(self) -> Iterator[str]:
        """Yields each notification that is overdue at the end of a tick."""
        for incident in self.incidents:
            is_current = self._is_current(incident)
            if is_current:
                incident.waiting = set()
            if not incident.has_fired or incident.is_dropped or self._is_unreadable(incident.subject):
                continue
            for contact in incident.routes:
                problem = (
                    self._missing_page(incident, contact)
                    if is_current
                    else self._missing_end(incident, contact)
                )
                if problem:
                    yield f"{problem}: {self.severity(incident)} {incident} didn't reach {contact}"
            if incident.is_event and not is_current:
                incident.is_optional = True
            elif (
                incident.is_event
                and not incident.is_muted
                and incident.routes.keys() <= incident.first_told.keys()
            ):
                incident.is_dropped = True  # Later routes and contacts don't get an event that was sent.

    def _works(self, contact: str) -> bool:
        exists = contact == "run" or self._exists(contact)
        return exists and self.scene.failing_until.get(contact, 0) <= self.scene.tick

    def _missing_page(self, incident: Incident, contact: str) -> str:
        if incident.is_muted or (incident.was_hidden and not self._is_check_of_dead_host(incident)):
            return ""
        is_told = contact in incident.first_told
        if not is_told and not incident.is_acked and not _only_escalate(incident.routes[contact]):
            incident.waiting.add(contact)
        routes = self._open_routes(incident, contact) if self._works(contact) else []
        is_due = not _only_escalate(routes)
        if is_told:
            return self._missing_follow_up(incident, contact) if is_due else ""
        if incident.is_acked or incident.is_optional or self._is_covered(incident, contact):
            return ""
        if incident.is_event and any(
            each.began > incident.began and contact in each.first_told for each in self._same_row(incident)
        ):
            return ""  # The repetition of an event replaces one that is still waiting.
        if is_due:
            return "lost"
        is_escalated = any(self._has_escalated(incident, route, incident.latest_unmuted) for route in routes)
        return "not escalated" if is_escalated and not self._follows_other(incident, contact) else ""

    def _missing_follow_up(self, incident: Incident, contact: str) -> str:
        last = incident.last_told[contact]
        is_current_stage = self._stage(incident.subject) == incident.stage
        if last < incident.worsened and is_current_stage and not self._is_covered(incident, contact):
            return "not worse"
        is_reminded = "again" in incident.rule and not (
            incident.is_acked or incident.is_event or incident.was_hidden
        )
        return "no reminder" if is_reminded and self.scene.tick > last + ticks(incident.rule["again"]) else ""

    def _missing_end(self, incident: Incident, contact: str) -> str:
        """Checks the resolution, or the summary for a contact that has missed the alert."""
        scene = self.scene
        if incident.is_event or incident.was_hidden or contact in incident.resolved | incident.released:
            return ""
        if incident.rule["name"] not in self._rules or self._is_forgotten(incident.subject):
            return ""
        is_open = len(self._open_routes(incident, contact)) == len(incident.routes[contact])
        if not is_open or not self._works(contact) or self._is_silenced(incident):
            return ""
        related = [each for each in self.incidents if each.subject.host == incident.subject.host]
        if any(
            each.rule["name"] == incident.rule["name"] and each.began >= incident.ended > 0
            for each in related
        ):
            return ""  # A recurrence replaces the end of an earlier alert.
        if contact in incident.first_told:
            return "no resolution"
        was_reported = any(
            each.last_told and (each.ended is None or each.ended >= incident.began) for each in related
        )
        is_owed = contact in incident.waiting and scene.configured_tick < incident.ended
        return (
            "no summary" if is_owed and not was_reported and not scene.is_off(incident.subject.host) else ""
        )

    # --- one cause, one notification

    def _is_check_of_dead_host(self, incident: Incident) -> bool:
        return incident.subject.kind == "check" and self.scene.is_dead(incident.subject.host)

    def _with_same_cause(self, incident: Incident) -> Iterator[tuple[Incident, bool]]:
        """Yields the other firing alerts that report this problem, and True for those that report a dead host."""
        subject = incident.subject
        for other in self._open.values():
            if other is incident or other.subject.host != subject.host:
                continue
            if other.subject.kind in ("life", "check", "gap") and self._is_check_of_dead_host(incident):
                yield other, True
            elif other.subject is subject or (subject.kind == "life" and self._is_check_of_dead_host(other)):
                yield other, False
            elif subject.kind == "check" and other.subject.kind == "unit":
                is_failed = other.subject.level == FAILED or self.scene.is_planned(subject.host)
                if is_failed and not self.scene.is_guest(other.subject):
                    yield other, False

    def _is_covered(self, incident: Incident, contact: str) -> bool:
        """Returns True if the contact has heard of the problem as it is now, through an alert that is as severe."""
        for other, is_death in self._with_same_cause(incident):
            if incident.worsened > incident.began:
                since = incident.worsened
            elif incident.state_began < incident.began:
                # A new rule brings no news to a contact that has heard of the problem at its worst.
                since = min(incident.state_began, other.worsened)
            else:
                since = incident.began
            is_as_severe = self.severity(other) == "critical" or self.severity(incident) == "warning"
            is_same_subject = other.subject is incident.subject
            has_heard = other.last_told.get(contact, -NEVER) >= (since if is_same_subject else 0)
            if has_heard and (is_death or is_as_severe):
                return True
        return False

    def _follows_other(self, incident: Incident, contact: str) -> bool:
        """Returns True if another alert was sent instead, whose ack or silence also stops this alert's escalation.

        That needs a dead host, or a contact to which the other alert would have escalated in this alert's place.
        """
        if incident.first_told:
            return False
        timings = {(each.get("after"), each.get("hours")) for each in incident.routes[contact]}
        for other, is_death in self._with_same_cause(incident):
            others = {(each.get("after"), each.get("hours")) for each in other.routes.get(contact, ())}
            is_handled = other.is_acked or other.latest_unmuted > incident.earliest_unmuted
            was_sent_instead = any(self._is_covered(incident, each) for each in other.first_told)
            is_dead_host = is_death or incident.subject.kind == "life"
            if is_handled and was_sent_instead and (is_dead_host or timings <= others):
                return True
        return False
