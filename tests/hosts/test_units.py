"""Tests of systemd units on a real host: aliases, conditions, sockets, timers, and the journal."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.fleet.harness import wait_for
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost, need_hosts
from tests.hosts.test_deploy import Operator

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

SLEEP = "[Service]\nExecStart=/bin/sleep 1000\n"
UNITS = {
    "mariadb.service": f"{SLEEP}[Install]\nAlias=my.service\n",
    "idle.service": f"[Unit]\nConditionPathExists=/nowhere\n{SLEEP}",
    "echo.service": SLEEP,
    "echo.socket": "[Socket]\nListenStream=127.0.0.1:9009\n",
    "long.service": '[Service]\nType=oneshot\nExecStart=python3 -c "print(5000 * str(7))"\n',
    "flap.service": '[Service]\nRestart=always\nExecStart=sh -c "sleep 3; echo ERROR no database; exit 3"\n',
    "worker.service": "[Service]\nRestart=always\nExecStart=sleep 3\n",
    "typo.service": '[Service]\nRestart=always\nExecStart=sh -c "sleep 0.4; echo ERROR bad setting; exit 2"\n',
    "save.service": '[Service]\nType=oneshot\nExecStart=sh -c "test ! -e /full"\n',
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


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    """Returns an operator who has deployed web-1, with UNITS on it."""
    need_hosts()
    with HostNetwork(tmp_path_factory.mktemp("hosts")) as network:
        (host,) = network.up("web-1")
        for name, text in UNITS.items():
            (host.root / "etc/systemd/system" / name).write_text(text)
        done = host.ssh(
            "systemctl daemon-reload && systemctl enable --now mariadb save.timer && systemctl start echo.socket echo long"
        )
        assert done.returncode == 0, done.stderr
        found = Operator(network, network.folder / "operator")
        assert {row["result"] for row in found.deploy(f"root@{host.addr}", "--mesh", "lab")} == {"done"}
        yield found
        found.end()


@pytest.fixture(scope="module")
def host(operator: Operator) -> NspawnHost:
    return operator.network.machines[0]


def ask(operator: Operator, *words: str) -> Any:
    done = operator.network.qd(*words, "--json", home=operator.home)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def test_start_stop_and_log_say_what_systemd_knows(operator: Operator) -> None:
    (idle,) = ask(operator, "start", "web-1/idle")
    assert "ConditionPathExists=/nowhere does not hold on web-1" in idle["reason"]
    (stopped,) = ask(operator, "stop", "web-1/echo")
    assert "echo.socket starts it again at the next connection" in stopped["reason"]
    log = operator.network.qd("logs", "web-1/long", home=operator.home).stdout
    assert 5000 * "7" in log
    assert {row["name"] for row in ask(operator, "services", "my")} == {"mariadb.service"}


def test_adopted_alias_is_restarted_and_failed_job_is_unhealthy(operator: Operator, host: NspawnHost) -> None:
    spec = operator.network.folder / "spec.toml"
    spec.write_text(SPEC)
    done = operator.network.qd("apply", str(spec), "--yes", home=operator.home)
    assert done.returncode == 0, done.stderr

    def daemon(name: str) -> dict[str, Any]:
        return next((row for row in ask(operator, "daemons") if row["name"] == name), {})

    wait_for(lambda: daemon("db").get("state") == daemon("backup").get("state") == "running", "both run", 30)
    before = daemon("db")["pid"]
    host.ssh("systemctl kill -s KILL mariadb")
    wait_for(lambda: daemon("db").get("pid") not in (None, before), "the agent started it again", 30)
    assert "due in" in daemon("backup")["status"]
    host.ssh("touch /full")
    wait_for(lambda: daemon("backup")["health"] == "unhealthy", "the failed run is noticed", 30)
    assert "exit status 1" in daemon("backup")["reason"]
    host.ssh("rm /full")
    wait_for(lambda: daemon("backup")["health"] == "healthy", "the next run ends well", 30)


def test_failed_unit_marks_its_node_and_leaves_its_state(operator: Operator, host: NspawnHost) -> None:
    host.ssh("systemctl kill -s KILL echo; systemctl start echo; systemctl kill -s SEGV echo")
    wait_for(
        lambda: [row["target"] for row in ask(operator, "failures") if row["source"] == "unit"], "listed", 30
    )
    (row,) = [row for row in ask(operator, "nodes") if row["name"] == "web-1"]
    assert row["state"] in ("alive", "degraded") and "echo.service failed" in row["reason"]
    assert "web-1: echo.service failed" in operator.network.qd("doctor", home=operator.home).stdout


def test_unit_that_systemd_restarts_at_once_is_listed_only_if_it_crashed(
    operator: Operator, host: NspawnHost
) -> None:
    host.ssh("systemctl start worker flap")
    row = wait_for(
        lambda: next(
            (r for r in ask(operator, "services") if (r["name"], r["state"]) == ("flap.service", "running")),
            None,
        ),
        "it is listed while it runs",
        30,
    )
    assert row["reason"] == "restarted after a crash: exit status 3: ERROR no database"
    wait_for(lambda: "flap.service" in [row["target"] for row in ask(operator, "failures")], "a failure", 30)
    wait_for(
        lambda: (
            [(r["state"], r["reason"]) for r in ask(operator, "services", "worker") if r["restarts"]]
            == [("running", None)]
        ),
        "the worker is restarted without a crash",
        30,
    )
    host.ssh("systemctl stop worker flap")


def test_start_of_unit_that_crashes_within_a_second_fails(operator: Operator) -> None:
    (started,) = ask(operator, "start", "web-1/typo")
    assert "typo.service did not start: exit status 2: ERROR bad setting" in started["reason"]
