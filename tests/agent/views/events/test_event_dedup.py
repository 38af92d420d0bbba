"""Events of several tellers: each once, in the order of time."""

from typing import Any

from agent.views.events.event_dedup import SeenLines
from agent.views.events.event_rows import RecentEvents


def event(kind: str, at_s: float, node: str = "web", **more: Any) -> dict[str, Any]:
    return {"kind": kind, "at_ms": 1_000_000 + round(at_s * 1000), "node": node, "id": node, **more}


def reported(log: RecentEvents) -> list[tuple[str, float]]:
    return [(item.fields.kind, ((item.at_ms or 0) - 1_000_000) / 1000) for item in log.items]


def test_events_of_another_agent_are_added_once_in_order() -> None:
    log = RecentEvents()
    log.replace([event("node.changed", 1, to="dead"), event("daemon.crashed", 2, daemon="x")])
    log.extend([event("node.changed", 20, to="alive")])
    log.replace(
        [
            event("node.changed", 1.2, to="dead"),  # the same death, as the other agent saw it
            event("daemon.crashed", 2, daemon="x"),
            event("daemon.crashed", 5, daemon="x"),  # only the other one was there
            event("node.changed", 20.1, to="alive"),
        ]
    )
    assert reported(log) == [
        ("node.changed", 1),
        ("daemon.crashed", 2),
        ("daemon.crashed", 5),
        ("node.changed", 20),
    ]


def test_events_of_a_flapping_node_are_all_kept() -> None:
    log = RecentEvents()
    flaps = [event("node.changed", at, to="dead" if at % 2 else "alive") for at in range(1, 7)]
    log.replace(flaps)
    assert len(log.items) == 6
    log.replace([{**flap, "at_ms": flap["at_ms"] + 30} for flap in flaps])
    assert len(log.items) == 6


def test_late_event_is_sorted_in_within_the_limit() -> None:
    log = RecentEvents(capacity=3)
    log.extend([event("a", 1), event("b", 3), event("c", 5)])
    log.extend([event("late", 4), event("too.late", 2)])
    assert [item.fields.kind for item in log.items] == ["b", "late", "c"]


def test_new_line_with_an_earlier_time_is_no_repeat() -> None:
    seen = SeenLines()
    for at_ms in (1000, 2000, 3400):
        seen.add(at_ms, "old")
    seen.restart()
    lines = [
        (500, "before the first"),
        (2000, "old"),
        (3400, "old"),
        (3000, "from a file with whole seconds"),
    ]
    assert [seen.add(*line) for line in lines] == [False, False, False, True]
