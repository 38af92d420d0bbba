"""The dates and the output of `qd check --since`."""

import time
from collections.abc import Iterator
from datetime import date

import pytest

from agent.protocol.lists.checks import CheckHistory, ListedCheck, Period
from agent.protocol.lists.listing import Listing
from agent.views.drawing.spans import line_text
from discovery.time_units import DAY_MS, HOUR_MS
from tui.cli.commands.alerting.check_uptime import DateRange, parse_range, uptime_output
from tui.exit_codes import Fail
from tui.model.alerting.uptime_report import start_ms
from tui.model.user_input.time_input import parse_utc_date

MARCH = DateRange(date(2026, 3, 1), date(2026, 3, 31))


@pytest.fixture(params=["UTC0", "EAST-13", "WEST+11"])
def any_zone(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield
    time.tzset()


def test_date_names_the_same_day_in_every_zone(any_zone: None) -> None:
    now_ms = start_ms(date(2026, 3, 10)) + 20 * HOUR_MS
    local_today = time.strftime("%Y-%m-%d", time.localtime(now_ms / 1000))
    days = {
        "2026-03-01": 1,
        "today": 10,
        "yesterday": 9,
        "7d": 3,
        "2026-03-05T01:00+02:00": 4,
        local_today: 10,
    }
    for text, day in days.items():
        assert parse_utc_date(text, now_ms) == date(2026, 3, day)


@pytest.mark.parametrize(
    ("since", "until", "message"),
    [
        *((text, None, "not a valid date") for text in ("", "soon", "2026-02-30", "0001-01-01", "9" * 5000)),
        ("2020-01-01", "9999-12-31T23:59-12:00", "--until .* not a valid date"),
        ("9999-12-31", None, "in the future"),
        ("2020-01-02", "2020-01-01", "swap them"),
        (None, "2020-01-01", "needs --since"),
    ],
    ids=lambda value: str(value)[:24],
)
def test_bad_period_is_refused(since: str | None, until: str | None, message: str) -> None:
    with pytest.raises(Fail, match=message):
        parse_range(since, until)


def listing(history: CheckHistory | None) -> Listing[ListedCheck]:
    return Listing([ListedCheck(name="shop", kind="http", target="", state="up", uptime=1, history=history)])


def test_page_has_the_outages_and_gaps_of_the_period_but_not_the_future() -> None:
    hours = {0: (0, 24), 3: (24, 0), 4: (21, 3), 5: (23, 0), 6: (23, 0), 8: (6, 0)}
    days = [
        Period(MARCH.since_ms + (day - 1) * DAY_MS, up * HOUR_MS, 0, down * HOUR_MS, None)
        for day, (up, down) in hours.items()
    ]
    row, page = uptime_output(listing(CheckHistory([], days, [], days[-1].at_ms + 6 * HOUR_MS)), MARCH, 80)
    assert row["uptime"] == 0.97
    assert [" ".join(line_text(line).split()) for line in page if line] == [
        "shop 2026-03-01 to 2026-03-08 (UTC)",
        "uptime 97.00% in 4 days 4 h",
        "down 3 h",
        "2026-03-04: 3 h",
        "no data 3 days 2 h, excluded from uptime",
        "2026-03-01 to 2026-03-02: all day",
        "2026-03-05 to 2026-03-06: 2 h",
        "2026-03-07: all day",
    ]


def test_period_without_data_has_no_uptime_and_a_missing_history_is_an_error() -> None:
    later_ms = MARCH.since_ms + 500 * DAY_MS
    history = CheckHistory([], [Period(later_ms, 1, 0, 0, None)], [], later_ms)
    row, page = uptime_output(listing(history), MARCH, 80)
    assert (row["uptime"], row["period"]["no_data_ms"]) == (None, 31 * DAY_MS)
    assert "kept for 400 days" in line_text(page[-1])
    with pytest.raises(Fail, match="no host that stores its history responds"):
        uptime_output(listing(None), MARCH, 80)
