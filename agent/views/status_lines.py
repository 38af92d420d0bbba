"""Writes the lines around a view: facts at a glance, and notices about trouble."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from agent.core import formatting
from agent.core.safe_text import clean, elide, width
from agent.core.unanswered import mesh_source
from agent.views.fleet import Fleet, PendingRollback
from agent.views.glyphs import UNICODE, Glyphs
from agent.views.meshes import MeshRow, impostor_text
from agent.views.node_row import NodeRow
from agent.views.overview import AWAY, DEAD, EXPIRED, IMPOSTOR, NOTED, AffectedObject, ProblemLine, notice
from agent.views.problem_text import trouble_words
from agent.views.table import Table
from discovery.wording import counted, some_names

NOTICE_MS = 600_000
"""Milliseconds for which an incompatible peer or refused input is shown."""

REJECT_TEXTS = {
    (
        "forged",
        "unknown_key",
    ): ("packets with another key dropped", "another mesh uses this port, or a host has an old key"),
    ("login", "rate", "flood"): ("logins refused", "see `qd view events`"),
    (
        "journal_replaced",
        "records_damaged",
        "record_damaged",
    ): ("damaged records in the journal", "see `qd doctor`"),
    ("commit_failed", "append_failed", "result_not_durable"): ("writes to disk failed", "check the disk"),
    ("second_key",): (
        "reports of one node id with two keys",
        "was one disk copied from the other? Run `qd rekey`",
    ),
    ("log_dropped",): ("lines of the agent's log dropped", "its reader is too slow"),
}
"""Texts for an agent's counters, by their codes: only those about which a person can do something."""
TEXTS_MAX = 2
LOGINS_MIN = 3
"""Number of refused logins that is worth a notice. A host that joins may knock before the others have heard of it."""
NODES_MAX = 3
"""Number of nodes of an unconfirmed change that are named."""


def host_count(table: Table[NodeRow]) -> str:
    """Returns `3 hosts`, or `1 of 3 hosts` under a filter. Consoles and workstations don't count."""
    total = sum(row.is_host for row in table.items.values())
    is_filtered = bool(table.locator.terms or table.locator.mesh)
    shown = sum(table.items[key].is_host for key in table.order) if is_filtered else total
    return f"{shown} of " * (shown != total) + counted(total, "host")


def build_text(fleet: Fleet) -> str:
    """Returns `build 3c9a1f STALE` if the attached node runs an older version than the installed one; else nothing."""
    row = fleet.rows.get(fleet.my_id)
    build = clean(fleet.me.get("build") if fleet.me else None) or (row and row.fields.build) or ""
    return f"build {build[:6]} STALE" if row is not None and row.runs_old_code else ""


def lease_text(mesh: MeshRow | None, now: float, glyphs: Glyphs = UNICODE, cells: int = 28) -> str:
    """Returns `⚑ gateway.4f1a77 4s`, or what is wrong with the lease; empty for an unknown mesh."""
    if mesh is None:
        return ""
    lease = mesh.lease_text(now)
    if mesh.expired:
        return lease
    return f"{glyphs.lease} {elide(mesh.publisher_short, cells - width(lease) - 3, glyphs.ellipsis)} {lease}".replace(
        "  ", " "
    )


def notices(fleet: Fleet, wall_ms: float, update_key: str = "u", now: float = 0.0) -> list[str]:
    """Returns a sentence, with advice, for each trouble beyond single nodes, the worst first.

    `now`: the viewer's clock, by which the meshes age.
    """
    return [
        trouble_words(each) if each.names else each.what
        for each in ranked_notices(fleet, wall_ms, update_key, now)
    ]


def ranked_notices(
    fleet: Fleet, wall_ms: float, update_key: str = "u", now: float = 0.0
) -> list[ProblemLine]:
    """Returns the same notices as troubles."""
    found = []
    meshes = sorted(fleet.directory.rows.values(), key=lambda m: m.name)
    for mesh in meshes:
        found += [
            notice(IMPOSTOR, "meshes", mark.advice, f"another key publishes {mesh.name}")
            for mark in mesh.marks(now)
            if mark.word == "IMPOSTOR"
        ]
    incompatible: dict[str, str] = {}
    impostors: dict[str, None] = {}
    for event in reversed(fleet.events.items):
        if event.at_ms is not None and wall_ms - event.at_ms > NOTICE_MS:
            break
        if event.kind == "wire.incompatible":
            where = event.text("addr") or "at an unknown address"
            incompatible.setdefault(
                where, f"uses protocol {event.text('theirs') or '?'}, this one {event.text('ours') or '?'}"
            )
        elif event.kind == "mesh.impostor" and event.mesh not in fleet.directory.rows:
            impostors.setdefault(event.mesh or "a mesh")
    found += [
        notice(IMPOSTOR, "events", impostor_text(name), f"another key publishes {name}") for name in impostors
    ]
    found += _unreachable_meshes([mesh for mesh in meshes if mesh.expired], now)
    found += [_hidden_mesh(mesh) for mesh in meshes if mesh.text("access") and not mesh.expired]
    found += [notice(NOTED, "alerts", sentence, "an acked alert") for sentence in fleet.acked]
    found += [notice(NOTED, "alerts", sentence, "a silence") for sentence in fleet.silences]
    found += [notice(NOTED, "", sentence) for sentence in unconfirmed_texts(fleet.unconfirmed, now)]
    fallen = {m.advice: m.word for mesh in meshes for m in mesh.marks(now) if m.word == mesh.backbone_problem}
    found += [notice(NOTED, "meshes", sentence, word) for sentence, word in fallen.items()]
    for where, sentence in incompatible.items():
        brief = f"incompatible node {where}"
        found.append(notice(NOTED, "events", f"{brief} {sentence}: update the older one", brief))
    of_nodes = _of_nodes(fleet, update_key, now, not incompatible)
    return found + [notice(NOTED, "", f"{what}: {advice}", what) for what, advice in of_nodes]


def _unreachable_meshes(meshes: Sequence[MeshRow], now: float) -> list[ProblemLine]:
    """Returns a problem for each unreachable mesh, or one for many."""
    cases = [
        AffectedObject(
            "", f"mesh {mesh.name} expired", "", mesh.name, _outage_text(mesh, now), mesh.age_ms(now)
        )
        for mesh in meshes
    ]
    line = ProblemLine(EXPIRED, "dead", (), "", view="meshes")
    if len(cases) <= TEXTS_MAX:
        return [replace(line, what=case.reason, brief=case.subject, cases=(case,)) for case in cases]
    brief = f"{len(cases)} meshes expired, their nodes are unreachable"
    names = ", ".join(mesh.name for mesh in meshes)
    return [replace(line, what=f"{brief}: {names}", brief=brief, cases=tuple(cases))]


def _outage_text(mesh: MeshRow, now: float) -> str:
    advice = f"if it is gone for good: `qd meshes forget {mesh.name}`"
    if mesh.text("access") != "unreachable":
        return f"{mesh.expiry_text(now)}; its nodes are unreachable; {advice}"
    age_ms = mesh.age_ms(now)
    extent = "from this machine" if age_ms is None else f"for {formatting.age(age_ms)}"
    return f"mesh {mesh.name} is unreachable {extent}; check its network and hosts; {advice}"


def _hidden_mesh(mesh: MeshRow) -> ProblemLine:
    """Returns a note about a mesh that isn't known to be down, but whose hosts this machine can't query."""
    what, reason = {
        "connecting": ("is connecting", ""),
        "refused": (
            "refuses your key",
            f"an admin can run `qd operators grant KEY.pub --role ROLE --mesh {mesh.name}`",
        ),
    }.get(mesh.text("access"), ("is unreachable", mesh.text("reason")))
    name = mesh_source(mesh.name)
    case = AffectedObject("", name, "", mesh.name, reason, None)
    return ProblemLine(
        AWAY, "degraded", (name,), what, "meshes", reason, "meshes", (case,), is_blind_spot=True
    )


def unconfirmed_texts(changes: Sequence[PendingRollback], now: float) -> list[str]:
    """Returns `copy /etc/motd on web-1 is undone in 4:12 unless confirmed` for each change, the most urgent first."""
    found: dict[tuple[str, str, str], list[PendingRollback]] = {}
    for row in sorted(changes, key=lambda row: row.ends_at):
        found.setdefault((row.change.id, clean(row.change.op), clean(row.change.what)), []).append(row)
    texts = []
    for (_, op, what), rows in found.items():
        names = sorted(clean(row.change.node) for row in rows)
        where = ", ".join(names) if len(names) <= NODES_MAX else f"{len(names)} nodes"
        left = formatting.countdown((rows[0].ends_at - now) * 1000)
        texts.append(
            f"{elide(' '.join(filter(None, (op, what))), 60)} on {where} is undone in {left} unless confirmed"
        )
    return texts


def _of_nodes(fleet: Fleet, update_key: str, now: float, unnamed: bool) -> list[tuple[str, str]]:
    """Returns (trouble, advice) for troubles that several nodes share, and for the attached agent's counters."""
    found = []
    rows = [row for row in fleet.rows.values() if row.may_need_notice]
    marked = sum(row.fields.incompatible is True for row in rows)
    if marked and unnamed:
        found.append((counted(marked, "incompatible node"), "update the older ones"))
    off: dict[str, list[str]] = {}
    for row in rows:
        if skew := row.clock_trouble:
            off.setdefault(skew, []).append(row.name)
    for skew, names in off.items():
        who = ", ".join(sorted(names)) if len(names) <= NODES_MAX else f"{len(names)} nodes"
        found.append((f"{who}: {skew}", "check time synchronisation"))
    stale = sum(row.runs_old_code for row in rows)
    if stale:
        nodes, which = ("1 node runs", "it") if stale == 1 else (f"{stale} nodes run", "them")
        found.append(
            (f"{nodes} an older version than installed", f":fleet stale shows {which}, {update_key} updates")
        )
    if fleet.counted_at is None or (now - fleet.counted_at) * 1000 <= NOTICE_MS:
        found += reject_text(fleet.counters, fleet.counted_by)
    return found


def out_of_reach(fleet: Fleet) -> ProblemLine | None:
    """Returns the only trouble that a machine knows of when all of several hosts have fallen silent for it."""
    if fleet.unheard_ms is None:
        return None
    hosts = [row for row in {**fleet.away, **fleet.rows}.values() if row.is_host]
    if len(hosts) < 2 or any(row.present for row in hosts):
        return None
    sentence = (
        f"this machine reaches none of the {len(hosts)} hosts: its own network is down, or all of them are"
    )
    return notice(DEAD, "", sentence, "no host reachable")


def silence_text(fleet: Fleet, now: float) -> str:
    """Returns the age of the data, for a banner."""
    quiet = fleet.silence_ms(now)
    return "no data yet" if quiet is None else f"data shown is {formatting.age(quiet)} old"


def reject_text(
    counters: Mapping[str, int], counted_by: Mapping[str, list[str]] = {}
) -> list[tuple[str, str]]:
    """Returns `9 packets under another key dropped` and an explanation, for the highest counters."""
    found = []
    for codes, (what, advice) in REJECT_TEXTS.items():
        count = sum(counters.get(code, 0) for code in codes)
        if count < (LOGINS_MIN if "login" in codes else 1):
            continue
        agents = sorted({clean(name) for code in codes for name in counted_by.get(code, ())})
        place = f" on {some_names(agents)}" if agents else ""
        found.append((count, f"{count} {what}{place}", advice))
    found.sort(key=lambda item: -item[0])
    return [(text, advice) for _, text, advice in found[:TEXTS_MAX]]
