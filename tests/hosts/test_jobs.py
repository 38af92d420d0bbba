"""Tests a rolling reboot of real hosts, while a web service answers all the time and the operator's laptop is closed.

Somebody is logged in to each host before its reboot, and not after it. The later tests continue with the same hosts.
"""

import subprocess

import pytest

from tests.hosts.engines import FILES, IMAGE
from tests.hosts.operator_machine import Operator
from tests.hosts.visitor import WEB_SPEC, steady_requests
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
NAMES = ("web-1", "web-2", "web-3")


@pytest.fixture(scope="module", autouse=True)
def mesh(operator: Operator) -> None:
    operator.network.up(*NAMES)
    operator.make_mesh(*NAMES)


def wait_until_blocked(operator: Operator, blocker: str) -> None:
    """Waits until the begun job names its blocker. The preview, the health baseline and the drain come first."""
    wait_until(
        lambda: f"waiting for {blocker}" in operator.qd("jobs").stdout,
        lambda: f"the job waits for {blocker}:\n{operator.shell('cat begun.log; qd jobs').stdout}",
        300,
    )


def test_hosts_reboot_one_after_the_other_without_a_request_that_fails(operator: Operator) -> None:
    hosts = [operator.network[name] for name in NAMES]
    operator.apply(WEB_SPEC)
    wait_until(
        lambda: [row["health"] for row in operator.ask("daemons")] == ["healthy"] * 2, "the service runs", 60
    )
    boots = [host.ssh(BOOT_ID).stdout for host in hosts]
    with steady_requests(hosts):
        operator.begin(
            *("run", "--rolling", "--drain", "--reboot", "always", "--settle", "1s"),
            *("kind:compute", "--", "touch", "/patched"),
        )
        wait_until(
            lambda: [row["done"] for row in operator.ask("view", "jobs")] == [1], "one host is done", 300
        )
        operator.kill_begun()
        (job,) = wait_until(
            lambda: (rows := operator.ask("view", "jobs")) and rows[0]["state"] != "running" and rows,
            "the job has ended",
            600,
        )
    assert (job["state"], job["done"]) == ("done", 3), job
    for host, boot in zip(hosts, boots, strict=True):
        assert host.ssh(BOOT_ID).stdout != boot
        assert host.ssh("test -e /patched").returncode == 0


def test_reboot_waits_for_a_backup_over_ssh_but_not_for_an_idle_login(operator: Operator) -> None:
    host = operator.network["web-1"]
    boot = host.output(BOOT_ID)
    # The backup can't finish before its output is read.
    with subprocess.Popen(host.ssh_command("tar -cf - -C /usr bin"), stdout=subprocess.PIPE) as backup:
        wait_until(lambda: host.ssh("pgrep -x tar").returncode == 0, "the backup runs")
        operator.begin("reboot", "web-1", "--settle", "1s")
        wait_until_blocked(operator, "tar (ssh command")
        backup.communicate()
    assert backup.returncode == 0
    wait_until(lambda: operator.ask("jobs")[0]["state"] == "done", "the host has rebooted", 200)
    assert host.output(BOOT_ID) != boot


def test_next_host_waits_for_an_unhealthy_container_and_a_unit_that_is_not_enabled(
    operator: Operator,
) -> None:
    first = operator.network["web-3"]
    second = operator.network["web-1"]
    for name, text in FILES.items():
        first.write(name, text)
    # Like Postfix, this unit has no main process.
    unit = "[Service]\nType=forking\nGuessMainPID=no\nExecStart=/bin/sh -c 'sleep infinity &'\n"
    first.write("etc/systemd/system/mail.service", unit)
    first.output(
        f"set -e\n{IMAGE.format(engine='podman')}systemctl daemon-reload; systemctl start mail podman.socket"
    )
    health_check = "--health-cmd 'test ! -e /srv/broken' --health-interval 3s --health-retries 1"
    first.output(f"podman run -d --name app -v /srv:/srv {health_check} box /bin/sleep 1000")

    def container_is_healthy() -> bool:
        rows = operator.ask("services", "web-3", "--all")
        return any(row["name"] == "app" and row["health"] == "healthy" for row in rows)

    def job_names_both() -> bool:
        shown = str(operator.ask("jobs")[0])
        return "app unhealthy" in shown and "mail.service not running" in shown

    wait_until(container_is_healthy, "the container is healthy")
    script = "touch /srv/broken; systemctl stop mail || true"
    operator.begin("run", "--rolling", "--settle", "1s", "web-3", "web-1", "--", "sh", "-c", script)
    wait_until(job_names_both, "the job names the container and the unit")
    assert second.ssh("test -e /srv/broken").returncode == 1

    first.output("rm /srv/broken; systemctl start mail")
    wait_until(lambda: operator.ask("jobs")[0]["state"] == "done", "the job continues after the repair", 300)
    assert second.ssh("test -e /srv/broken").returncode == 0
    first.output("podman rm -f -t 0 app")


def test_reboot_waits_for_an_inhibitor_and_names_the_services_that_it_would_end(operator: Operator) -> None:
    first = operator.network["web-2"]
    unit = "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
    first.write("etc/systemd/system/byhand.service", unit)
    first.output("systemctl daemon-reload; systemctl start byhand podman")
    first.output("systemd-run -u backup systemd-inhibit --what=shutdown --who=backup --why=copying sleep 600")
    wait_until(lambda: "copying" in first.output("systemd-inhibit"), "the inhibitor blocks")
    # If systemd is slow, the preview uses the agent's previous list of units.
    wait_until(
        lambda: "backup.service" in [row["name"] for row in operator.ask("services", "web-2", "--all")],
        "the agent has read the new units",
    )
    boot = first.output(BOOT_ID)
    operator.begin("reboot", "web-2", "web-1", "--settle", "1s")
    wait_until_blocked(operator, "backup (inhibitor: copying)")
    preview = (operator.home / "begun.log").read_text()
    assert "started again after a reboot: byhand.service\n" in preview
    assert "gone after a reboot: backup.service\n" in preview
    assert first.output(BOOT_ID) == boot
