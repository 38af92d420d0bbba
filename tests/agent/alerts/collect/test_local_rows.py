"""The rows of its own mesh as who tells alerts follows them."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from agent.alerts.collect.alert_details import DetailSources
from agent.alerts.collect.local_rows import LocalRows
from agent.alerts.collect.remote_rows import RemoteRows
from agent.alerts.evaluate.matchers import RuleMatcher
from agent.chain.admin.admin_state import Planned
from agent.protocol.lists.listing import Listing, Query, UnreadSource
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import BUILTIN
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text
from discovery.lifecycle import State

GONE = 7


def rows_of_a_mesh_that_misses(*away: int) -> tuple[LocalRows, Any]:
    """A node alone, and the inventory that says whom it misses."""
    record = SimpleNamespace(id=1, maintenance="", state=None)
    me = SimpleNamespace(id=1, record=record, state=None, present=True, kind="compute", word="alive")
    swim = SimpleNamespace(local=me, members={}, present={}, watch_changes=lambda: set())
    view = SimpleNamespace(
        planned={},
        row=lambda member, now, others: {"id": id_text(member.id), "kind": member.kind, "state": member.word},
        missing_row=lambda entry, now, wall: {"id": id_text(entry.id)},
    )
    inventory = SimpleNamespace(version=1, entries=list(away), forgotten=lambda member: False)
    inventory.away = lambda: [
        SimpleNamespace(
            id=node, row_version=(1, 1, 1), record=SimpleNamespace(id=node, maintenance="", state=None)
        )
        for node in inventory.entries
    ]
    return LocalRows(swim, view, inventory), inventory  # type: ignore[arg-type]


def test_node_that_never_finishes_exiting_maintenance_stops_being_planned_work(monkeypatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("agent.alerts.collect.local_rows.time", clock)
    rows, _ = rows_of_a_mesh_that_misses()
    record = rows._swim.local.record
    for now_s, stage, is_planned in [
        (0, "exiting_maintenance", True),
        (59, "exiting_maintenance", True),
        (60, "exiting_maintenance", False),
        (61, "exiting_maintenance", False),
        (62, "maintenance", True),
        (500, "exiting_maintenance", True),
    ]:
        clock.monotonic = lambda now_s=now_s: now_s
        record.maintenance = stage
        assert rows.has_changes() == (now_s == 60)
        rows.changes()
        assert bool(rows.planned) == is_planned


def test_forgotten_node_is_gone_after_a_full_read() -> None:
    rows, inventory = rows_of_a_mesh_that_misses(GONE)
    found, gone = rows.changes(every_row=True)
    assert {row["id"] for row in found} == {id_text(1), id_text(GONE)} and not gone
    inventory.entries, inventory.version = [], 2
    assert rows.changes(every_row=True)[1] == {id_text(GONE)}


def test_console_whose_window_was_closed_is_not_dead() -> None:
    rows, _ = rows_of_a_mesh_that_misses()
    for kind, state in {"compute": "dead", "console": "leaving"}.items():
        rows._swim.local.kind, rows._swim.local.word = kind, "dead"  # type: ignore[attr-defined]
        assert [row["state"] for row in rows.changes()[0]] == [state]


def test_host_whose_engine_has_never_answered_counts_as_silent_so_that_its_alerts_stay() -> None:
    async def gather(spec: Any, query: Query) -> Listing:
        return Listing(unread=[UnreadSource("podman", "podman: no answer yet", node="web-1")])

    rule = AlertRule(name="any", when="daemons trouble:yes")
    others = RemoteRows("alpha", None, DetailSources(gather, None, None, None), lambda: [rule])  # type: ignore[arg-type]
    assert asyncio.run(others.rows("daemons")) == ([], {"web-1"})


def test_alert_on_daemons_sees_the_same_units_as_the_view() -> None:
    well = {
        "kind": "unit",
        "node": "web-1",
        "node_id": "1",
        "name": "debug-shell.service",
        "state": "stopped",
    }
    ailing = {**well, "name": "backup.service", "state": "failed"}

    async def gather(spec: Any, query: Query) -> Listing:
        return Listing([] if spec.name == "daemons" else [ailing, well] if query.all else [ailing])

    spec = AlertRule(name="web", when="daemons node:web !state:running")
    others = RemoteRows("alpha", None, DetailSources(gather, None, None, None), lambda: [spec])  # type: ignore[arg-type]
    speaks = RuleMatcher(spec, "alpha")
    rows, _ = asyncio.run(others.rows("daemons"))
    assert [row.name for row in rows if speaks.matches(row, 0.0)] == ["backup.service"]


@pytest.mark.parametrize(
    ("when", "is_announced"),
    [("daemons failing:yes", True), ("daemons trouble:yes", False), ("services trouble:yes", False)],
)
def test_view_is_announced_only_if_all_its_conditions_are(when: str, is_announced: bool) -> None:
    rules = [*BUILTIN.values(), AlertRule(name="own", when=when)]
    others = RemoteRows("alpha", None, DetailSources(None, None, None, None), lambda: rules)  # type: ignore[arg-type]
    assert others.is_announced("daemons") == is_announced and others.is_announced("disks")
    assert not others.is_announced("jobs")


def add_member(rows: LocalRows, *, present: bool = True) -> None:
    record = SimpleNamespace(id=GONE, maintenance="", state=None)
    rows._swim.members[GONE] = SimpleNamespace(
        id=GONE, record=record, state=None, present=present, kind="console", word="alive"
    )


@pytest.mark.parametrize("reason", [None, "changed", "planned", "every_row", "metrics"])
def test_row_of_a_member_is_built_only_when_needed(reason) -> None:
    rows, _ = rows_of_a_mesh_that_misses()
    add_member(rows)
    rows._swim.request_loads = Mock()
    if reason == "changed":
        rows._changed_members.add(GONE)
    if reason == "planned":
        rows._member_rows.planned = {GONE: 0, 9: 0}
    assert rows.has_changes() == (reason == "changed")
    found, gone = rows.changes(every_row=reason == "every_row", metrics=reason == "metrics")
    assert [row["state"] for row in found] == ["alive"] * (2 if reason else 1)
    assert (gone, rows.has_changes(), rows._swim.request_loads.called) == (set(), False, reason == "metrics")


@pytest.mark.parametrize(
    ("present", "is_forgotten", "is_gone"), [(True, True, False), (False, False, False), (False, True, True)]
)
def test_member_is_gone_once_it_is_absent_and_forgotten(present, is_forgotten, is_gone) -> None:
    rows, inventory = rows_of_a_mesh_that_misses()
    add_member(rows, present=present)
    inventory.is_forgotten = lambda record: is_forgotten
    assert bool(rows.changes(every_row=True)[1]) == is_gone


def test_absent_host_is_listed_again_only_on_request_or_when_gossip_drops_it() -> None:
    rows, inventory = rows_of_a_mesh_that_misses(GONE)
    assert len(rows.changes()[0]) == 2
    inventory.version += 1
    assert len(rows.changes()[0]) == 1
    assert len(rows.changes(every_row=True)[0]) == 2
    rows._changed_members.add(GONE)
    found, gone = rows.changes()
    assert (len(found), gone) == (2, set())


def test_gossip_takes_precedence_over_the_inventory() -> None:
    rows, inventory = rows_of_a_mesh_that_misses(GONE)
    rows.changes()
    add_member(rows)
    assert [row["id"] for row in rows.changes(every_row=True)[0] if row["away"]] == [id_text(GONE)]
    inventory.entries.clear()
    inventory.version += 1
    assert rows.changes()[1] == set()


def muted_s(rows: LocalRows, clock) -> int:
    """Returns for how many more seconds a node is muted, rounded up to ten minutes."""
    for waited_s in range(0, 86_400, 600):
        rows.changes()
        if not rows.planned:
            return waited_s
        clock.advance(600)
    raise AssertionError("the mute has no end")


@pytest.mark.parametrize(
    ("state", "maintenance", "work", "seconds"),
    [
        (State.DRAINING, "active", {"drain": (0, None)}, 3600),
        (State.DRAINING, "active", {"drain": (-1800, None)}, 1800),
        (State.DRAINING, "active", {"drain": (0, 7200)}, 7200),
        (State.DRAINING, "active", {"drain": (0, 600)}, 600),
        (State.DRAINING, "active", {"drain": (86_400, None)}, 0),  # the clock was set back
        (State.DRAINING, "active", {"cordon": (0, 7200)}, 3600),  # drained by a job or a failed update
        (State.DRAINING, "maintenance", {"maintenance": (0, None)}, 3600),
        (State.DRAINING, "maintenance", {"drain": (-7200, None), "maintenance": (0, 1200)}, 1200),
        (State.DRAINING, "exiting_maintenance", {"drain": (0, None)}, 3600),
        (State.DRAINING, "drain_failed", {"maintenance": (0, None)}, 0),
        (State.UPDATING, "active", {"drain": (-7200, None)}, 3600),
    ],
)
def test_every_mute_by_planned_work_ends(clock, state, maintenance, work, seconds) -> None:
    rows, _ = rows_of_a_mesh_that_misses()
    local = rows._swim.local
    local.record = SimpleNamespace(id=1, maintenance=maintenance, state=state)
    local.state = state
    now_ms = wall_ms()
    rows._member_rows.planned[1] = {
        op: Planned("ann", now_ms + start_s * 1000, until_ms=end_s and now_ms + end_s * 1000)
        for op, (start_s, end_s) in work.items()
    }
    assert muted_s(rows, clock) == seconds


def test_mute_of_a_drained_host_ends_although_gossip_has_dropped_the_host(clock) -> None:
    rows, inventory = rows_of_a_mesh_that_misses()
    record = SimpleNamespace(id=GONE, maintenance="active", state=State.DRAINING)
    inventory.away = lambda: [SimpleNamespace(id=GONE, row_version=1, record=record)]
    rows._member_rows.planned[GONE] = {"drain": Planned("ann", wall_ms())}
    assert muted_s(rows, clock) == 3600
