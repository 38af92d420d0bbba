"""Verdicts on drives, from the output of smartctl."""

import contextlib
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.hardware.drive_reports import (
    Unreadable,
    drive_from_report,
    evaluate_drive,
    parse_report,
    with_history,
)
from agent.host.hardware.readings import Drive
from discovery.time_units import DAY_MS
from tests.agent.host.hardware.fake_host import ata

PASSED = {"smart_status": {"passed": True}}
NVME = "nvme_smart_health_information_log"


def drive(report: object, at_ms: int = 1, earlier: Drive | None = None) -> Drive:
    return with_history(
        drive_from_report("/dev/sda", parse_report(json.dumps(report).encode()), at_ms), earlier
    )


def attribute(number: int, name: str, value: int, text: str) -> dict[str, Any]:
    return PASSED | {
        "ata_smart_attributes": {
            "table": [{"id": number, "name": name, "raw": {"value": value, "string": text}}]
        }
    }


@pytest.mark.parametrize(
    ("report", "state", "reason"),
    [
        (ata(), "ok", None),
        (ata(1200), "ok", "1,200 replaced sectors"),
        (ata(1200, passed=False), "failing", "the drive itself reports a failure; 1,200 replaced sectors"),
        (
            PASSED | {NVME: {"media_errors": 1, "percentage_used": 4}},
            "ok",
            "1 media error; 4 % of its rated life used",
        ),
        (
            {"smart_status": {"passed": False}, NVME: {"critical_warning": 8}},
            "failing",
            "the drive itself reports a failure; it has become read-only",
        ),
        (
            {"smart_status": {"passed": False}, NVME: {"critical_warning": 2}},
            "warning",
            "its temperature is beyond its limit",
        ),
        (
            {"smart_status": {"passed": False}, NVME: {"critical_warning": 6}},
            "failing",
            "the drive itself reports a failure; its temperature is beyond its limit; it is no longer reliable",
        ),
        (
            {"smart_status": {"passed": False}, NVME: {"critical_warning": 4, "percentage_used": 104}},
            "warning",
            "it is past its rated writes; 104 % of its rated life used",
        ),
        (attribute(197, "Current_Pending_Sector", 600, "600"), "warning", "600 pending sectors"),
        (
            PASSED
            | {"ata_smart_attributes": {"table": [{"id": 177, "name": "Wear_Leveling_Count", "value": 88}]}},
            "ok",
            "12 % of its rated life used",
        ),
        (PASSED | {"scsi_grown_defect_list": 9}, "ok", "9 grown defects"),
        (attribute(5, "Reallocated_Sector_Ct", 8_589_934_592_000, "0 (2000 0)"), "ok", None),
        (attribute(197, "Bogus_Current_Pend_Sect", 1, "1"), "ok", None),
    ],
)
def test_drive_is_judged_by_its_own_verdict_and_its_counts_are_shown(
    report: object, state: str, reason: str | None
) -> None:
    device = evaluate_drive(drive(report), 1)
    assert (device.state, device.reason) == (state, reason)


def test_drive_without_a_verdict_is_unknown() -> None:
    assert evaluate_drive(drive(ata(passed=None)), 1).state == "unknown"


def test_count_that_grew_is_failing_for_a_day_after_its_last_growth() -> None:
    grown = drive(ata(9), 3000, drive(ata(8), 2000, drive(ata(5), 1000)))
    same = drive(ata(9), DAY_MS, grown)
    assert evaluate_drive(same, DAY_MS + 2999).reason == "replaced sectors grew from 5 to 9 within 24 h"
    assert [evaluate_drive(same, DAY_MS + ms).state for ms in (2999, 3000)] == ["failing", "ok"]
    assert evaluate_drive(same, 2 * DAY_MS).lapse == "no new errors for a day"


def test_unreadable_sectors_that_grew_are_failing_until_they_are_gone() -> None:
    found, states = None, []
    for day, count in enumerate((0, 600, 600, 8, 0, 0)):
        found = drive(
            attribute(197, "Current_Pending_Sector", count, str(count)), 1 + 2 * day * DAY_MS, found
        )
        states.append(evaluate_drive(found, found.at_ms).state)
    assert states == ["ok", "failing", "failing", "failing", "ok", "ok"]


def test_count_that_falls_back_is_no_growth() -> None:
    assert evaluate_drive(drive(ata(0), 3, drive(ata(1), 2, drive(ata(0)))), 3).state == "ok"


@given(
    st.sampled_from(sorted({*ata(), NVME, "smartctl", "devices"})),
    st.recursive(st.none() | st.integers() | st.text(), st.lists),
)
def test_odd_value_gives_a_verdict_or_is_unreadable(key: str, value: object) -> None:
    with contextlib.suppress(Unreadable):
        assert evaluate_drive(drive(ata() | {key: value}), 1).state == "ok"
