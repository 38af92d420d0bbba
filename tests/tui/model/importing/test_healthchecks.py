import json

import pytest

from tests.tui.model.importing.imported import assert_commented_out, checks, imported, values

UUID = "31365bce-8da9-4729-8ff3-aaa71d56b712"
DAILY = {"name": "DB Backup", "slug": "", "grace": 600, "status": "up", "methods": "", "timeout": 86400}


def answer(*rows):
    return imported(json.dumps({"checks": [{**DAILY, **row} for row in rows]}))


def test_period_and_schedule_keep_their_uuid_as_token():
    cron = {"timeout": None, "schedule": "15 5 * * *", "tz": "Europe/Riga"}
    conversion = answer({"uuid": UUID}, {**cron, "ping_url": f"https://hc.example.org/ping/{UUID[:-1]}3"})
    assert checks(conversion.text) == {
        "db-backup": {"heartbeat": "1d", "grace": "10m", "token": "db-backup-ping-fd358"},
        "db-backup-2": {
            "heartbeat": "15 5 * * *",
            "timezone": "Europe/Riga",
            "grace": "10m",
            "token": "db-backup-ping-5f764",
        },
    }
    assert list(values(conversion).values()) == [UUID.encode(), f"{UUID[:-1]}3".encode()]
    remarks = " ".join(conversion.remarks)
    assert UUID[:8] not in conversion.text + remarks and "slug" in remarks and "read-only" not in remarks


def test_answer_to_a_read_only_key_says_that_it_has_no_uuids():
    conversion = answer({"unique_key": "a6c7b0a8a66bed0df66abfdab3c77736861703ee"})
    assert values(conversion) == {"db-backup-ping-83c00": None} and conversion.enabled_count == 1
    assert "read-only API key" in conversion.text and "read-only API key" in conversion.remarks[-1]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ({"status": "paused"}, "paused"),
        ({"schedule": "Mon..Fri 12:00"}, "OnCalendar"),
        ({"filter_http_body": True}, "keyword"),
        ({"schedule": "0 3 * * *", "tz": "Mars/Olympus"}, "unknown time zone"),
    ],
)
def test_job_that_no_heartbeat_equals_is_commented_out(row, reason):
    assert_commented_out(answer(row), reason)
