"""Plays troubles beside circumstances, and holds the messages against the truth."""

import math
import random
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from agent.alerts.records.alert_record import is_flood
from agent.chain.admin.admin_state import Acked, Job
from agent.jobs.job_state import TURN_MS, HostStep, ImageReport, Progress
from agent.protocol.ops.job_args import ImageArgs, JobArgs
from agent.spec.builtin_alerts import active_rules
from agent.spec.spec_file import AlertSpec
from discovery.identity import id_text
from tests.drills import bounds
from tests.sim.alerts.full_world import CRASH_EVERY_S, EVERY_S, SLOW_GAP_S, FullHost, FullWorld
from tests.sim.alerts.world import Arrival

UNWATCHED_FOR_S = 120
YEAR_MS = 365 * 86_400_000
BOUNDS_S = {
    "unit": bounds.bound_s("service failed", 2 * bounds.LIST_S),
    "loop": bounds.bound_s("service failed", 3 * CRASH_EVERY_S + 2 * bounds.LIST_S),
    "backup": bounds.bound_s("service failed", 2 * bounds.LIST_S),
    "disk": bounds.bound_s("disk full", bounds.DISK_S),
    "no room": bounds.bound_s("disk full", bounds.DISK_S),
    "site": bounds.bound_s("check failed", bounds.check_notice_s(EVERY_S) + bounds.LIST_S),
    "systemd": bounds.bound_s("not watched", bounds.UNWATCHED_S, UNWATCHED_FOR_S),
    "turn": bounds.bound_s("job failed", bounds.LIST_S),
}
TROUBLES = ("unit", "loop", "backup", "disk", "site", "systemd")
CIRCUMSTANCES = (
    *("calm", "slow host", "another host dead", "only survivor", "wrong clock", "job", "hanging job", "ack"),
    *("sender restarts", "sender changes", "agent stopped", "image job", "failed image job"),
)
SUBJECTS = {
    "nginx.service": "unit",
    "shop": "loop",
    "vzdump-100": "backup",
    "/srv": "disk",
    "systemd": "systemd",
}
LAG_S = 150.0
"""Time after its cure in which a trouble may still be reported."""
LASTS_S = 260.0
Name = tuple[str, str]
"""What is wrong, and the name of its host."""


@dataclass
class Truth:
    name: Name
    from_s: float
    due_s: float
    """Time by which it has to be named; infinity if nobody can see it."""
    until_s: float = math.inf
    is_removed: bool = False


class Pairs:
    """One circumstance, and up to three troubles that begin before, with or after it. In the end all is repaired."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.circumstance = CIRCUMSTANCES[seed % len(CIRCUMSTANCES)]
        self.hosts = [FullHost(n, 0, started_s=-1000.0 + n) for n in range(1, rng.choice((3, 3, 4)) + 1)]
        self.victim = rng.choice(self.hosts)
        self.other = rng.choice([host for host in self.hosts if host is not self.victim])
        self.victim.is_slow = self.circumstance == "slow host"
        rules = active_rules([AlertSpec(name="not watched", for_=UNWATCHED_FOR_S)], {"phone": 0})
        self.world = FullWorld(rng, self.hosts, rules)
        self.world.apply_specs_at_random(random.Random(f"specs {seed}"))
        self.truths: list[Truth] = []
        self.image_mutes_s: dict[str, float] = {}
        """Time until which an image job mutes each kind of trouble."""
        self.notes: list[tuple[float, str]] = []

    def play(self) -> list[str]:
        """Returns the broken promises."""
        world, rng = self.world, self.rng
        world.run(70)
        self._begin_circumstance()
        first, *second = rng.sample(TROUBLES, rng.choice((1, 2, 2, 3)))
        self._begin(first)
        world.run(rng.choice((1, LASTS_S)))
        self._meanwhile()
        for what in second:
            self._begin(what)
        world.run(LASTS_S)
        if self.circumstance == "hanging job":
            world.run(TURN_MS / 1000 - 3000)
        if "disk" in self.victim.wrong:
            self._begin("no room")
            world.run(LASTS_S)
        self._repair()
        return [
            *self._unnamed(),
            *self._false_ends(),
            *self._false_names(),
            *self._too_many(),
            *self._not_muted(),
        ]

    def story(self) -> str:
        lines = [*self.notes, *((each.at_s, f"    {_line(each)}") for each in self.world.arrivals)]
        return "\n".join([self.circumstance, *(f"{at_s:7.1f} {text}" for at_s, text in sorted(lines))])

    # --- changes

    def _note(self, text: str) -> None:
        self.notes.append((self.world.now_s, f"* {text}"))
        self.world.changed()

    def _begin_circumstance(self) -> None:
        world, victim = self.world, self.victim
        match self.circumstance:
            case "another host dead":
                self._stop(self.other, "silent")
            case "only survivor":
                for host in self.hosts:
                    if host is not victim:
                        self._stop(host, "silent")
            case "agent stopped":
                self._stop(victim, "left", bounds.BACK_WITHIN_S)
                world.run(self.rng.choice((0, 200)))
            case "wrong clock":
                self._begin("unit")  # its alert ends a year after the time of that clock
                world.run(LASTS_S)
                self._repair()
                for host in self.hosts:
                    self._stop(host, "exited", math.inf)
                self.hosts[0].clock_ms = -YEAR_MS
                for host in self.hosts:
                    self._start(host)
                if self.rng.random() < 0.5:
                    world.run(200)
                    self.victim = self.hosts[0]
                    for host in self.hosts[1:]:
                        self._stop(host, "silent")
            case "job" | "hanging job":
                self._begin_job(3000.0 if self.circumstance == "hanging job" else 0.0)
            case "image job" | "failed image job":
                self._begin_image_job()
        world.run(self.rng.choice((0, 3, 100)))

    def _begin_job(self, since_s: float) -> None:
        world, key = self.world, id_text(self.victim.id)
        at_ms = world.now.ms - round(since_s * 1000)
        args = JobArgs(batches=[[key]], argv=["upgrade"], until_ms=2**46, drain=True)
        job = Job(args=args, by="ops", signer=b"", at_ms=at_ms)
        step = HostStep(
            job="job", host=key, stage="run", drained=True, turn_ms=0, began_ms=at_ms, at_ms=at_ms
        )
        world.job, self.victim.is_drained = (job, Progress({key: step})), True
        self.muted_until_s = world.now_s - since_s + TURN_MS / 1000 if since_s else math.inf
        if since_s:
            self.truths.append(Truth(("turn", ""), self.muted_until_s, self.muted_until_s + BOUNDS_S["turn"]))
        self._note(f"turn of {self.victim.name}")

    muted_until_s = 0.0

    def _begin_image_job(self) -> None:
        """Begins to update the container `shop`, which mutes only that container and the host's checks."""
        key = id_text(self.victim.id)
        at_ms = self.world.now.ms
        args = JobArgs(batches=[[key]], images=ImageArgs(["shop"]), until_ms=2**46)
        images = ImageReport(services=["shop/app"], affected=["shop"])
        step = HostStep(
            job="job", host=key, stage="check", images=images, turn_ms=0, began_ms=at_ms, at_ms=at_ms
        )
        self.world.job = (Job(args=args, by="ops", signer=b"", at_ms=at_ms), Progress({key: step}))
        self.image_mutes_s = dict.fromkeys(("loop", "site"), math.inf)
        self._note(f"image job on {self.victim.name}")

    def _end_image_job(self) -> None:
        """Ends the turn. After a failure, the container stays muted only if `job failed` names the container."""
        world = self.world
        _, progress = world.job
        (step,) = progress.steps.values()
        reason = None
        if self.circumstance == "failed image job":
            reason = self.rng.choice(("shop crashing", "exit 1"))
            progress.failed[step.host] = reason
        progress.steps[step.host] = msgspec.structs.replace(
            step, stage="failed" if reason else "done", reason=reason
        )
        self.image_mutes_s["site"] = world.now_s
        if reason != "shop crashing":
            self.image_mutes_s["loop"] = world.now_s
        for truth in self.truths:
            truth.due_s = self._due_s(truth.name[0], truth.from_s)
        if reason:
            self.truths.append(Truth(("turn", ""), world.now_s, world.now_s + BOUNDS_S["turn"]))
        self._note(f"the image job ends: {reason or 'done'}")

    def _meanwhile(self) -> None:
        world = self.world
        sender = min((host for host in self.hosts if host.agent), key=lambda host: host.started_s)
        match self.circumstance:
            case "sender restarts":
                self._stop(sender, "exited", math.inf)
                world.run(2)
                self._start(sender)
                for truth in self.truths:  # a new process counts anew
                    truth.due_s = max(truth.due_s, world.now_s + BOUNDS_S.get(truth.name[0], 0))
            case "sender changes" if sender is not self.victim:
                self._stop(sender, "silent")
            case "ack":
                told = (each.alert.id for each in world.arrivals)
                acks = dict.fromkeys(told, Acked(by="ops", at_ms=world.now.ms))
                world.admin = msgspec.structs.replace(world.admin, acks=acks)
                self._note("ack")
            case "image job" | "failed image job":
                self._end_image_job()
            case "job":
                world.job, self.victim.is_drained, self.muted_until_s = None, False, world.now_s + 30
                for truth in self.truths:
                    truth.due_s = self._due_s(truth.name[0], truth.from_s)
                self._note("the turn ends")

    def _stop(self, host: FullHost, end: str, notice_s: float = bounds.DEATH_S) -> None:
        host.end, now_s = end, self.world.now_s
        self.truths.append(Truth(("down", host.name), now_s, now_s + bounds.bound_s("host down", notice_s)))
        self._note(f"{host.name}: {end}")

    def _start(self, host: FullHost) -> None:
        host.end = ""
        self._end(("down", host.name))
        self._note(f"start {host.name}")

    def _end(self, name: Name, *, is_removed: bool = False) -> None:
        for truth in self.truths:
            if truth.name == name and truth.until_s == math.inf:
                truth.until_s, truth.is_removed = self.world.now_s, is_removed

    def _begin(self, what: str) -> None:
        victim, now_s = self.victim, self.world.now_s
        victim.wrong[what] = now_s
        self.truths.append(Truth((what, victim.name), now_s, self._due_s(what, now_s)))
        if what == "systemd":  # from now on nobody can see the unit
            for truth in self.truths:
                truth.due_s = math.inf if truth.name[0] == "unit" and truth.due_s > now_s else truth.due_s
        if what == "unit" and victim.end:
            # The site now refuses connections, as it would during a reboot. The manual allows three minutes for that.
            for truth in self.truths:
                if truth.name[0] == "site" and truth.due_s > now_s:
                    truth.due_s += 180
        self._note(f"{what} on {victim.name}")

    def _due_s(self, what: str, from_s: float) -> float:
        victim = self.victim
        is_hidden = (victim.end and what != "site") or (what == "unit" and "systemd" in victim.wrong)
        is_hidden |= what == "site" and "unit" in victim.wrong  # nothing answers 502 then
        if is_hidden:
            return math.inf
        if what in self.image_mutes_s:
            from_s = max(from_s, self.image_mutes_s[what] + 30)
        return max(from_s, self.muted_until_s) + BOUNDS_S[what] + 2 * SLOW_GAP_S * victim.is_slow

    def _repair(self) -> None:
        world, victim = self.world, self.victim
        may_remove = self.circumstance != "wrong clock" and "systemd" not in victim.wrong
        for what in list(victim.wrong):
            if is_removed := may_remove and what != "no room" and self.rng.random() < 0.3:
                victim.removed.add(what)
            del victim.wrong[what]
            self._end((what, victim.name), is_removed=is_removed)
        for host in self.hosts:
            if host.end:
                self._start(host)
        if world.job is not None:
            job, progress = world.job
            done = {key: msgspec.structs.replace(step, stage="done") for key, step in progress.steps.items()}
            world.job, victim.is_drained = (job, Progress(done)), False
            self._end(("turn", ""))
        self._note(f"all is repaired; removed: {sorted(victim.removed)}")
        world.run(200)

    # --- the promises

    def _open_at(self, at_s: float) -> set[Name]:
        found: dict[str, set[Name]] = {}
        for each in self.world.arrivals:
            if each.at_s <= at_s and each.word == "over":
                found.pop(each.alert.id, None)
            elif each.at_s <= at_s:
                found[each.alert.id] = _named(each)
        return set().union(*found.values())

    def _unnamed(self) -> Iterator[str]:
        """Each trouble that lasts is named in an open message within its bound, and in the end no message is open."""
        for truth in self.truths:
            for at_s in (truth.due_s, truth.until_s - 0.01) if truth.due_s < truth.until_s else ():
                if truth.name not in self._open_at(at_s):
                    yield f"lost: at {at_s:.0f} no open message names {truth.name}"
        yield from (f"no end: {name}" for name in self._open_at(math.inf))

    def _false_ends(self) -> Iterator[str]:
        """No end is sent while a trouble lasts, and that of a removed one claims no cure."""
        for each in self.world.arrivals:
            name = _about(each)
            for truth in self.truths if each.word == "over" else ():
                if truth.name == name and truth.from_s <= each.at_s < truth.until_s:
                    yield f"not over: {_line(each)}"
                elif (
                    truth.name == name
                    and 0 <= each.at_s - truth.until_s < 200
                    and truth.is_removed != each.alert.removed
                    and not is_flood(each.alert.key)  # Its end claims no cure.
                ):
                    yield f"wrong end: {_line(each)}"
            if each.word == "over" and " days" in each.alert.end:
                yield f"wrong duration: {_line(each)}"

    def _false_names(self) -> Iterator[str]:
        """No message names something that was well."""
        for each in self.world.arrivals:
            what, host = _about(each)
            causes = {(what, host), *([("unit", host), ("down", host)] if what == "site" else [])}
            is_true = any(
                t.name in causes and t.from_s <= each.at_s <= t.until_s + LAG_S for t in self.truths
            )
            if each.word != "over" and not is_true and "lost contact" not in each.alert.title:
                yield f"false: {_line(each)}"

    def _not_muted(self) -> Iterator[str]:
        """No message is about something that an image job mutes."""
        for each in self.world.arrivals:
            if each.at_s < self.image_mutes_s.get(_about(each)[0], -math.inf):
                yield f"not muted: {_line(each)}"

    def _too_many(self) -> Iterator[str]:
        """A trouble has one message, and one for its end. A check whose unit can't be seen speaks for that."""
        begun = [each for each in self.world.arrivals if each.word != "over"]
        hidden = {t.name for t in self.truths if t.name[0] == "unit" and t.due_s == math.inf}
        for name in {_about(each) for each in begun}:
            kinds = {name, ("no room", name[1])} if name[0] == "disk" else {name}
            allowed = sum(t.name in kinds or (name[0] == "site" and t.name in hidden) for t in self.truths)
            if (count := sum(_about(each) == name for each in begun)) > allowed and name[0] != "contact":
                yield f"too many: {count} messages about {name}"


def _about(each: Arrival) -> Name:
    """Returns the trouble that the title of a message names."""
    alert = each.alert
    if "lost contact" in alert.title:
        return "contact", alert.subject
    if alert.cause == "dead":
        return "down", alert.node or ""
    if alert.name == "job failed":
        return "turn", ""
    return SUBJECTS.get(alert.subject, "site"), alert.node or ""


def _named(each: Arrival) -> set[Name]:
    alert, (what, host) = each.alert, _about(each)
    if what == "contact":
        return {("down", name) for name in alert.text.rpartition(" from ")[2].split(", ")}
    more = [("no room", host)] * ("nothing left" in (alert.steps or ())) + [("site", host)] * bool(
        alert.checks
    )
    if is_flood(alert.key):
        services = (failure.removesuffix(" down") for failure in alert.daemons)
        more += [(SUBJECTS[name], host) for name in services if name in SUBJECTS]
    return {(what, host), *more}


def _line(each: Arrival) -> str:
    alert = each.alert
    return f"[{each.sender.host.name}: {each.word} {alert.id} {alert.name}: {alert.end or alert.text} {alert.checks}]"
