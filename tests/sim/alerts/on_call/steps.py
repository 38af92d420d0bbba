"""Everything that breaks, and everything that an operator does. Each step changes the scene and the agents' input."""

import copy
import hashlib
import random
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

from msgspec.structs import replace

from agent.alerts.records.alert_record import Alert
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.silence.alert_silence import alert_locator
from agent.alerts.wiring import alert_doctor
from agent.chain.admin import admin_state
from agent.chain.admin.admin_state import Acked, Desired, Ended, Planned
from agent.chain.hlc import BEGINNING
from agent.operations.commit_checks import CommitChecks
from agent.protocol.lists.defects import DATA_LOSS_ACK
from agent.spec.parser import read_spec
from discovery.errors import Refused
from discovery.identity import id_text
from tests.sim.alerts.on_call.manual import BUILTIN, CUSTOM, Incident, Manual, kind_of
from tests.sim.alerts.on_call.mesh import INCIDENT_SERVICE, VIEW_OF_KIND, OnCallWorld
from tests.sim.alerts.on_call.scene import (
    EVENTS,
    FAILED,
    LEVELS,
    OUTSIDE,
    TARGETS,
    TICK_S,
    Silence,
    Spec,
    Subject,
)
from tests.sim.alerts.on_call.specs import SpecWriter, drop_unknown_names, spec_text

CONTACTS = ("ann", "bob", "cat", INCIDENT_SERVICE)
EVENTS_APART = 13
"""Ticks between two events of a kind on one host. A repetition within an hour isn't sent."""
PLANNED_GRACE_S = 36.0
HOUR_TICKS = 3600 // TICK_S
AFTER_LIFE_S = (15.0, 40.0, 190.0)
"""Times after a host's end or return at which a verdict, a timer or a poll has news."""
Step = Callable[[], str | None]
"""Returns a description, or None if the step isn't possible now."""


class Steps:
    def __init__(self, rng: random.Random, world: OnCallWorld, manual: Manual) -> None:
        self._rng = rng
        self._world = world
        self._scene = world.scene
        self._manual = manual
        self._kinds = self._scene.kinds
        self._writer = SpecWriter(rng, self._scene)
        self._specs: list[Spec] = []
        self._texts: dict[str, bytes] = {}
        self.faults: list[str] = []
        self.used: set[str] = set()
        """The operations, such as `ack`, and the spec keys, such as `route.after`, of this history."""

    def set_up(self) -> str:
        names = self._rng.sample(CONTACTS, self._rng.randint(2, 4))
        self._scene.contacts = {name: self._rng.random() < 0.8 for name in names}
        self._store_contacts()
        return f"contacts {self._scene.contacts}; {self._apply(self._writer.first_spec())}"

    def take_one(self) -> str:
        weights: dict[Step, int] = {
            self._change_subject: 30,
            self._ack: 6,
            self._accept_loss: 4 if "loss" in self._kinds else 0,
            self._silence_alert: 6,
            self._silence_filter: 3,
            self._end_silence: 1,
            self._edit_spec: 6,
            self._retire_check: 3 if "check" in self._kinds else 0,
            self._restore_spec: 2,
            self._add_contact: 2,
            self._remove_contact: 2,
            self._break_receiver: 2,
            self._tag: 1,
            self._plan_work: 2,
            self._forget: 1,
        }
        while True:
            [step] = self._rng.choices(list(weights), list(weights.values()))
            if description := step():
                return description

    # --- problems

    def _change_subject(self) -> str | None:
        scene, rng = self._scene, self._rng
        kind = rng.choice(self._kinds)
        subject = scene.subject(kind, rng.choice((4, 4, 4, 5, OUTSIDE if kind == "check" else 4)))
        machine = scene.machines.get(subject.host)
        if machine is not None and (machine.is_forgotten or (machine.end and kind != "life")):
            return None
        if kind == "life" and machine.is_drained:
            return None
        if kind in EVENTS and scene.tick < subject.since_tick + EVENTS_APART:
            return None
        levels = (0, FAILED) if scene.is_guest(subject) else LEVELS[kind]
        worse = [level for level in levels if level > subject.level]
        others = [level for level in levels if level != subject.level]
        self._set_level(subject, worse[0] if worse and rng.random() < 0.5 else rng.choice(others))
        return f"{kind} of n{subject.host}: {subject.level} {machine.end if machine else ''}"

    def _set_level(self, subject: Subject, level: int) -> None:
        subject.level = level
        subject.since_tick = self._scene.tick
        if subject.kind == "life":
            self._switch_host(subject.host, is_off=bool(level))
        else:
            kinds = [subject.kind, "check"] if subject.kind == "unit" else [subject.kind]
            self._world.stir(kinds, later_s=[90.0] if subject.kind in EVENTS else [])

    def _switch_host(self, host: int, *, is_off: bool) -> None:
        scene, world = self._scene, self._world
        machine = scene.machines[host]
        machine.end = self._rng.choice(("silent", "silent", "left")) if is_off else ""
        if is_off:
            is_allowed = scene.host_setting(scene.spec, "back_within", host) == "never"
            machine.may_stay_off = is_allowed and machine.end == "left"
        else:
            for kind in ("unit", "check", "gap"):  # A reboot fixes these.
                scene.subject(kind, host).level = 0
        world.hosts[host - 1].end = machine.end
        world.changed()
        world.stir(VIEW_OF_KIND, AFTER_LIFE_S)

    def end_events(self) -> bool:
        """Takes the events of the last tick off their lists. Returns True if there were any."""
        events = [each for each in self._scene.subjects if each.kind in EVENTS and each.level]
        for event in events:
            event.level = 0
        return bool(events)

    def repair_subjects(self) -> str:
        scene = self._scene
        for subject in scene.subjects:
            is_gone = subject.host != OUTSIDE and scene.machines[subject.host].is_forgotten
            if subject.level != LEVELS[subject.kind][0] and not is_gone:
                self._set_level(subject, LEVELS[subject.kind][0])
        return "all is repaired"

    def tidy_up(self) -> str:
        """Ends all planned work, and takes the removed contacts and the windows out of the spec. A daily window can cover
        all of a route's hours."""
        for host in TARGETS:
            self._end_work(host)
        spec = copy.deepcopy(self._scene.spec)
        spec.pop("silence", None)
        drop_unknown_names(spec, list(self._scene.contacts), ["route", "alert"])
        return "all work ends" if spec == self._scene.spec else self._apply(spec)

    def _break_receiver(self) -> str:
        scene, world = self._scene, self._world
        name = self._rng.choice(CONTACTS)
        scene.failing_until[name] = max(
            scene.failing_until.get(name, 0), scene.tick + self._rng.randint(1, 4)
        )
        failure = world.failing[name] = SendFailure("busy", status=500)

        def recover() -> None:
            if world.failing.get(name) is failure:
                del world.failing[name]
                world.stir()

        world.later((scene.failing_until[name] - scene.tick) * TICK_S + 1, recover)
        return f"{name} fails until tick {scene.failing_until[name]}"

    def kill_sender(self) -> str:
        """Kills a sender at an awkward time. It is back too soon for an alert about itself."""
        world = self._world

        def kill() -> None:
            sender = next((each for each in world.senders() if each.leads), world.senders()[0]).host
            set_end(sender, "exited")
            world.later(10, partial(set_end, sender, ""))

        def set_end(sender, end: str) -> None:
            sender.end = end
            world.changed()

        delay_s = self._rng.choice((0, 30, 60)) + self._rng.uniform(0, 10)
        world.later(delay_s, kill)
        self._scene.failover_tick = self._scene.tick
        return f"the sender dies in {delay_s:.0f} s"

    # --- acknowledgements and silences

    def _change_admin(self, verb: str, **fields: object) -> None:
        self.used.add(verb)
        self._world.admin = replace(self._world.admin, **fields)
        self._world.stir()

    def _choose_alert(self) -> tuple[Alert, Incident] | None:
        """Returns an alert that `qd alerts` lists as firing."""
        alerts = {
            alert.id: alert
            for agent in self._world.senders()
            if agent.leads
            for alert in agent.known.all_firing()
        }
        if not alerts:
            return None
        alert = alerts[self._rng.choice(sorted(alerts))]
        incident = incident_of(self._manual, alert)
        return None if incident is None else (alert, incident)

    def _ack(self) -> str | None:
        if (chosen := self._choose_alert()) is None:
            return None
        alert, incident = chosen
        incident.is_acked = True
        self._change_admin("ack", acks=self._world.admin.acks | {alert.id: Acked("op", self._world.now.ms)})
        return f"ack {alert.id}: {incident}"

    def _accept_loss(self) -> str:
        """Runs `qd ack data-loss`, which ends the reports of the running hosts."""
        for host in TARGETS:
            loss = self._scene.subject("loss", host)
            if loss.level and not self._scene.is_off(host):
                self._set_level(loss, 0)
        self._change_admin(
            "ack", acks=self._world.admin.acks | {DATA_LOSS_ACK: Acked("op", self._world.now.ms)}
        )
        return "the loss is accepted"

    def _silence_alert(self) -> str | None:
        if (chosen := self._choose_alert()) is None:
            return None
        alert, incident = chosen
        return self._silence(alert_locator(alert.id, alert.name, alert.subject), {"alert": incident})

    def _silence_filter(self) -> str:
        name = self._rng.choice([each for each in (*BUILTIN, *CUSTOM) if kind_of(each) in self._kinds])
        filters = {
            "fleet node=n4": {"host": 4},
            "fleet tag.role=web": {"role": "web"},
            f'alerts name="{name}"': {"rule": name},
            "disks mount=/srv": {"kind": "disk"},
            "checks name=blog": {"kind": "check", "host": OUTSIDE},
        }
        return self._silence(*self._rng.choice(list(filters.items())))

    def _end_silence(self) -> str | None:
        active = [
            locator for locator, each in self._scene.silences.items() if each.until_tick > self._scene.tick
        ]
        if not active:
            return None
        locator = self._rng.choice(active)
        return self._silence(locator, self._scene.silences[locator].facts, length=0)

    def _silence(self, locator: str, facts: dict, length: int | None = None) -> str:
        scene, world = self._scene, self._world
        length = self._rng.choice((2, 6, 20, 60)) if length is None else length
        # Some silences begin later.
        delay = 3 if length and scene.tick % 4 == 0 and "alert" not in facts else 0
        scene.silences[locator] = Silence(scene.tick + delay + length, facts, scene.tick + delay)
        after_ms = delay * TICK_S * 1000
        length += delay
        until_ms = world.now.ms + length * TICK_S * 1000
        stored = admin_state.Silence(locator, until_ms, "op", world.now.ms, after_ms=after_ms)
        self._change_admin("silence", silences=world.admin.silences | {locator: stored})
        world.later(length * TICK_S + 0.01, world.stir)
        return f"silence {locator} from tick {scene.tick + delay} until tick {scene.tick + length}"

    # --- hosts

    def _running_host(self) -> int | None:
        host = self._rng.choice(TARGETS)
        return None if self._scene.is_off(host) else host

    def _tag(self) -> str | None:
        if (host := self._running_host()) is None:
            return None
        self.used.add("tag")
        machine = self._scene.machines[host]
        machine.role = "web" if machine.role == "db" else "db"
        self._scene.configured_tick = self._scene.tick
        self._world.stir(VIEW_OF_KIND)
        return f"n{host} gets the role {machine.role}"

    def _plan_work(self) -> str | None:
        planned = [host for host in TARGETS if self._scene.machines[host].is_drained]
        if planned:
            self.used.add(self._rng.choice(("resume", "maintenance_exit")))
            self._end_work(planned[0])
            return f"the work on n{planned[0]} ends"
        if (host := self._running_host()) is None:
            return None
        # The pipeline gets all three as one set of hosts in planned work.
        self.used.add(self._rng.choice(("drain", "maintenance_enter", "update")))
        scene, world = self._scene, self._world
        length = (None, None, 3, 60)[scene.tick % 4]  # `--for`, in ticks
        until_ms = length and world.now.ms + length * TICK_S * 1000
        world.planned[host] = {"drain": Planned("op", world.now.ms, until_ms=until_ms)}
        scene.machines[host].is_drained = world.hosts[host - 1].is_drained = True
        scene.machines[host].muted_until_tick = scene.tick + (length or HOUR_TICKS)
        world.stir(["unit"], [PLANNED_GRACE_S])
        world.later((length or HOUR_TICKS) * TICK_S + 0.01, partial(world.stir, ["unit"], [PLANNED_GRACE_S]))
        return f"work on n{host} begins, and mutes it until tick {scene.machines[host].muted_until_tick}"

    def _end_work(self, host: int) -> None:
        if self._scene.machines[host].is_drained:
            self._scene.machines[host].is_drained = self._world.hosts[host - 1].is_drained = False
            self._world.stir(["unit"], [PLANNED_GRACE_S])

    def _forget(self) -> str | None:
        host = self._rng.choice(TARGETS)
        machine = self._scene.machines[host]
        if not machine.end or any(each.is_forgotten for each in self._scene.machines.values()):
            return None
        machine.is_forgotten = True
        self._scene.configured_tick = self._scene.tick
        ended = Desired(ended=Ended(self._world.now.ms, 1))
        self._change_admin("forget", nodes={id_text(host): ended})
        self._world.stir(VIEW_OF_KIND)
        return f"n{host} is forgotten"

    # --- contacts and specs

    def _add_contact(self) -> str | None:
        name = self._rng.choice(CONTACTS)
        if name in self._scene.contacts:
            return None
        self.used.add("add_contact")
        self._scene.contacts[name] = self._rng.random() < 0.7
        self._store_contacts()
        self._configure()
        return f"contact {name} is added; built-in alerts: {self._scene.contacts[name]}"

    def _remove_contact(self) -> str | None:
        name = self._rng.choice(CONTACTS)
        if name not in self._scene.contacts:
            return None
        self.used.add("remove_contact")
        del self._scene.contacts[name]
        self._store_contacts()
        self._configure()
        return f"contact {name} is removed"

    def _store_contacts(self) -> None:
        world = self._world
        new = SimpleNamespace(at_ms=world.now.ms, ping_ms=None)
        contacts = {name: world.admin.contacts.get(name, new) for name in self._scene.contacts}
        world.admin = replace(world.admin, contacts=contacts)

    def _edit_spec(self) -> str:
        spec = copy.deepcopy(self._scene.spec)
        for _ in range(self._rng.randint(1, 3)):
            self._writer.edit(spec)
        return self._apply(spec)

    def _retire_check(self) -> str:
        spec = copy.deepcopy(self._scene.spec)
        self._writer.retire_check(spec)
        return self._apply(spec)

    def _restore_spec(self) -> str | None:
        earlier = [spec for spec in self._specs if spec != self._scene.spec]
        return self._commit(self._rng.choice(earlier), "restore") if earlier else None

    def _apply(self, spec: Spec) -> str:
        drop_unknown_names(spec, list(self._scene.contacts), ["route"])
        return self._commit(spec, "apply")

    def _commit(self, spec: Spec, verb: str) -> str:
        world = self._world
        text = spec_text(spec)
        digest = hashlib.sha256(text.encode()).hexdigest()
        fleet_spec = read_spec(text)
        chain = SimpleNamespace(state=lambda: world.admin, spec_bytes=lambda each: self._texts[each.sha256])
        active = world.admin.specs[-1] if world.admin.specs else None
        try:
            CommitChecks(None, None, chain, None)._check_route_contacts(fleet_spec, digest, active)
        except Refused as error:
            self.faults.append(f"refused: {verb}: {error}")
        self._specs.append(spec)
        self._texts[digest] = text.encode()
        record = admin_state.Spec(digest, digest, "op", BEGINNING, world.now.ms)
        world.admin = replace(world.admin, specs=(*world.admin.specs, record))
        self.used.update(
            {verb}, (f"{table}.{key}" for table in spec for entry in spec[table] for key in entry)
        )
        self._scene.spec = spec
        world.fleet_spec = fleet_spec
        self._configure()
        return f"{verb} {spec}"

    def _configure(self) -> None:
        scene = self._scene
        scene.configured_tick = scene.tick
        self._world.configure()
        named = {to for route in scene.spec.get("route", ()) for to in route["to"] if "://" not in to}
        results = alert_doctor.check_routes(self._world.fleet_spec, scene.contacts)
        reported = {
            name
            for name in CONTACTS
            for each in results
            if each["ok"] is False and name in each["text"].split()
        }
        if reported != named - scene.contacts.keys():
            self.faults.append(
                f"doctor: it names {reported}, but routes name {named - scene.contacts.keys()} in vain"
            )


def incident_of(manual: Manual, alert: Alert) -> Incident | None:
    host = int(alert.node_id, 16) if alert.node_id else {"shop-4": 4, "shop-5": 5}.get(alert.subject, OUTSIDE)
    return manual.incident_of(alert.name, host, (alert.began[-1] - manual.scene.start_ms) / 1000)
