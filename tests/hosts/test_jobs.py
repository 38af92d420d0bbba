"""Tests a rolling reboot of real hosts, while a web service answers all the time and the operator's laptop is closed.

Somebody is logged in to each host before its reboot, and not after it.
"""

from __future__ import annotations

import pytest

from tests.fleet.harness import wait_for
from tests.hosts.operator_machine import Operator
from tests.hosts.visitor import WEB_SPEC, steady_requests

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

NAMES = ("web-1", "web-2", "web-3")


def test_hosts_reboot_one_after_the_other_without_a_request_that_fails(operator: Operator) -> None:
    network = operator.network
    hosts = network.up(*NAMES)
    operator.make_mesh(*NAMES)
    operator.apply(WEB_SPEC)
    wait_for(
        lambda: [row["health"] for row in operator.ask("daemons")] == ["healthy"] * 2, "the service runs", 60
    )
    boots = [host.ssh("cat /proc/sys/kernel/random/boot_id").stdout for host in hosts]
    with steady_requests(hosts):
        operator.begin(
            "run", "--rolling", "--drain", "--reboot", "always", "kind:compute", "--", "touch", "/patched"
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
        assert host.ssh("cat /proc/sys/kernel/random/boot_id").stdout != boot
        assert host.ssh("test -e /patched").returncode == 0
