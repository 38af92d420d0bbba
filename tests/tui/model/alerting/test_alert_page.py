"""The page of `qd alerts show` and of the console's alert dialog."""

import pytest

from agent.protocol.lists.alerts import ALERTS
from agent.text.formatting import date
from agent.text.safe_text import width
from agent.views.drawing.spans import line_text
from agent.views.lists.alerts import AlertRow
from tui.model.alerting.alert_page import NO_DECISIONS, alert_page

AT_MS = 1_767_089_000_000
UNTIL_MS = AT_MS + 900_000
ROW = {
    "id": "k3f9a2",
    "name": "disk full",
    "mesh": "alpha",
    "node": "db",
    "state": "firing",
    "since_ms": 5_000,
}


def page(cells: int = 200, **fields: object) -> list[str]:
    return [line_text(line) for line in alert_page(AlertRow(ROW | fields, 0.0), 0.0, cells)]


@pytest.mark.parametrize(
    ("decision", "text"),
    [
        ({"decision": "sent", "at_ms": AT_MS}, f"sent      at {date(AT_MS)} (why)"),
        (
            {"decision": "sent", "at_ms": AT_MS, "held_until": "it ends", "until_ms": UNTIL_MS},
            f"sent      at {date(AT_MS)} (why, until {date(UNTIL_MS)})",
        ),
        (
            {"decision": "held", "held_until": "it ends", "until_ms": UNTIL_MS},
            f"held      until {date(UNTIL_MS)} (why)",
        ),
        ({"decision": "held", "held_until": "it ends"}, "held      until it ends (why)"),
        ({"decision": "left_out"}, "left out  why"),
        ({"decision": "newer"}, "newer     why"),
    ],
)
def test_contact_has_its_decision_time_and_reason(decision: dict[str, object], text: str) -> None:
    assert page(decisions=[{"to": "boss", "reason": "why", **decision}])[-1] == f"boss  {text}"


def test_row_without_decisions_says_so_and_keeps_the_hold_of_the_list() -> None:
    lines = page(reason="silenced", held_until="the silence ends")
    assert lines[-1] == NO_DECISIONS
    assert "Held until  the silence ends" in lines and "TIMELINE" not in lines


def test_mesh_without_contacts_is_told_how_to_add_one() -> None:
    assert "qd contacts add" in page(decisions=[])[-1]


@pytest.mark.parametrize("cells", [40, 74])
def test_long_and_hostile_texts_fit_and_are_clean(cells: int) -> None:
    decision = {"to": "json://" + "x" * 90, "decision": "left_out", "reason": "word \x1b[2J" * 30}
    lines = page(cells, decisions=[decision], timeline=[{"at_ms": AT_MS, "text": "\x1b[2Jfired " * 20}])
    assert max(map(width, lines)) <= cells and "\x1b" not in "".join(lines)


def test_observer_gets_the_page_without_the_quoted_command() -> None:
    quoting = ROW | {"quotes": True, "subject": "backup --key x", "text": "backup --key x failed"}
    [row] = ALERTS.for_role([quoting], "observe")
    text = "\n".join(page(**row))
    assert "disk full" in text and "backup" not in text and "None" not in text
