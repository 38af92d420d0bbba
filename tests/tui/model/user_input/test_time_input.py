"""Tests of times that people type to find a place in a log."""

from datetime import UTC, datetime

import pytest

from tui.model.user_input.time_input import parse_start_ms, parse_time_ms

NOW = datetime(2026, 3, 2, 0, 10, 30)


@pytest.mark.parametrize(
    ("text", "at"),
    [
        ("0:05", datetime(2026, 3, 2, 0, 5)),
        ("00:05:07", datetime(2026, 3, 2, 0, 5, 7)),
        ("23:50", datetime(2026, 3, 1, 23, 50)),
        ("5m", datetime(2026, 3, 2, 0, 5, 30)),
        ("-30s", datetime(2026, 3, 2, 0, 10)),
        ("1h ago", datetime(2026, 3, 1, 23, 10, 30)),
        ("02-27 08:30", datetime(2026, 2, 27, 8, 30)),
        ("12-31 08:30", datetime(2025, 12, 31, 8, 30)),
        ("2024-02-29 08:30", datetime(2024, 2, 29, 8, 30)),
        ("2024-02-29", datetime(2024, 2, 29)),
        ("2024-02-29T08:30:05", datetime(2024, 2, 29, 8, 30, 5)),
        ("2024-02-29T08:30:05Z", datetime(2024, 2, 29, 8, 30, 5, tzinfo=UTC)),
        ("now", NOW),
        ("today", datetime(2026, 3, 2)),
        ("yesterday", datetime(2026, 3, 1)),
        ("10 min ago", datetime(2026, 3, 2, 0, 0, 30)),
        ("2 hours ago", datetime(2026, 3, 1, 22, 10, 30)),
    ],
)
def test_typed_time_is_the_latest_such_time(text: str, at: datetime) -> None:
    assert parse_time_ms(text, NOW.timestamp() * 1000) == at.timestamp() * 1000


@pytest.mark.parametrize(
    "text", ["", "noon", "25:00", "12:61", "02-30 08:00", "::", "9" * 40, "2 months ago"]
)
def test_invalid_time_is_none(text: str) -> None:
    assert parse_time_ms(text, NOW.timestamp() * 1000) is None


@pytest.mark.parametrize(
    ("text", "at"),
    [
        ("02:00", datetime(2026, 3, 2, 2)),
        ("0:05", datetime(2026, 3, 3, 0, 5)),
        ("00:10", NOW),
        ("03-01 02:00", datetime(2027, 3, 1, 2)),
        ("2026-03-05 02:00", datetime(2026, 3, 5, 2)),
        ("2026-03-05", datetime(2026, 3, 5)),
        ("3h", datetime(2026, 3, 2, 3, 10, 30)),
    ],
)
def test_start_is_the_next_occurrence(text: str, at: datetime) -> None:
    assert parse_start_ms(text, NOW.timestamp() * 1000) == at.timestamp() * 1000


@pytest.mark.parametrize("text", ["", "2", "0200", "25:00", "soon", "-1h", "2026-03-01 02:00", "2030-01-01"])
def test_invalid_past_or_distant_start_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="use"):
        parse_start_ms(text, NOW.timestamp() * 1000)
