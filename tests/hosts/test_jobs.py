"""Tests a rolling reboot of real hosts, while a web service answers all the time and the operator's laptop is closed.

Somebody is logged in to each host before its reboot, and not after it. The later tests continue with the same hosts.
"""

from __future__ import annotations

import pytest

from tests.fleet.harness import wait_for
from tests.hosts.operator_machine import Operator
from tests.hosts.visitor import WEB_SPEC, steady_requests

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"
NAMES = ("web-1", "web-2", "web-3")


@pytest.fixture(scope="module", autouse=True)
def mesh(operator: Operator) -> None:
    operator.network.up(*NAMES)
    operator.make_mesh(*NAMES)


def test_hosts_reboot_one_after_the_other_without_a_request_that_fails(operator: Operator) -> None:
    hosts = [operator.network[name] for name in NAMES]
    operator.apply(WEB_SPEC)
    wait_for(
        lambda: [row["health"] for row in operator.ask("daemons")] == ["healthy"] * 2, "the service runs", 60
    )
    boots = [host.ssh(BOOT_ID).stdout for host in hosts]
    with steady_requests(hosts):
        operator.begin(
            *("run", "--rolling", "--drain", "--reboot", "always", "--settle", "1s"),
            *("kind:compute", "--", "touch", "/patched"),
        )
        wait_for(
            lambda: [row["done"] for row in operator.ask("view", "jobs")] == [1], "one host is done", 300
        )
        operator.kill_begun()
        (job,) = wait_for(
            lambda: (rows := operator.ask("view", "jobs")) and rows[0]["state"] != "running" and rows,
            "the job has ended",
            600,
        )
    assert (job["state"], job["done"]) == ("done", 3), job
    for host, boot in zip(hosts, boots, strict=True):
        assert host.ssh(BOOT_ID).stdout != boot
        assert host.ssh("test -e /patched").returncode == 0


def test_reboot_waits_for_an_inhibitor_and_the_next_host_for_a_port(operator: Operator) -> None:
    first, second = operator.network["web-2"], operator.network["web-1"]
    slow = "until test -e /run/warm; do sleep 0.2; done; exec python3 -m http.server 8081"
    for name, command in (("slow", f"/bin/sh -c '{slow}'"), ("byhand", "/bin/sleep infinity")):
        unit = f"[Service]\nExecStart={command}\n[Install]\nWantedBy=multi-user.target\n"
        first.write(f"etc/systemd/system/{name}.service", unit)
    first.output(
        "touch /run/warm; systemctl daemon-reload; systemctl enable --now slow; systemctl start byhand podman"
    )
    first.output("systemd-run -u backup systemd-inhibit --what=shutdown --who=backup --why=copying sleep 600")
    wait_for(
        lambda: ":8081" in first.output("ss -tln") and "copying" in first.output("systemd-inhibit"),
        "both run",
    )
    boots = [host.output(BOOT_ID) for host in (first, second)]

    def says(text: str) -> bool:
        return text in operator.qd("jobs").stdout

    operator.begin("reboot", "web-2", "web-1", "--settle", "1s")
    wait_for(lambda: says("waits for backup (inhibitor: copying)"), "the job says for whom it waits", 60)
    assert (
        "gone after a reboot: backup.service, byhand.service\n" in (operator.home / "begun.log").read_text()
    )
    assert first.output(BOOT_ID) == boots[0]
    first.output("systemctl stop backup")
    wait_for(lambda: says("slow.service not listening on port 8081"), "the job waits for the port", 120)
    operator.output(f"qd jobs cancel {operator.ask('jobs')[0]['id']}")
    first.wait().output("touch /run/warm")
    wait_for(lambda: operator.ask("jobs")[0]["done"] == 1, "the first host is done", 60)
    assert second.output(BOOT_ID) == boots[1]


def test_firewall_that_takes_no_new_login_is_not_confirmed(operator: Operator) -> None:
    chain = "chain in { type filter hook input priority 0; tcp dport 22 reject with tcp reset; }"
    operator.write("closed.nft", f"table inet f {{\n{chain}\n}}\n")
    operator.output("qd copy closed.nft web-3:/srv/ --then 'nft -f /srv/closed.nft' --confirm 10m")

    def is_refused() -> bool:
        done = operator.qd("confirm")
        assert done.returncode != 0, done.stdout
        return "could connect to its sshd at" in done.stderr

    wait_for(is_refused, "the connection that fails is named", 60)
    operator.output("qd run web-3 -- nft delete table inet f")
    wait_for(lambda: operator.qd("confirm").returncode == 0, "it is confirmed", 60)
