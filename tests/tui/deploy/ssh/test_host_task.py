"""Tests the result row and exit status of one host."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.errors import LocalError, Unreachable
from tui.deploy.ssh import host_task
from tui.deploy.ssh.host_task import HostTask, host_tasks
from tui.deploy.ssh.ssh_login import HostError
from tui.exit_codes import FAILED, NOT_AUTHORISED, UNREACHABLE


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (HostError("no", login=True, unreachable=True), NOT_AUTHORISED),
        (LocalError("no"), FAILED),
        (Unreachable("no"), UNREACHABLE),
    ],
)
def test_failure_is_recorded_and_printed(
    error: Exception, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(host_task, "time", Mock(monotonic=lambda: 3.5))
    task = HostTask("ops@domain@web", step="copy", began=2)
    assert asyncio.run(task.guarded(AsyncMock(side_effect=error)())) is None
    assert task.status == status
    assert [task.row[key] for key in ("result", "step", "reason", "took_ms")] == [
        "failed",
        "copy",
        "no",
        1500,
    ]
    assert task.row["host"] == "web" and "web: failed to copy the software" in capsys.readouterr().err


def test_hosts_keep_their_order_without_duplicates() -> None:
    assert [task.to for task in host_tasks(["web", "db", "web"])] == ["web", "db"]
