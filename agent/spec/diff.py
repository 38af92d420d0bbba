"""Differences between two specs, and their effect on each node; `qd apply` shows them as text or as JSON."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from agent.core.quantities import size_text
from agent.spec.placement import Candidate, Plan, Shortfall, is_bound_to_node, plan
from agent.spec.resources import needs_text
from agent.spec.selector import read_selector
from agent.spec.spec_file import (
    RESTARTING_KEYS,
    AlertSpec,
    ArtifactSpec,
    ChainSpec,
    CheckSpec,
    DaemonSpec,
    FleetSpec,
    HostSpec,
    PatchSpec,
    Resources,
    RouteSpec,
    SilenceSpec,
)
from discovery.wording import counted, some_names

if TYPE_CHECKING:
    from agent.spec.patch_entries import Preview

TABLES = ("daemon", "chain", "artifact", "alert", "check", "patch", "host", "route", "silence")
VALUE_CHARS = 80
CONTEXT_CHARS = 20
"""Equal characters that are shown on each side of a change within a long value."""

Entry = (
    DaemonSpec
    | ChainSpec
    | ArtifactSpec
    | AlertSpec
    | CheckSpec
    | PatchSpec
    | HostSpec
    | RouteSpec
    | SilenceSpec
)


class Change(msgspec.Struct, frozen=True):
    """Change of one key of an entry. A key of an inner table is written `health.tcp`. None: the key is absent."""

    key: str
    old: Any
    new: Any


class EntryChange(msgspec.Struct, frozen=True):
    """One entry of a table; `what` is added, removed, changed or unchanged."""

    table: str
    name: str
    what: str
    changes: tuple[Change, ...] = ()


class NodeChange(msgspec.Struct, frozen=True):
    """Effect on the daemons of one node, by name. `restarts`: running before and after, but as another program. `adopts`:
    units and containers, if the node has them; `leaves`: those that keep running but are no longer managed."""

    node: int
    name: str
    starts: tuple[str, ...] = ()
    stops: tuple[str, ...] = ()
    restarts: tuple[str, ...] = ()
    adopts: tuple[str, ...] = ()
    leaves: tuple[str, ...] = ()


class SpecDiff(msgspec.Struct, frozen=True):
    """All differences of a new spec: entries in the order of TABLES and of their names, nodes by name."""

    entries: tuple[EntryChange, ...]
    nodes: tuple[NodeChange, ...]
    shortfalls: tuple[Shortfall, ...]
    """Shortfalls of the new spec, even if the old one had them too."""
    placed: Mapping[str, tuple[str, ...]]
    """Daemon → names of its nodes, by the new spec."""
    held: Mapping[str, Mapping[str, str]]
    """Daemon → node name → why it is held there for lack of resources, by the new spec."""
    stopped: Mapping[str, Mapping[str, str]]
    """Daemon of the new spec → node name → the operator who stopped it there; it stays stopped."""
    counted: Mapping[str, tuple[str, int]]
    """Daemon → the adopted unit or container and its count, if either is new."""
    needs: Mapping[str, Resources]
    """Daemon of the new spec → its resources, if it has any."""
    windows: tuple[Preview, ...] = ()
    """The next window of each `[[patch]]` of the new spec."""

    @property
    def changed(self) -> bool:
        return any(entry.what != "unchanged" for entry in self.entries)

    def document(self) -> dict[str, Any]:
        """Returns the JSON form: `{"added", "removed", "changed", "unchanged"}` with entries as `{"table", "name"}` (changed
        ones with `keys`: `[{"key", "old", "new"}]`), `nodes`: `[{"node", "id", "starts", "stops", "restarts", …}]`,
        `shortfalls`: `[{"daemon", "wanted", "placed", "reason"}]`, `placed`: daemon → node names, `held`: daemon → node name
        → reason, `stopped`: daemon → node name → operator,
        `windows`: `[{"name", "hosts", "next_at_ms", "reboot", "text"}]`."""
        found: dict[str, Any] = {what: [] for what in ("added", "removed", "changed", "unchanged")}
        for entry in self.entries:
            row: dict[str, object] = {"table": entry.table, "name": entry.name}
            if entry.what == "changed":
                row["keys"] = [{"key": c.key, "old": c.old, "new": c.new} for c in entry.changes]
            found[entry.what].append(row)
        found["nodes"] = [
            {
                "node": change.name,
                "id": format(change.node, "016x"),
                "starts": list(change.starts),
                "stops": list(change.stops),
                "restarts": list(change.restarts),
                "adopts": list(change.adopts),
                "leaves": list(change.leaves),
            }
            for change in self.nodes
        ]
        found["shortfalls"] = [
            {"daemon": s.daemon, "wanted": s.wanted, "placed": s.placed, "reason": s.reason or None}
            for s in self.shortfalls
        ]
        found["placed"] = {name: list(nodes) for name, nodes in self.placed.items()}
        found["held"] = {name: dict(nodes) for name, nodes in self.held.items()}
        found["stopped"] = {name: dict(nodes) for name, nodes in self.stopped.items()}
        found["windows"] = msgspec.to_builtins(list(self.windows))
        return found

    def lines(self) -> list[str]:
        """Returns the text form: one line per entry, with its keys below, then the effect on each node, then shortfalls."""
        lines = []
        for entry in self.entries:
            if entry.what == "unchanged":
                continue
            mark = {"added": "+", "removed": "-", "changed": "~"}[entry.what]
            where = ""
            if entry.table == "daemon" and entry.what != "removed":
                where = f" on {_listed(self.placed.get(entry.name, ()))}"
                if entry.name in self.counted:
                    where = ", where it exists"
                if entry.what == "added" and entry.name in self.needs:
                    where += f", needs {needs_text(self.needs[entry.name])}"
            lines.append(f"{mark} {entry.table} {entry.name}{where}")
            lines += _key_lines(entry)
        same = sum(entry.what == "unchanged" for entry in self.entries)
        if same:
            lines.append(f"= {same} unchanged")
        for node in self.nodes:
            effects = [
                f"{verb} {_listed(names)}"
                for verb, names in (
                    ("starts", node.starts),
                    ("stops", node.stops),
                    ("restarts", node.restarts),
                    ("adopts, where they exist,", node.adopts),
                    ("leaves unchanged", node.leaves),
                )
                if names
            ]
            lines.append(f"@ {node.name}: {'; '.join(effects)}")
        lines += [f"@ {window.text}" for window in self.windows]
        short = {shortfall.daemon for shortfall in self.shortfalls}
        for name, nodes in self.held.items():
            if name not in short:  # the shortfall names the reason already
                lines += [f"! {name}: held back on {node}: {why}" for node, why in nodes.items()]
        for name, nodes in self.stopped.items():
            lines += [f"! {name}: stays stopped on {node}, by {by}" for node, by in nodes.items()]
        for name, (what, count) in self.counted.items():
            nodes_ = counted(count, "node")
            lines.append(f"! {name}: {what} runs on {nodes_}, and is stopped on all other nodes that have it")
        return lines + [f"! {shortfall}" for shortfall in self.shortfalls]


def diff_specs(
    old: FleetSpec,
    new: FleetSpec,
    candidates: Iterable[Candidate] = (),
    stopped: Mapping[str, Mapping[int, str]] = {},
) -> SpecDiff:
    """Compares two specs, and what these nodes start, stop and restart because of the change. `stopped`: daemon → node id →
    the operator who stopped it there; the node may be out of view."""
    view = list(candidates)
    names = {c.id: c.name for c in view}
    before, after = plan(old, -1, view, stopped), plan(new, -1, view, stopped)
    entries = tuple(change for table in TABLES for change in _entries(table, old, new))
    restarted = {
        entry.name
        for entry in entries
        if entry.table == "daemon"
        and any(change.key.split(".", 1)[0] in RESTARTING_KEYS for change in entry.changes)
    }
    adopted = {daemon.name for daemon in (*old.daemon, *new.daemon) if daemon.adopts}
    changed = {entry.name for entry in entries if entry.table == "daemon" and entry.what != "unchanged"}
    return SpecDiff(
        entries,
        tuple(_nodes(before, after, names, restarted, stopped, adopted)),
        tuple(shortfall for shortfall in after.shortfalls if shortfall.daemon not in adopted & changed),
        {name: tuple(sorted(names[node] for node in nodes)) for name, nodes in after.placed.items()},
        {
            name: dict(sorted((names[node], why) for node, why in nodes.items()))
            for name, nodes in sorted(after.held.items())
        },
        dict(_still_stopped(new, view, stopped)),
        {
            daemon.name: (daemon.adopts[1], daemon.count)
            for daemon in new.daemon
            if daemon.adopts and daemon.count and daemon.name in changed
        },
        {daemon.name: daemon.resources for daemon in new.daemon if daemon.resources},
    )


def changes_text(old: FleetSpec, new: FleetSpec) -> str:
    """Returns the names of the entries that differ, in one line: `changed web; added db, alert disk`."""
    named: dict[str, list[str]] = {"changed": [], "added": [], "removed": []}
    for table in TABLES:
        for entry in _entries(table, old, new):
            if entry.what in named:
                named[entry.what].append(entry.name if table == "daemon" else f"{table} {entry.name}")
    phrases = [f"{what} {_listed(names)}" for what, names in named.items() if names]
    return "; ".join(phrases) or "only comments or layout"


def named_entries(spec: FleetSpec, table: str) -> dict[str, Entry]:
    """Returns the entries of a table by name, in file order. An entry without `name` is named after its hosts or contacts,
    with a number from the second such entry on: `tag.role=db`, `to dba`, `to dba (2)`."""
    counts: Counter[str] = Counter()
    named = {}
    for entry in getattr(spec, table):
        name = _entry_name(entry)
        counts[name] += 1
        if counts[name] > 1:
            name = f"{name} ({counts[name]})"
        named[name] = entry
    return named


def _entry_name(entry: Entry) -> str:
    if isinstance(entry, RouteSpec):
        return f"to {', '.join(entry.to)}"
    if isinstance(entry, HostSpec | SilenceSpec):
        return entry.on.strip() or "(all)"
    return entry.name


def _entries(table: str, old: FleetSpec, new: FleetSpec) -> Iterable[EntryChange]:
    before = named_entries(old, table)
    after = named_entries(new, table)
    moves = _moves(list(before), list(after)) if table == "host" else {}
    for name in sorted(before.keys() | after.keys()):
        if name not in before:
            keys = tuple(Change(key, None, value) for key, value in _identifying_keys(after[name]))
            yield EntryChange(table, name, "added", keys)
        elif name not in after:
            keys = tuple(Change(key, value, None) for key, value in _identifying_keys(before[name]))
            yield EntryChange(table, name, "removed", keys)
        elif name in moves:
            yield EntryChange(table, name, "changed", (*_changes(before[name], after[name]), moves[name]))
        elif before[name] == after[name]:
            yield EntryChange(table, name, "unchanged")
        else:
            yield EntryChange(table, name, "changed", tuple(_changes(before[name], after[name])))


def _moves(before: list[str], after: list[str]) -> dict[str, Change]:
    """Returns the entries whose relative order has changed. Order matters for `[[host]]`, where the last entry wins."""
    kept = set(before) & set(after)
    old_order = [name for name in before if name in kept]
    new_order = [name for name in after if name in kept]
    return {
        name: Change("position", before.index(name) + 1, after.index(name) + 1)
        for name, other in zip(old_order, new_order, strict=True)
        if name != other
    }


def _identifying_keys(entry: Entry) -> list[tuple[str, object]]:
    """Returns the keys and values by which a reader recognises an entry that has no `name`."""
    if not isinstance(entry, HostSpec | RouteSpec | SilenceSpec):
        return []
    key_in_name = "to" if isinstance(entry, RouteSpec) else "on"
    return [(key, value) for key, value in _flat(entry).items() if value and key != key_in_name]


def _changes(old: Entry, new: Entry) -> Iterable[Change]:
    before, after = _flat(old), _flat(new)
    for key in dict.fromkeys([*before, *after]):
        if before.get(key) != after.get(key):
            yield Change(key, before.get(key), after.get(key))


def _flat(entry: Entry) -> dict[str, object]:
    """Returns the values by key; inner tables become `health.tcp`, single variables `env.PORT`."""
    flat: dict[str, object] = {}
    for key, value in msgspec.to_builtins(entry).items():
        if isinstance(value, dict):
            flat.update({f"{key}.{inner}": inner_value for inner, inner_value in value.items()})
        elif value is not None:
            flat[key] = value
    return flat


def _still_stopped(
    spec: FleetSpec, view: Iterable[Candidate], stopped: Mapping[str, Mapping[int, str]]
) -> Iterable[tuple[str, dict[str, str]]]:
    """Yields daemons that stay stopped, each with its nodes. A node out of view is named by its id, and only if it keeps a
    place that another node could fill."""
    by_id = {c.id: c for c in view}
    for daemon in spec.daemon:
        selector, found = read_selector(daemon.on), {}
        for node, by in stopped.get(daemon.name, {}).items():
            there = by_id.get(node)
            if there is None and not is_bound_to_node(daemon):
                found[format(node, "016x")] = by
            elif there is not None and selector.matches(there):
                found[there.name] = by
        if found:
            yield daemon.name, dict(sorted(found.items()))


def _nodes(
    before: Plan,
    after: Plan,
    names: Mapping[int, str],
    restarted: set[str],
    stopped: Mapping[str, Mapping[int, str]],
    adopted: set[str],
) -> Iterable[NodeChange]:
    had, has = _by_node(before, stopped), _by_node(after, stopped)
    for node in sorted(had.keys() | has.keys(), key=lambda node: (names[node], node)):
        old, new = had.get(node, set()), has.get(node, set())
        change = NodeChange(
            node,
            names[node],
            tuple(sorted(new - old - adopted)),
            tuple(sorted(old - new - adopted)),
            tuple(sorted((old & new & restarted) - adopted)),
            tuple(sorted((new - old) & adopted)),
            tuple(sorted((old - new) & adopted)),
        )
        if change.starts or change.stops or change.restarts or change.adopts or change.leaves:
            yield change


def _by_node(of: Plan, stopped: Mapping[str, Mapping[int, str]]) -> dict[int, set[str]]:
    """Returns the running daemons of each node; stopped ones are left out, although they keep their place."""
    found: dict[int, set[str]] = {}
    for name, nodes in of.placed.items():
        for node in nodes:
            if node not in stopped.get(name, ()):
                found.setdefault(node, set()).add(name)
    return found


def _listed(names: Iterable[str], most: int = 6) -> str:
    return some_names(names, most) or "no node"


def _key_lines(entry: EntryChange) -> Iterable[str]:
    for change in entry.changes:
        if entry.what == "changed":
            text = _change_text(change)
        else:
            text = _shown(change.key, change.new if entry.what == "added" else change.old)
        yield f"    {change.key}: {text}"


def _change_text(change: Change) -> str:
    """Returns `old → new`. Long values are cut around the part that differs, which stays whole."""
    old, new = _shown(change.key, change.old), _shown(change.key, change.new)
    if max(len(old), len(new)) <= VALUE_CHARS:
        return f"{old} → {new}"
    if change.old is None or change.new is None:
        return " → ".join(
            text if len(text) <= VALUE_CHARS else text[: VALUE_CHARS - 1] + "…" for text in (old, new)
        )
    same_start = _same_start(old, new)
    same_end = _same_start(old[same_start:][::-1], new[same_start:][::-1])
    start, end = max(0, same_start - CONTEXT_CHARS), max(0, same_end - CONTEXT_CHARS)
    return " → ".join(
        "…" * bool(start) + text[start : len(text) - end] + "…" * bool(end) for text in (old, new)
    )


def _same_start(one: str, other: str) -> int:
    """Returns the number of characters with which both texts begin."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((at for at, (mine, theirs) in pairs if mine != theirs), min(len(one), len(other)))


def _shown(key: str, value: Any) -> str:
    if value is None:
        return "none"
    if key == "resources.memory":
        return size_text(value)
    if key == "disk_full":
        return f"{value:g}"
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
