"""Tests that quoted output loses its passwords, and keeps its cause."""

import pytest

from agent.alerts.deliver.messages import make_digest
from agent.alerts.records.alert_record import Alert
from agent.checks.heartbeat_runs import with_report
from agent.checks.reports import Runs
from agent.system.home.heartbeat_spool import Report
from agent.text.cause_line import cause_line
from agent.text.passwords import without_passwords
from agent.views.drawing.plain_text import without_signs

LEAKS = (
    "Fatal: unable to open rest:https://backup:s3cr3t-Horse@nas:8000/: refused",
    "pg_dump: error: postgresql://shop:s3cr3t-Horse@db/shop",
    "curl: (22) http://nas:9100/ping/s3cr3t-Horse/fail",
    "borgmatic: pinging http://nas/api/push/s3cr3t-Horse?status=up",
    "GET /v1?api_key=s3cr3t-Horse failed",
    "failed: mysqldump -u root -ps3cr3t-Horse shop",
    "Authorization: Bearer s3cr3t-Horse was refused",
)


@pytest.mark.parametrize("line", LEAKS)
def test_password_in_output_reaches_no_reason_and_no_message(line: str) -> None:
    alert = Alert(id="a", name="job failed", row="1", subject="backup", began_ms=0, text=line, details=[line])
    texts = [make_digest([(alert, "firing")] * count, "lab", 1).text for count in (1, 2)]
    runs = with_report(Runs(), Report(name="b", started_at_ms=0, ended_at_ms=1, status=1, lines=(line,)), 1)
    for text in (*texts, runs.detail, *runs.lines, cause_line([(None, line)])):
        assert "s3cr3t" not in text and "•••" in text and line[:4] in text


@pytest.mark.parametrize(
    "line",
    [
        "invalid token: expired",
        "open /run/secrets/db_password: no such file or directory",
        "/etc/passwd: Permission denied",
        "refresh token: 401 Unauthorized",
        "Basic authentication failed at https://nas:8000/repo",
    ],
)
def test_cause_of_a_failure_stays(line: str) -> None:
    assert without_passwords(line) == line


def test_plain_text_shows_that_a_password_was_masked() -> None:
    assert without_signs(without_passwords("postgres://me:horse@db")) == "postgres://me:***@db"
