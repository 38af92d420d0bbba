"""Tests of systemd units on a real host: aliases, conditions, sockets, timers, and the journal."""

from typing import Any

import pytest

from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.waiting import eventually, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

SLEEP = "[Service]\nExecStart=/bin/sleep 1000\n"
UNITS = {
    "mariadb.service": f"{SLEEP}[Install]\nAlias=my.service\n",
    "idle.service": f"[Unit]\nConditionPathExists=/nowhere\n{SLEEP}",
    "echo.service": SLEEP,
    "echo.socket": "[Socket]\nListenStream=127.0.0.1:9009\n",
    "long.service": '[Service]\nType=oneshot\nExecStart=python3 -c "print(5000 * str(7))"\n',
    "flap.service": '[Service]\nRestart=always\nExecStart=sh -c "sleep 3; echo ERROR no database; exit 3"\n',
    "worker.service": "[Service]\nRestart=always\nExecStart=sleep 12\n",
    "typo.service": '[Service]\nRestart=always\nExecStart=sh -c "sleep 0.4; echo ERROR bad setting; exit 2"\n',
    "save.service": '[Unit]\nStartLimitIntervalSec=0\n[Service]\nType=oneshot\nExecStart=sh -c "test ! -e /full"\n',
    # Like Debian's PostgreSQL: systemd ignores the main process's failure, and the stop command fails after a crash.
    "cluster.service": "[Service]\nType=forking\nPIDFile=/run/cluster.pid\n"
    'ExecStart=-sh -c "sleep 1000 & echo $$! >/run/cluster.pid"\n'
    'ExecStop=sh -c "sleep 1; kill $$(cat /run/cluster.pid)"\n',
    "save.timer": "[Timer]\nOnCalendar=*:*:0/2\nAccuracySec=1ms\n[Install]\nWantedBy=timers.target\n",
}
SPEC = """\
[[daemon]]
name = "db"
unit = "my"
[[daemon]]
name = "backup"
unit = "save"
"""


@pytest.fixture(scope="module", autouse=True)
def host(operator: Operator) -> NspawnHost:
    """Returns web-1, deployed, with UNITS on it."""
    (host,) = operator.network.up("web-1")
    for name, text in UNITS.items():
        host.write(f"etc/systemd/system/{name}", text)
    host.output(
        "systemctl daemon-reload && systemctl enable --now mariadb save.timer && systemctl start echo.socket echo long"
    )
    operator.make_mesh("web-1")
    return host


def test_start_stop_and_log_say_what_systemd_knows(operator: Operator) -> None:
    (idle,) = operator.ask("start", "web-1/idle")
    assert "ConditionPathExists=/nowhere is not met on web-1" in idle["reason"]
    (stopped,) = operator.ask("stop", "web-1/echo")
    assert "echo.socket starts it again at the next connection" in stopped["reason"]
    log = operator.qd("logs", "web-1/long").stdout
    assert 5000 * "7" in log
    assert {row["name"] for row in operator.ask("services", "my")} == {"mariadb.service"}
    assert "mariadb" in operator.qd("node", "web-1").stdout


def test_adopted_alias_is_restarted_and_failed_job_is_unhealthy(operator: Operator, host: NspawnHost) -> None:
    operator.apply(SPEC)

    def daemon(name: str) -> dict[str, Any]:
        return next((row for row in operator.ask("daemons") if row["name"] == name), {})

    wait_until(
        lambda: daemon("db").get("state") == daemon("backup").get("state") == "running", "both run", 30
    )
    before = daemon("db")["pid"]
    host.ssh("systemctl kill -s KILL mariadb")
    wait_until(lambda: daemon("db").get("pid") not in (None, before), "the agent started it again", 30)
    wait_until(lambda: "due in" in daemon("backup")["status"], "the next run is named", 60)
    host.ssh("touch /full")
    wait_until(lambda: daemon("backup")["health"] == "unhealthy", "the failed run is noticed", 30)
    assert "exit status 1" in daemon("backup")["reason"]
    host.ssh("rm /full")
    wait_until(lambda: daemon("backup")["health"] == "healthy", "the next run ends well", 30)


def test_failed_unit_marks_its_node_and_leaves_its_state(operator: Operator, host: NspawnHost) -> None:
    host.ssh("systemctl kill -s KILL echo; systemctl start echo; systemctl kill -s SEGV echo")
    wait_until(
        lambda: [row["target"] for row in operator.ask("failures") if row["source"] == "unit"], "listed", 30
    )
    (row,) = [row for row in operator.ask("nodes") if row["name"] == "web-1"]
    assert row["state"] in ("alive", "degraded") and "echo.service failed" in row["reason"]
    assert "echo.service on web-1 has failed: killed by SIGSEGV" in operator.qd("doctor").stdout


def test_unit_that_systemd_restarts_at_once_is_listed_only_if_it_crashed(
    operator: Operator, host: NspawnHost
) -> None:
    host.ssh("systemctl start worker flap")
    row = wait_until(
        lambda: next(
            (r for r in operator.ask("services") if (r["name"], r["state"]) == ("flap.service", "running")),
            None,
        ),
        "it is listed while it runs",
        30,
    )
    assert row["reason"] == "restarted after a crash: exit status 3: ERROR no database"
    wait_until(lambda: "flap.service" in [row["target"] for row in operator.ask("failures")], "a failure", 30)

    # If systemd is slow, the agent responds with its previous list, which lacks the worker.
    @eventually
    def _() -> None:
        restarted = [row for row in operator.ask("services", "worker") if row["restarts"]]
        assert [(row["state"], row["reason"]) for row in restarted] == [("running", None)]

    host.ssh("systemctl stop worker flap")


def test_start_of_unit_that_crashes_within_a_second_fails(operator: Operator) -> None:
    (started,) = operator.ask("start", "web-1/typo")
    assert "typo.service did not start: exit status 2: ERROR bad setting" in started["reason"]


def test_units_of_a_login_or_one_run_do_not_count_as_starting_with_the_host(
    operator: Operator, host: NspawnHost
) -> None:
    host.output("systemd-run --unit once sleep 1000")
    wait_until(
        lambda: operator.qd("services", "unit:once").returncode == 0, "the agent has read the new unit"
    )
    enabled = {row["name"]: row["enabled"] for row in operator.ask("services", "web-1", "--all")}
    for name in ("user@1000", "user-runtime-dir@1000", "once"):
        assert enabled[f"{name}.service"] is False, name
    for name in ("ssh", "dbus", "systemd-journald", "systemd-logind"):
        assert enabled[f"{name}.service"] is True, name


def test_host_entry_ignores_a_failed_unit_until_it_is_removed(operator: Operator, host: NspawnHost) -> None:
    def failing() -> list[bool]:
        return [row["failing"] for row in operator.ask("services", "noisy")]

    host.write("etc/systemd/system/noisy.service", "[Service]\nExecStart=/bin/false\n")
    host.ssh("systemctl daemon-reload; systemctl start noisy")
    operator.apply('[[host]]\nignore_services = ["noisy"]\n')
    wait_until(lambda: failing() == [False], "the unit is ignored", 60)
    operator.apply("host = []\n")
    wait_until(lambda: failing() == [True], "the unit is failing", 60)
    assert "ignore_services" in operator.output("qd config web-1")


def test_adopted_unit_whose_stop_command_fails_after_a_crash_is_restarted_but_not_after_a_stop(
    operator: Operator, host: NspawnHost
) -> None:
    operator.apply('[[daemon]]\nname = "cluster"\nunit = "cluster"\n')

    def cluster() -> dict[str, Any]:
        return next((row for row in operator.ask("daemons") if row["name"] == "cluster"), {})

    before = wait_until(lambda: cluster().get("pid"), "the agent has started the unit", 30)
    wait_until(lambda: cluster()["state"] == "running", "the unit runs", 30)
    host.output(f"kill -SEGV {before}")
    wait_until(lambda: cluster().get("pid") not in (None, before), "the agent has restarted the unit", 60)
    wait_until(lambda: cluster()["state"] == "running", "the unit runs again", 30)
    assert "killed by SIGSEGV" in operator.qd("failures").stdout

    host.output("systemctl stop cluster")
    wait_until(lambda: "stopped on its host" in cluster()["reason"], "the stop is accepted", 30)
