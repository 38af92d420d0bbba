"""Differences between two specs, and their effect on each node; `qd apply` shows them as text or as JSON."""

from __future__ import annotations  # noqa: TID251

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from agent.spec.placement import NO_NODE, Candidate, Plan, Shortfall, is_bound_to_node, plan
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
from agent.text.quantities import size_text
from discovery.wording import counted, some_names
lazy from agent.spec.patch_entries import Preview

TABLES = ("daemon", "chain", "artifact", "alert", "check", "patch", "host", "route", "silence")
VALUE_CHARS = 80
CONTEXT_CHARS = 20
"""Equal characters that are shown on each side of a change within a long value."""

type Entry = (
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
    """The old and new value of one key in a spec entry, or None where it is absent. Nested keys look like `health.tcp`."""

    key: str
    old: Any
    new: Any


class EntryChange(msgspec.Struct, frozen=True):
    """The change to one spec entry. `what` is `added`, `removed`, `changed` or `unchanged`."""

    table: str
    name: str
    what: str
    changes: tuple[Change, ...] = ()


class NodeChange(msgspec.Struct, frozen=True):
    """The effect of a new spec on one node, as lists of daemon names."""

    node: int
    name: str
    starts: tuple[str, ...] = ()
    stops: tuple[str, ...] = ()
    restarts: tuple[str, ...] = ()
    """Daemons that stay on the node, but need a new process."""
    adopts: tuple[str, ...] = ()
    """Units and containers that the agent starts to manage, if they exist on the node."""
    leaves: tuple[str, ...] = ()
    """Units and containers that keep running, but are no longer managed."""


class SpecDiff(msgspec.Struct, frozen=True):
    """The differences between two specs. Entries are sorted by table and name, and nodes by name."""

    entries: tuple[EntryChange, ...]
    nodes: tuple[NodeChange, ...]
    shortfalls: tuple[Shortfall, ...]
    """The daemons that too few nodes can run under the new spec, even if that was already so."""
    placed: Mapping[str, tuple[str, ...]]
    """The names of each daemon's nodes under the new spec."""
    held: Mapping[str, Mapping[str, str]]
    """The lack of resources that keeps a daemon from starting under the new spec, by daemon and node name."""
    stopped: Mapping[str, Mapping[str, str]]
    """The operator who stopped a daemon that will stay stopped, by daemon and node name."""
    counted: Mapping[str, tuple[str, int]]
    """(unit or container name, count) for each added or changed daemon that adopts a service and sets `count`."""
    needs: Mapping[str, Resources]
    """The resources that daemons of the new spec reserve, by daemon name."""
    windows: tuple[Preview, ...] = ()
    """The next window of each `[[patch]]` of the new spec."""

    @property
    def changed(self) -> bool:
        return any(entry.what != "unchanged" for entry in self.entries)

    def document(self) -> dict[str, Any]:
        """Returns the diff as the JSON object that `qd apply --json` prints."""
        document: dict[str, Any] = {what: [] for what in ("added", "removed", "changed", "unchanged")}
        for entry in self.entries:
            row: dict[str, object] = {"table": entry.table, "name": entry.name}
            if entry.what == "changed":
                row["keys"] = [{"key": c.key, "old": c.old, "new": c.new} for c in entry.changes]
            document[entry.what].append(row)
        document["nodes"] = [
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
        document["shortfalls"] = [
            {
                "daemon": shortfall.daemon,
                "wanted": shortfall.wanted,
                "placed": shortfall.placed,
                "reason": shortfall.reason or None,
            }
            for shortfall in self.shortfalls
        ]
        document["placed"] = {name: list(nodes) for name, nodes in self.placed.items()}
        document["held"] = {name: dict(nodes) for name, nodes in self.held.items()}
        document["stopped"] = {name: dict(nodes) for name, nodes in self.stopped.items()}
        document["windows"] = msgspec.to_builtins(list(self.windows))
        return document

    def lines(self) -> list[str]:
        """Returns the diff as text: the changed entries, the effect on each node, patch windows, and warnings."""
        lines = []
        for entry in self.entries:
            if entry.what != "unchanged":
                lines.append(self._entry_line(entry))
                lines += _key_lines(entry)
        unchanged_count = sum(entry.what == "unchanged" for entry in self.entries)
        if unchanged_count:
            lines.append(f"= {unchanged_count} unchanged")

        lines += map(_node_line, self.nodes)
        lines += [f"@ {window.text}" for window in self.windows]
        lines += self._warning_lines()
        return lines

    def _entry_line(self, entry: EntryChange) -> str:
        sign = {"added": "+", "removed": "-", "changed": "~"}[entry.what]
        line = f"{sign} {entry.table} {entry.name}"
        if entry.table != "daemon" or entry.what == "removed":
            return line
        if entry.name in self.counted:
            line += ", where it exists"
        else:
            line += f" on {_names_text(self.placed.get(entry.name, ()))}"
        if entry.what == "added" and entry.name in self.needs:
            line += f", needs {needs_text(self.needs[entry.name])}"
        return line

    def _warning_lines(self) -> Iterable[str]:
        with_shortfall = {shortfall.daemon for shortfall in self.shortfalls}
        for name, reasons in self.held.items():
            if name not in with_shortfall:  # A shortfall's line already has the reason.
                for node, reason in reasons.items():
                    yield f"! {name}: held back on {node}: {reason}"
        for name, operators in self.stopped.items():
            for node, operator in operators.items():
                yield f"! {name}: stays stopped on {node}, by {operator}"
        for name, (service, count) in self.counted.items():
            nodes = counted(count, "node")
            yield f"! {name}: {service} runs on {nodes}, and is stopped on all other nodes that have it"
        for shortfall in self.shortfalls:
            yield f"! {shortfall}"


def diff_specs(
    old: FleetSpec,
    new: FleetSpec,
    candidates: Iterable[Candidate] = (),
    stopped: Mapping[str, Mapping[int, str]] = {},
) -> SpecDiff:
    """Compares two specs, and predicts which daemons each candidate node will start, stop and restart.

    The prediction compares the daemon placements of both specs on the same nodes. `stopped` has the manually stopped
    daemons, as {daemon name: {node id: operator}}. It may include absent nodes.
    """
    view = list(candidates)
    names = {node.id: node.name for node in view}
    before = plan(old, NO_NODE, view, stopped)
    after = plan(new, NO_NODE, view, stopped)

    entries: list[EntryChange] = []
    for table in TABLES:
        entries += _entry_changes(table, old, new)
    changed, restarted = _changed_daemons(entries)
    adopted = {daemon.name for daemon in (*old.daemon, *new.daemon) if daemon.adopts}
    # An adopted daemon manages an existing unit or container. Nodes report whether they have it only after the spec is
    # applied, so it isn't known yet whether too few nodes can run it (a shortfall).
    unpredictable = adopted & changed

    return SpecDiff(
        entries=tuple(entries),
        nodes=tuple(_node_changes(before, after, names, restarted, stopped, adopted)),
        shortfalls=tuple(each for each in after.shortfalls if each.daemon not in unpredictable),
        placed={name: tuple(sorted(names[node] for node in nodes)) for name, nodes in after.placed.items()},
        # The resources that a node lacks to start a daemon.
        held={
            name: dict(sorted((names[node], reason) for node, reason in reasons.items()))
            for name, reasons in sorted(after.held.items())
        },
        stopped=dict(_still_stopped(new, view, stopped)),
        counted=_adoptions_with_count(new, changed),
        needs={daemon.name: daemon.resources for daemon in new.daemon if daemon.resources},
    )


def _changed_daemons(entries: Iterable[EntryChange]) -> tuple[set[str], set[str]]:
    """Returns (changed, restarted): the names of all daemons that differ, and of the subset that needs a new process."""
    changed = set()
    restarted = set()
    for entry in entries:
        if entry.table != "daemon" or entry.what == "unchanged":
            continue
        changed.add(entry.name)
        if any(change.key.partition(".")[0] in RESTARTING_KEYS for change in entry.changes):
            restarted.add(entry.name)
    return changed, restarted


def _adoptions_with_count(spec: FleetSpec, changed: set[str]) -> dict[str, tuple[str, int]]:
    adoptions = {}
    for daemon in spec.daemon:
        if daemon.adopts and daemon.count and daemon.name in changed:
            _, service = daemon.adopts
            adoptions[daemon.name] = (service, daemon.count)
    return adoptions


def changes_text(old: FleetSpec, new: FleetSpec) -> str:
    """Returns the names of the entries that differ, in one line: `changed web; added db, alert disk`."""
    named: dict[str, list[str]] = {"changed": [], "added": [], "removed": []}
    for table in TABLES:
        for entry in _entry_changes(table, old, new):
            if entry.what in named:
                named[entry.what].append(entry.name if table == "daemon" else f"{table} {entry.name}")
    phrases = [f"{what} {_names_text(names)}" for what, names in named.items() if names]
    return "; ".join(phrases) or "only comments or layout"


def named_entries(spec: FleetSpec, table: str) -> dict[str, Entry]:
    """Returns the entries of a table by name, in file order.

    An entry without `name` is named after its hosts or contacts. Duplicates are numbered: `to dba`, `to dba (2)`.
    """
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


def _entry_changes(table: str, old: FleetSpec, new: FleetSpec) -> Iterable[EntryChange]:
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
            yield EntryChange(table, name, "changed", (*_key_changes(before[name], after[name]), moves[name]))
        elif before[name] == after[name]:
            yield EntryChange(table, name, "unchanged")
        else:
            yield EntryChange(table, name, "changed", tuple(_key_changes(before[name], after[name])))


def _moves(before: list[str], after: list[str]) -> dict[str, Change]:
    """Returns the entries whose relative order has changed. Order matters for `[[host]]`, where the last entry wins."""
    common = set(before) & set(after)
    old_order = [name for name in before if name in common]
    new_order = [name for name in after if name in common]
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
    return [(key, value) for key, value in _flatten(entry).items() if value and key != key_in_name]


def _key_changes(old: Entry, new: Entry) -> Iterable[Change]:
    before = _flatten(old)
    after = _flatten(new)
    for key in dict.fromkeys([*before, *after]):
        if before.get(key) != after.get(key):
            yield Change(key, before.get(key), after.get(key))


def _flatten(entry: Entry) -> dict[str, object]:
    """Returns an entry's values by key, with dotted keys such as `health.tcp` for nested tables."""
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
    """Yields the daemons that an operator has stopped, and that will stay stopped under `spec`.

    Each item is (daemon name, {node name: operator who stopped it there}). An absent node appears under its id. It is
    omitted if the daemon couldn't fail over from that node anyway.
    """
    by_id = {c.id: c for c in view}
    for daemon in spec.daemon:
        selector = read_selector(daemon.on)
        operators = {}
        for node, operator in stopped.get(daemon.name, {}).items():
            candidate = by_id.get(node)
            if candidate is None and not is_bound_to_node(daemon):
                operators[format(node, "016x")] = operator
            elif candidate is not None and selector.matches(candidate):
                operators[candidate.name] = operator
        if operators:
            yield daemon.name, dict(sorted(operators.items()))


def _node_changes(
    before: Plan,
    after: Plan,
    names: Mapping[int, str],
    restarted: set[str],
    stopped: Mapping[str, Mapping[int, str]],
    adopted: set[str],
) -> Iterable[NodeChange]:
    running_before = _running_by_node(before, stopped)
    running_after = _running_by_node(after, stopped)
    for node in sorted(running_before.keys() | running_after.keys(), key=lambda node: (names[node], node)):
        old = running_before.get(node, set())
        new = running_after.get(node, set())
        change = NodeChange(
            node,
            names[node],
            starts=tuple(sorted(new - old - adopted)),
            stops=tuple(sorted(old - new - adopted)),
            restarts=tuple(sorted((old & new & restarted) - adopted)),
            adopts=tuple(sorted((new - old) & adopted)),
            leaves=tuple(sorted((old - new) & adopted)),
        )
        if change.starts or change.stops or change.restarts or change.adopts or change.leaves:
            yield change


def _running_by_node(placement: Plan, stopped: Mapping[str, Mapping[int, str]]) -> dict[int, set[str]]:
    """Returns the daemons that a plan places on each node, excluding daemons that an operator has stopped there."""
    daemons: dict[int, set[str]] = {}
    for name, nodes in placement.placed.items():
        for node in nodes:
            if node not in stopped.get(name, ()):
                daemons.setdefault(node, set()).add(name)
    return daemons


def _names_text(names: Iterable[str]) -> str:
    return some_names(names, 6) or "no node"


def _node_line(node: NodeChange) -> str:
    daemons_by_verb = {
        "starts": node.starts,
        "stops": node.stops,
        "restarts": node.restarts,
        "adopts, where they exist,": node.adopts,
        "leaves unchanged": node.leaves,
    }
    effects = [f"{verb} {_names_text(names)}" for verb, names in daemons_by_verb.items() if names]
    return f"@ {node.name}: {'; '.join(effects)}"


def _key_lines(entry: EntryChange) -> Iterable[str]:
    for change in entry.changes:
        if entry.what == "changed":
            text = _change_text(change)
        else:
            text = _value_text(change.key, change.new if entry.what == "added" else change.old)
        yield f"    {change.key}: {text}"


def _change_text(change: Change) -> str:
    """Formats a change as `old → new`. Long values are shortened, but the part that differs is kept whole."""
    old = _value_text(change.key, change.old)
    new = _value_text(change.key, change.new)
    if max(len(old), len(new)) <= VALUE_CHARS:
        return f"{old} → {new}"
    if change.old is None or change.new is None:
        return " → ".join(
            text if len(text) <= VALUE_CHARS else text[: VALUE_CHARS - 1] + "…" for text in (old, new)
        )
    prefix_length = _common_prefix_length(old, new)
    suffix_length = _common_prefix_length(old[prefix_length:][::-1], new[prefix_length:][::-1])
    cut_start = max(0, prefix_length - CONTEXT_CHARS)
    cut_end = max(0, suffix_length - CONTEXT_CHARS)
    lead = "…" if cut_start else ""
    trail = "…" if cut_end else ""
    return " → ".join(lead + text[cut_start : len(text) - cut_end] + trail for text in (old, new))


def _common_prefix_length(first: str, second: str) -> int:
    length = min(len(first), len(second))
    return next((index for index in range(length) if first[index] != second[index]), length)


def _value_text(key: str, value: Any) -> str:
    if value is None:
        return "none"
    if key == "resources.memory":
        return size_text(value)
    if key == "disk_full":
        return f"{value:g}"
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
