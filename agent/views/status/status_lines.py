"""Formats the status texts around a view, and the notices about fleet-wide problems."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import takewhile

from agent.protocol.unanswered import mesh_source
from agent.text import formatting
from agent.text.safe_text import elide, width
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.events.event_fields import EventFields
from agent.views.fleet.fleet_state import Fleet, PendingRollback
from agent.views.fleet.meshes import MeshRow, impostor_text
from agent.views.fleet.node_row import NodeRow
from agent.views.status.overview import (
    AWAY,
    DEAD,
    EXPIRED,
    IMPOSTOR,
    NOTED,
    AffectedObject,
    ProblemLine,
    node_names_or_count,
    notice,
)
from agent.views.status.problem_text import problem_summary
from agent.views.tables.table import Table
from discovery.text import clean
from discovery.wording import counted, some_names

NOTICE_MS = 600_000
"""Time for which a notice about an incompatible peer or a rising error counter stays visible."""

COUNTER_TEXTS = {
    ("login", "rate", "flood"): ("login", "refused", "see `qd view events`"),
    ("journal_replaced", "records_damaged", "record_damaged"): (
        "damaged record",
        "in the journal",
        "see `qd doctor`",
    ),
    ("commit_failed", "append_failed", "result_not_durable"): ("write", "to disk failed", "check the disk"),
    ("second_key",): (
        "report",
        "of one node id with two keys",
        "was one disk copied from the other? Run `qd rekey`",
    ),
    ("log_dropped",): ("line", "of the agent's log dropped", "its reader is too slow"),
}
"""Maps groups of an agent's error counters to (noun, description, advice). Counters that need no action are omitted.

That includes packets with another key, which every key rotation causes. `qd doctor` names a node that keeps sending them.
"""
TEXTS_MAX = 2
LOGINS_MIN = 3
"""Minimum number of refused logins for a notice. A joining host may be refused until its key has spread."""
NODES_MAX = 3
"""Maximum number of node names in a notice. With more nodes, only their count is shown."""


def host_count(table: Table[NodeRow]) -> str:
    """Returns `3 hosts`, or `1 of 3 hosts` under a filter. Consoles and workstations don't count."""
    total = sum(row.is_host for row in table.items.values())
    is_filtered = bool(table.locator.terms or table.locator.mesh)
    shown = sum(table.items[key].is_host for key in table.order) if is_filtered else total
    text = counted(total, "host")
    return text if shown == total else f"{shown} of {text}"


def build_text(fleet: Fleet) -> str:
    """Returns `build 3c9a1f STALE` if the connected node runs an older version than is installed. Otherwise empty."""
    row = fleet.rows.get(fleet.my_id)
    if row is None or not row.runs_old_code:
        return ""
    reported_build = clean(fleet.me.get("build")) if fleet.me else ""
    build = reported_build or row.fields.build or ""
    return f"build {build[:6]} STALE"


def lease_text(mesh: MeshRow | None, now: float, glyphs: Glyphs = UNICODE, cells: int = 28) -> str:
    """Formats a mesh's publisher and lease status, as in `⚑ gateway.4f1a77 4s`. Empty if `mesh` is None."""
    if mesh is None:
        return ""
    lease = mesh.lease_text(now)
    if mesh.expired:
        return lease
    publisher = elide(mesh.publisher_short, cells - width(lease) - 3, glyphs.ellipsis)
    return f"{glyphs.lease} {publisher} {lease}".replace("  ", " ")


def notices(fleet: Fleet, wall_ms: float, update_key: str = "u", now: float = 0.0) -> list[str]:
    """Returns the fleet-wide problems of `ranked_notices` as plain sentences, omitting silences that haven't begun."""
    return [
        problem_summary(line) if line.names else line.status
        for line in ranked_notices(fleet, wall_ms, update_key, now)
        if line.status not in fleet.scheduled_silences
    ]


def ranked_notices(
    fleet: Fleet, wall_ms: float, update_key: str = "u", now: float = 0.0
) -> list[ProblemLine]:
    """Returns the fleet-wide problems and notes, such as unreachable meshes and active silences, worst first.

    `update_key` is the key or command that the advice suggests for updating a node.
    """
    meshes = sorted(fleet.directory.rows.values(), key=lambda mesh: mesh.name)
    recent_events = list(
        takewhile(
            lambda event: event.at_ms is None or wall_ms - event.at_ms <= NOTICE_MS,
            (row.fields for row in reversed(fleet.events.items)),
        )
    )

    lines = _impostor_notices(meshes, recent_events)
    lines += _unreachable_meshes([mesh for mesh in meshes if mesh.expired], now)
    lines += [_inaccessible_mesh(mesh) for mesh in meshes if mesh.fields.access and not mesh.expired]
    lines += [notice(NOTED, "alerts", sentence, "an acked alert") for sentence in fleet.acked]
    lines += [
        notice(NOTED, "alerts", sentence, "a silence")
        for sentence in (*fleet.silences, *fleet.scheduled_silences)
    ]
    lines += [notice(NOTED, "", sentence) for sentence in unconfirmed_texts(fleet.unconfirmed, now)]
    lines += _backbone_notices(meshes, now)
    incompatible = _incompatible_peer_notices(recent_events)
    lines += incompatible
    for summary, advice in _node_warnings(fleet, update_key, now, count_incompatible=not incompatible):
        lines.append(notice(NOTED, "", f"{summary}: {advice}", summary))
    return lines


def _impostor_notices(meshes: Sequence[MeshRow], events: Sequence[EventFields]) -> list[ProblemLine]:
    """Returns a notice for each mesh whose name is also being published with a different key.

    For meshes that aren't in `meshes`, this is detected from `mesh.impostor` events.
    """
    view_by_mesh = {mesh.name: "meshes" for mesh in meshes if mesh.impostors}
    listed_names = {mesh.name for mesh in meshes}
    for event in events:
        if event.kind == "mesh.impostor" and event.mesh not in listed_names:
            view_by_mesh.setdefault(event.mesh or "a mesh", "events")
    return [
        notice(IMPOSTOR, view, impostor_text(name), f"another key publishes {name}")
        for name, view in view_by_mesh.items()
    ]


def _backbone_notices(meshes: Sequence[MeshRow], now: float) -> list[ProblemLine]:
    """Returns a notice for each distinct problem with the transport between meshes."""
    label_by_advice = {}
    for mesh in meshes:
        for mark in mesh.marks(now):
            if mark.word == mesh.backbone_problem:
                label_by_advice[mark.advice] = mark.word
    return [notice(NOTED, "meshes", advice, label) for advice, label in label_by_advice.items()]


def _incompatible_peer_notices(events: Sequence[EventFields]) -> list[ProblemLine]:
    """Returns a notice for each address that uses an incompatible protocol. `events` must be sorted newest first."""
    by_address: dict[str, ProblemLine] = {}
    for event in events:
        if event.kind != "wire.incompatible":
            continue
        address = event.addr or "at an unknown address"
        if address not in by_address:
            brief = f"incompatible node {address}"
            versions = f"uses protocol {event.theirs or '?'}, this one {event.ours or '?'}"
            by_address[address] = notice(NOTED, "events", f"{brief} {versions}: update the older one", brief)
    return list(by_address.values())


def _unreachable_meshes(meshes: Sequence[MeshRow], now: float) -> list[ProblemLine]:
    """Returns a line for each unreachable mesh, or one combined line if there are more than `TEXTS_MAX`."""
    cases = [
        AffectedObject(
            "", f"mesh {mesh.name} expired", "", mesh.name, _outage_text(mesh, now), mesh.age_ms(now)
        )
        for mesh in meshes
    ]
    line = ProblemLine(EXPIRED, "dead", (), "", view="meshes")
    if len(cases) <= TEXTS_MAX:
        return [replace(line, status=case.reason, brief=case.subject, cases=(case,)) for case in cases]
    brief = f"{len(cases)} meshes expired, their hosts are unreachable"
    names = ", ".join(mesh.name for mesh in meshes)
    return [replace(line, status=f"{brief}: {names}", brief=brief, cases=tuple(cases))]


def _outage_text(mesh: MeshRow, now: float) -> str:
    advice = f"if it is gone for good: `qd meshes forget {mesh.name}`"
    if mesh.fields.access != "unreachable":
        return f"{mesh.expiry_text(now)}; its hosts are unreachable; {advice}"
    age_ms = mesh.age_ms(now)
    extent = "from this machine" if age_ms is None else f"for {formatting.age(age_ms)}"
    return f"mesh {mesh.name} is unreachable {extent}; check its network and hosts; {advice}"


def _inaccessible_mesh(mesh: MeshRow) -> ProblemLine:
    """Returns a note about a mesh that isn't known to be down, but whose hosts this machine can't query."""
    match mesh.fields.access:
        case "connecting":
            status = "is connecting"
            reason = ""
        case "refused":
            status = "refuses your key"
            reason = f"an admin can run `qd operators grant KEY.pub --role ROLE --mesh {mesh.name}`"
        case _:
            status = "is unreachable"
            reason = mesh.fields.reason or ""
    name = mesh_source(mesh.name)
    case = AffectedObject("", name, "", mesh.name, reason, None)
    return ProblemLine(
        AWAY, "degraded", (name,), status, "meshes", reason, "meshes", (case,), is_blind_spot=True
    )


def unconfirmed_texts(changes: Sequence[PendingRollback], now: float) -> list[str]:
    """Returns a warning for each unconfirmed change, the most urgent first.

    For example: `copy /etc/motd on web-1 is undone in 4:12 unless confirmed`.
    """
    by_change: dict[tuple[str, str, str], list[PendingRollback]] = {}
    for row in sorted(changes, key=lambda row: row.ends_at):
        by_change.setdefault((row.change.id, clean(row.change.op), clean(row.change.what)), []).append(row)
    texts = []
    for (_, op, subject), rows in by_change.items():
        nodes = node_names_or_count([clean(row.change.node) for row in rows], NODES_MAX)
        action = elide(" ".join(filter(None, (op, subject))), 60)
        left = formatting.countdown((rows[0].ends_at - now) * 1000)
        texts.append(f"{action} on {nodes} is undone in {left} unless confirmed")
    return texts


def _node_warnings(
    fleet: Fleet, update_key: str, now: float, count_incompatible: bool
) -> list[tuple[str, str]]:
    """Returns (summary, advice) for incompatible nodes, clock skew, outdated agents and recent error counters.

    `update_key` is the key or command that the advice suggests for updating an agent. Incompatible nodes are reported
    only if `count_incompatible` is set.
    """
    warnings = []
    rows = [row for row in fleet.rows.values() if row.may_need_notice]
    incompatible = sum(row.fields.incompatible is True for row in rows)
    if incompatible and count_incompatible:
        warnings.append((counted(incompatible, "incompatible node"), "update the older ones"))

    names_by_skew: dict[str, list[str]] = {}
    for row in rows:
        skew = row.clock_skew_text
        if skew:
            names_by_skew.setdefault(skew, []).append(row.name)
    for skew, names in names_by_skew.items():
        warnings.append((f"{node_names_or_count(names, NODES_MAX)}: {skew}", "check time synchronisation"))

    stale = sum(row.runs_old_code for row in rows)
    if stale:
        subject, pronoun = ("1 host runs", "it") if stale == 1 else (f"{stale} hosts run", "them")
        advice = f":fleet stale shows {pronoun}, {update_key} updates"
        warnings.append((f"{subject} an older version than installed", advice))

    if fleet.counted_at is None or (now - fleet.counted_at) * 1000 <= NOTICE_MS:
        warnings += counter_warnings(fleet.counters, fleet.counted_by)
    return warnings


def no_host_reachable_notice(fleet: Fleet) -> ProblemLine | None:
    """Returns a notice if the fleet has several hosts and this machine can't reach any of them. Otherwise returns None."""
    if fleet.unheard_ms is None:
        return None
    hosts = [row for row in {**fleet.away, **fleet.rows}.values() if row.is_host]
    if len(hosts) < 2 or any(row.present for row in hosts):
        return None
    sentence = (
        f"this machine reaches none of the {len(hosts)} hosts: its own network is down, or all of them are"
    )
    return notice(DEAD, "", sentence, "no host reachable")


def data_age_text(fleet: Fleet, now: float) -> str:
    """Returns the age of the data, for a banner."""
    age_ms = fleet.silence_ms(now)
    return "no data yet" if age_ms is None else f"data shown is {formatting.age(age_ms)} old"


def counter_warnings(
    counters: Mapping[str, int], counted_by: Mapping[str, list[str]] = {}
) -> list[tuple[str, str]]:
    """Returns (summary, advice) for the highest error counters. A summary reads like `9 logins refused on web-1`."""
    warnings = []
    for codes, (noun, description, advice) in COUNTER_TEXTS.items():
        count = sum(counters.get(code, 0) for code in codes)
        if count < (LOGINS_MIN if "login" in codes else 1):
            continue
        agents = sorted({clean(name) for code in codes for name in counted_by.get(code, ())})
        place = f" on {some_names(agents)}" if agents else ""
        warnings.append((count, f"{counted(count, noun)} {description}{place}", advice))
    warnings.sort(key=lambda item: -item[0])
    return [(text, advice) for _, text, advice in warnings[:TEXTS_MAX]]
