"""Generates the entries of a spec."""

import json
import random
from collections.abc import Sequence
from typing import Any

from tests.sim.alerts.on_call.manual import BUILTIN, CONDITIONS, CUSTOM
from tests.sim.alerts.on_call.scene import CHECK_NAMES, IGNORE_KEYS, NAMES, TICK_S, Scene, Spec, Table

URL = "json://127.0.0.1/hook"
SELECTORS = ("tag.role=db", "tag.role=web", "node=n4", "node=*")
SEVERITIES = ("critical", "warning")
TIMES = ("21:00", "22:30", "23:00", "01:45", "02:30", "03:15", "06:00", "08:00")
"""Some are skipped or repeated when the clocks change."""
SCHEDULES = ("15 22 * * *", "30 23 * * *", "30 0 * * *", "0 4 * * *")


class SpecWriter:
    """Writes entries about a few kinds of subject, so that rules, routes and problems often meet."""

    def __init__(self, rng: random.Random, scene: Scene) -> None:
        self._rng = rng
        self._scene = scene
        self._kinds = scene.kinds

    def first_spec(self) -> Spec:
        spec: Spec = {"check": [self._check(name) for name in CHECK_NAMES.values()]}
        for table, most in (("alert", 3), ("route", 4), ("silence", 1), ("host", 1)):
            for _ in range(self._rng.randint(0, most)):
                self._add(spec, table)
        return spec

    def edit(self, spec: Spec) -> None:
        """Adds, removes or replaces an entry."""
        table = self._rng.choice(("alert", "alert", "route", "route", "route", "check", "silence", "host"))
        entries = spec.setdefault(table, [])
        if entries and self._maybe(0.5):
            entries.remove(self._rng.choice(entries))
        if self._maybe(0.7):
            self._add(spec, table)

    def retire_check(self, spec: Spec) -> None:
        """Removes or disables a check, together with the routes that select checks."""
        spec["route"] = [route for route in spec.get("route", ()) if "checks" not in route]
        if not spec["check"]:
            return
        check = self._rng.choice(spec["check"])
        if self._maybe(0.7):
            spec["check"].remove(check)
        else:
            check["enabled"] = False

    def _add(self, spec: Spec, table: str) -> None:
        makers = {
            "alert": self._alert,
            "route": lambda: self._route(spec),
            "check": lambda: self._check(self._rng.choice(list(CHECK_NAMES.values()))),
            "silence": lambda: self._window() | {"on": self._rng.choice(SELECTORS)},
            "host": self._host,
        }
        entry = makers[table]()
        others = [each for each in spec.get(table, ()) if "name" not in each or each["name"] != entry["name"]]
        spec[table] = [*others, entry]

    def _maybe(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _some(self, **options: tuple[float, Sequence[Any]]) -> Table:
        """Returns each key with its probability, and one of its values."""
        chosen = {key: values for key, (probability, values) in options.items() if self._maybe(probability)}
        return {key.rstrip("_"): self._rng.choice(values) for key, values in chosen.items()}

    def _receivers(self) -> list[str]:
        names = [*self._scene.contacts, *self._scene.contacts, URL]
        return sorted(set(self._rng.choices(names, k=self._rng.choice((1, 1, 2)))))

    def _builtin_names(self) -> list[str]:
        return [name for name, rule in BUILTIN.items() if CONDITIONS[rule["when"]].kind in self._kinds]

    def _alert(self) -> Table:
        rng = self._rng
        common = self._some(severity=(0.5, SEVERITIES), again=(0.15, (4 * TICK_S,)), enabled=(0.05, (False,)))
        custom_names = [name for name, kind in CUSTOM.items() if kind in self._kinds]
        if not custom_names or self._maybe(0.3):
            own = self._some(to=(0.2, (self._receivers(), [])), run=(0.1, (["page"],)), for_=(0.2, (20, 45)))
            return {"name": rng.choice(self._builtin_names()), **common, **own}
        name = rng.choice(custom_names)
        conditions = [when for when, each in CONDITIONS.items() if each.kind == CUSTOM[name]]
        when = rng.choice([when for when in conditions if self._scene.has_guest or "guest" not in when])
        durations = (60, 2 * TICK_S) if CUSTOM[name] == "disk" else (60,)
        own = self._some(to=(0.7, (self._receivers(),)), run=(0.1, (["page"],)), for_=(0.3, durations))
        if CUSTOM[name] == "life":
            own["for"] = 20  # longer than the restart of a sender
        return {"name": name, "when": when, **common, **own}

    def _route(self, spec: Spec) -> Table:
        rng = self._rng
        names = sorted({*self._builtin_names(), *(each["name"] for each in spec.get("alert", ()))})
        route = self._some(
            on=(0.2, SELECTORS),
            alerts=(0.35, (rng.sample(names, min(len(names), rng.randint(1, 3))),)),
            checks=(0.3 if "check" in self._kinds else 0.02, (["blog"], ["shop-*"], ["*"])),
            severity=(0.3, SEVERITIES),
            after=(0.35, (TICK_S, 3 * TICK_S, 12 * TICK_S)),
        )
        if self._maybe(0.45):
            route |= {"hours": "-".join(rng.sample(TIMES, 2)), "timezone": self._scene.timezone}
        return {"to": self._receivers(), **route}

    def _check(self, name: str) -> Table:
        keys = self._some(
            severity=(0.3, SEVERITIES), enabled=(0.03, (False,)), pause=(0.1, (self._window(),))
        )
        return {"name": name, "url": f"http://{name}.test/", **keys}

    def _window(self) -> Table:
        length_s = self._rng.choice((3, 12, 24)) * TICK_S
        return {"schedule": self._rng.choice(SCHEDULES), "for": length_s, "timezone": self._scene.timezone}

    def _host(self) -> Table:
        settings = [(IGNORE_KEYS[kind], [NAMES[kind]]) for kind in self._kinds if kind in IGNORE_KEYS]
        key, value = self._rng.choice(
            [*settings, ("disk_full", 78), ("disk_full", 96), ("back_within", "never")]
        )
        return {"on": self._rng.choice(SELECTORS), key: value}


def drop_unknown_names(spec: Spec, contacts: Sequence[str], tables: Sequence[str]) -> None:
    """Removes the alert names and contacts that don't exist from these tables, as `qd apply` and `qd doctor` demand."""
    rules = {*BUILTIN, *(each["name"] for each in spec.get("alert", ()))}
    for table in tables:
        for entry in spec.get(table, ()):
            for key, known in (("to", {*contacts, URL}), ("alerts", rules)):
                if key in entry:
                    entry[key] = [name for name in entry[key] if name in known]
    spec["route"] = [route for route in spec.get("route", ()) if route["to"] and route.get("alerts") != []]


def spec_text(spec: Spec) -> str:
    lines = ["daemon = []"]
    for table, entries in spec.items():
        for entry in entries:
            lines += [f"[[{table}]]", *(f"{key} = {_toml(value)}" for key, value in entry.items())]
    return "\n".join(lines) + "\n"


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {_toml(each)}" for key, each in value.items()) + " }"
    return json.dumps(value)
