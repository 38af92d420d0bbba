"""Tests of how a recorded command ended."""

import pytest

from agent.exec.remote_command import CommandExit
from agent.exec.running_commands import describe_exit
from agent.views.events.command_outcome import CommandOutcome
from agent.views.lists.audit import AuditRow, json_status
from tui.cli.commands.monitor.audit import audit_table


@pytest.mark.parametrize(
    ("ending", "status", "failure"),
    [
        (CommandExit(0, False, 0), 0, ""),
        (CommandExit(100, False, 0), 100, "exit 100"),
        (CommandExit(143, True, 0), None, "timed out"),
        (CommandExit(None, False, 0), None, ""),
    ],
)
def test_outcome_is_read_from_the_record_of_the_target(
    ending: CommandExit, status: int | None, failure: str
) -> None:
    _, _, code = describe_exit(ending, abandoned=False)
    record = {"reason": "other words: exit 7", "code": code, "status": None if code else ending.status}
    run, copy = {**record, "op": "run"}, {**record, "op": "copy"}
    assert (json_status(run), json_status(copy)) == (status, None)
    ran, copied = CommandOutcome.decode(run), CommandOutcome.decode(copy)
    assert (ran.exit_status, ran.failure_text) == (status, failure)
    assert (copied.exit_status, copied.failure_text) == (None, "")


def test_failed_command_is_trouble_in_the_audit() -> None:
    row = AuditRow({"op": "run", "result": "done", "status": 1, "verified": True}, 0.0)
    assert (row.fields.outcome, row.fields.result) == ("exit 1", "done")
    assert (row.needs_attention, row.role) == (True, "hot")
    assert "exit 1 " in audit_table([row.data]).replace("  ", " ")
    fine = AuditRow({"op": "run", "result": "done", "status": 0, "verified": True}, 0.0)
    assert (fine.fields.outcome, fine.needs_attention) == ("done", False)
    assert row.weight < fine.weight


@pytest.mark.parametrize(
    ("op", "affects", "code", "shown"),
    [
        ("restart", "web-2/nginx", "failed", ["web-2/nginx", "ann", "failed"]),
        ("job", "web-1", "role", ["web-1", "ann", "refused"]),
        ("apply", None, "role", ["mesh", "ann", "refused"]),
        ("kill", None, "role", ["web-2", "ann", "refused"]),
    ],
)
def test_audit_shows_people_what_was_affected_and_scripts_the_receiver(op, affects, code, shown) -> None:
    row = {
        "op": op,
        "target": "web-2",
        "affects": affects,
        "operator": "ann",
        "result": "refused",
        "code": code,
    }
    assert audit_table([row], for_people=True).splitlines()[1].split()[2:5] == shown
    assert audit_table([row]).splitlines()[1].split()[2:5] == ["web-2", "ann", "refused"]
