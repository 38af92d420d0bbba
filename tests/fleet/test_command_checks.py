"""A command check through real agents and `qd`."""

import os
import pwd
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.checks import CHECKS
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.fleet.test_metrics import fetch
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

ALERTS = """
[[alert]]
name = "check failed"
to = ["{url}"]

[[alert]]
name = "not watched"
for = "1s"
to = ["{url}"]
"""
CHECK = """
[[check]]
name = "queue"
command = ["sh", "-c", "echo 'MAILQ 7 | n=7'; exit $(tail -n 1 {file})"]
on = "node=a,b"
user = "{user}"
every = "2s"
timeout = "1m"
"""


def test_command_check_alerts_per_host_and_keeps_its_history(fleet: Fleet, tmp_path: Path) -> None:
    agent, _ = fleet.boot("a", "b", flags=("--metrics", "0"))
    status_file = tmp_path / "status"
    check = CHECK.format(file=status_file, user=pwd.getpwuid(os.geteuid()).pw_name)

    def exit_with(status: int) -> None:
        with status_file.open("a") as file:
            file.write(f"{status}\n")

    def apply(checks: str) -> None:
        (tmp_path / "spec.toml").write_text(ALERTS.format(url=receiver.url) + checks)
        done = fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes")
        assert done.returncode == 0, done.stderr

    def rows() -> list[dict[str, Any]]:
        return fleet.ask(agent, lambda client: client.fetch(CHECKS)).wire_form().rows

    def wait_for(*states: str) -> None:
        wait_until(lambda: tuple(row["state"] for row in rows()) == states, f"the states {states}")

    with AlertReceiver() as receiver:
        exit_with(1)
        apply(check)
        wait_for("warning")
        status = fleet.qd("status")
        assert status.returncode == 1 and "MAILQ 7" in status.stdout and "n=7" not in status.stdout
        page = fetch(agent.wait("metrics.ready")["addr"], "/")
        assert "queue" in page and "MAILQ" not in page

        exit_with(3)
        for host in "ab":
            assert "MAILQ 7" in receiver.wait(f"check queue on {host} is not watched")["message"]
        exit_with(2)
        for host in "ab":
            receiver.wait(f"check queue on {host} is watched again", "over")
            assert "MAILQ 7" in receiver.wait(f"queue on {host} is down")["message"]

        apply(check + "enabled = false\n")
        for host in "ab":
            receiver.wait(f"queue on {host} is no longer watched", "over")
        apply("")
        wait_for()
        exit_with(0)
        apply(check)
        wait_for("up")
        assert rows()[0]["uptime"] < 1
        assert "% in 30 days" not in fleet.qd("check", "queue").stdout
