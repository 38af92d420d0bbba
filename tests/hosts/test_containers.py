"""Tests of adopted containers with a real Podman: slow stops, signals, pauses, health checks."""

from typing import Any

import pytest

from tests.hosts.engines import FILES, IMAGE
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

CONTAINERS = """\
slow='trap "sleep 3; exit 1" TERM; while :; do sleep 0.1; done'
podman run -d --name slow --stop-timeout 60 box /bin/sh -c "$slow"
podman run -d --name deaf --stop-timeout 1 box /bin/sleep 1000
podman run -d --name sick --health-cmd 'exit 1' --health-interval 1s --health-retries 1 box /bin/sleep 1000
systemctl start podman.socket
"""
SPEC = "\n".join(f'[[daemon]]\nname = "{name}"\ncontainer = "{name}"' for name in ("slow", "deaf", "sick"))


@pytest.fixture(scope="module", autouse=True)
def host(operator: Operator) -> NspawnHost:
    """Returns web-1, deployed, with three adopted containers."""
    (host,) = operator.network.up("web-1")
    for name, text in FILES.items():
        host.write(name, text)
    host.output(f"set -e\n{IMAGE.format(engine='podman')}{CONTAINERS}")
    operator.make_mesh("web-1")
    operator.apply(SPEC)
    wait_until(lambda: states(operator) == ["running"] * 3, "all containers are adopted", 30)
    return host


def daemon(operator: Operator, name: str) -> dict[str, Any]:
    row: dict[str, Any] = next(row for row in operator.ask("daemons") if row["name"] == name)
    return row


def states(operator: Operator) -> list[str]:
    return [row["state"] for row in operator.ask("daemons")]


def test_container_that_stops_slowly_runs_again_after_resume(operator: Operator) -> None:
    pid = daemon(operator, "slow")["pid"]
    operator.ask("drain", "web-1", "--yes")
    operator.ask("resume", "web-1", "--yes")
    wait_until(lambda: daemon(operator, "slow")["pid"] not in (pid, None), "it was started again", 30)
    assert daemon(operator, "slow")["state"] == "running"


def test_container_stays_down_after_stop_on_its_host_and_not_after_crash(
    operator: Operator, host: NspawnHost
) -> None:
    crash = "podman kill -s HUP deaf; sleep 1; kill -9 $(podman inspect -f '{{.State.Pid}}' deaf)"
    before = daemon(operator, "deaf")["restarts"]
    assert host.ssh(crash).returncode == 0
    wait_until(lambda: daemon(operator, "deaf")["restarts"] > before, "it was started again", 30)
    assert host.ssh("podman stop deaf").returncode == 0
    wait_until(lambda: daemon(operator, "deaf")["held_back"], "it is held back", 30)
    assert "stopped on its host" in daemon(operator, "deaf")["held_back"]


def test_container_is_as_healthy_as_its_own_check_says(operator: Operator, host: NspawnHost) -> None:
    wait_until(lambda: daemon(operator, "sick")["health"] == "unhealthy", "its health check fails", 30)
    assert host.ssh("podman pause slow").returncode == 0
    wait_until(lambda: daemon(operator, "slow")["health"] == "degraded", "it is paused", 30)
    operator.ask("start", "web-1/slow", "--yes")
    wait_until(lambda: daemon(operator, "slow")["health"] is None, "it goes on", 30)


def test_container_that_podman_restarts_at_once_is_listed_only_if_it_crashed(
    operator: Operator, host: NspawnHost
) -> None:
    for name, script in (("worker", "sleep 3"), ("flap", "sleep 3; exit 3")):
        assert (
            host.ssh(f"podman run -d --name {name} --restart always box /bin/sh -c '{script}'").returncode
            == 0
        )

    def reasons(*names: str) -> dict[str, str | None]:
        rows = operator.ask("services", *names)
        return {row["name"]: row["reason"] for row in rows if row["state"] == "running" and row["restarts"]}

    wait_until(lambda: reasons().get("flap") == "restarted after a crash: exit status 3", "it is listed", 30)
    wait_until(lambda: reasons("worker") == {"worker": None}, "the worker is restarted without a crash", 30)
    host.ssh("podman rm -f -t 0 worker flap")


def test_start_of_container_that_crashes_within_a_second_fails(operator: Operator, host: NspawnHost) -> None:
    host.ssh("podman create --name typo --restart always box /bin/sh -c 'sleep 0.3; exit 2'")
    (started,) = operator.ask("start", "web-1/typo")
    assert "typo did not start: exit status 2" in started["reason"]
    host.ssh("podman rm -f -t 0 typo")


def test_import_finds_the_published_port_of_a_container(operator: Operator, host: NspawnHost) -> None:
    host.output("podman create --name wiki --network bridge -p 8082:3000 box /bin/sleep 1000")
    operator.write("gatus.yaml", 'endpoints: [{name: wiki, url: "http://wiki:3000/"}]')
    wait_until(
        lambda: '\nurl = "http://127.0.0.1:8082/"' in operator.output("qd import gatus.yaml || true"),
        "the container's name is translated",
        90,
        2,
    )
