"""Tests of decoding an event."""

import math

import pytest

from agent.system.runtime.event import blank_event
from agent.views.events.event_fields import EventFields


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("ops", "ops"),
        (["a", "b\x1b"], "a, b"),
        (("a", 7), "a, 7"),
        (0, "0"),
        (None, ""),
        ("o\nps\u202e", "o ps"),
    ],
)
def test_text_field_of_any_type_becomes_clean_text(value: object, text: str) -> None:
    event = EventFields.decode({"by": value, "from": value, "id": value, "theirs": value})
    assert (event.by, event.from_, event.node_id, event.theirs) == (text, text, text, text)


@pytest.mark.parametrize("invalid", [math.nan, math.inf, True, "soon", [1]])
def test_invalid_numbers_leave_the_other_fields(invalid: object) -> None:
    event = EventFields.decode({"kind": "check.down", "at_ms": invalid, "count": invalid, "status": invalid})
    assert (event.kind, event.at_ms, event.count, event.status) == ("check.down", None, 1, None)


def test_decoded_event_keeps_the_received_one_unchanged() -> None:
    received = {**blank_event(5, "node.changed"), "by": ["a\x1b"], "of_a_later_version": 1}
    original = dict(received)
    event = EventFields.decode(received)
    assert event.data == original
    assert EventFields.decode(event) is event
