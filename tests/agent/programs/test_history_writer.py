"""History writer: stores loads, daemon states and failures of a node once each."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.chain.journal.load_rollup import ROLLUP_KIND, parse_rollup
from agent.chain.journal.postmortem import DAEMON_KIND
from agent.chain.record import DISPATCHED, Record
from agent.programs import history_writer
from agent.programs.history_writer import HistoryWriter
from agent.programs.reconciler.snapshot import SnapshotBuilder
from agent.protocol.failure_record import FailureRecord
from agent.protocol.host_metrics import metric_fields
from discovery.member import Vitals
from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS
from tests.agent.programs.reconciler.simulated_node import SimulatedNode


class RecordedHistory:
    """A history writer with a fake journal. `records`: kind and body of each record. `stored`: records of an earlier
    process."""

    def __init__(self, stored: Sequence[Record] = ()) -> None:
        self.records: list[tuple[str, Any]] = []
        journal = SimpleNamespace(
            append=lambda kind, body, *more, at_ms: self.records.append((kind, body)),
            iter_tail=lambda count: list(stored),
        )
        self.writer = HistoryWriter(cast(Any, journal), counts=lambda: (1, 2), pid_of=lambda daemon: 7)


def test_load_is_stored_once_a_minute_and_once_before_a_state_change() -> None:
    history = RecordedHistory()
    for cpu in (100, 200, 300):
        history.writer.record_vitals(Vitals(cpu, None, 10))
    history.writer.store_vitals()
    history.writer.store_vitals()
    assert [(body["cpu"], body["mem"], body["running"]) for _, body in history.records] == [
        (0.1, None, 1),
        (0.3, None, 1),
    ]


def test_stored_load_has_the_fullest_disk_and_the_mean_traffic_of_its_minute() -> None:
    history = RecordedHistory()
    for sent in (0, 9000, None, 0, 0):
        history.writer.record_vitals(Vitals(disk=10, fullest_disk=950, net_out_bytes_s=sent))
    history.writer.store_vitals()
    body = history.records[-1][1]
    assert body["disk"] == 0.95 and metric_fields(body["figures"])["net_out_bytes_s"] == 3000


@pytest.mark.slow
def test_hourly_load_has_no_gap_after_a_clock_jump_and_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    records: list[Record] = []
    start_ms = now_ms = 20_000 * DAY_MS

    def append(kind: str, body: Any, at_ms: int) -> None:
        records.append(
            Record(id=1, kind=kind, emitted_at_ms=at_ms, disposition=DISPATCHED, prev=bytes(32), body=body)
        )

    def run_agent(duration_ms: int, *, has_jumped: bool) -> None:
        nonlocal now_ms
        monkeypatch.setattr(history_writer.CLOCK, "has_just_jumped", lambda: has_jumped)
        journal = SimpleNamespace(append=append, iter_tail=lambda count: records[-count:])
        writer = HistoryWriter(cast(Any, journal), counts=lambda: (0, 0), pid_of=lambda daemon: None)
        for _ in range(duration_ms // MINUTE_MS):
            writer.record_vitals(Vitals(500))
            writer.store_vitals()
            now_ms += MINUTE_MS

    monkeypatch.setattr(history_writer, "wall_ms", lambda: now_ms)
    run_agent(DAY_MS, has_jumped=False)
    run_agent(7 * DAY_MS, has_jumped=True)
    assert ROLLUP_KIND in {record.kind for record in records[-120:]}, "readers search only the last hours"
    run_agent(HOUR_MS, has_jumped=False)
    rollup = parse_rollup([record for record in records if record.kind == ROLLUP_KIND][-1].body)
    assert rollup is not None and rollup.from_ms == start_ms and rollup.in_hours == b"\xff" * 8 * 24


def test_daemon_is_stored_only_when_its_state_changed() -> None:
    history, node = RecordedHistory(), SimulatedNode()
    builder = SnapshotBuilder(node.state)
    for signal in ("started", "saturation", "crashed"):
        node.at(node.now_ms + 1000).signal("web", signal)
        history.writer.record_daemons(builder.build(), complete=True)
    assert [(body["name"], body["state"], body["pid"]) for _, body in history.records] == [
        ("web", "running", 7),
        ("web", builder.last.daemons["web"].state, 7),
    ]


def test_daemon_that_left_the_node_is_stored_as_gone_also_after_a_restart() -> None:
    history, node = RecordedHistory(), SimulatedNode()
    builder = SnapshotBuilder(node.state)
    node.want("ghost").signal("ghost", "started").want("ghost", "stop")
    history.writer.record_daemons(builder.build(), complete=True)
    node.signal("ghost", "exited_cleanly").want("ghost", "none")
    history.writer.record_daemons(builder.build(), complete=True)
    assert [body["state"] for _, body in history.records] == ["running", "gone"]

    body = {"name": "ghost", "state": "stopping"}
    left = Record(id=1, kind=DAEMON_KIND, emitted_at_ms=1, disposition=DISPATCHED, prev=bytes(32), body=body)
    after = RecordedHistory([left])
    after.writer.record_daemons(builder.build(), complete=False)
    assert after.records == []
    for _ in range(2):
        after.writer.record_daemons(builder.build(), complete=True)
    assert after.records == [(DAEMON_KIND, {"name": "ghost", "state": "gone"})]


def test_failures_are_stored_once_each_without_those_of_actions() -> None:
    history = RecordedHistory()
    ring = [
        FailureRecord(0, source, "x", source, "why", None, None) for source in ("probe", "action", "loop")
    ]
    history.writer.record_failures(ring[:2])
    history.writer.record_failures(ring)
    history.writer.record_failures(ring)
    assert [kind for kind, _ in history.records] == ["failure.probe", "failure.loop"]
