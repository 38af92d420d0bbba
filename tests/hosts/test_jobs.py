"""Tests a rolling reboot of real hosts, while a web service answers all the time and the operator's laptop is closed.

Somebody is logged in to each host before its reboot, and not after it.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.fleet.harness import wait_for
from tests.hosts.operator_machine import Operator

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

NAMES = ("web-1", "web-2", "web-3")
SPEC = """\
[[daemon]]
name = "web"
command = ["python3", "-m", "http.server", "8099", "--directory", "/usr/share"]
on = "kind=compute"
count = 2
health = { tcp = "127.0.0.1:8099" }
"""
VISITOR = """
import http.client, json, sys, time
hosts, asked, failed = sys.argv[1:], 0, 0
def answers(host):
    try:
        link = http.client.HTTPConnection(host, 8099, timeout=2)
        link.request("GET", "/")
        return link.getresponse().status == 200
    except OSError:
        return False
while True:
    found = next((host for host in 2 * hosts if answers(host)), None)
    asked, failed = asked + 1, failed + (found is None)
    if found is not None:  # stay with the host that answers, as a load balancer does
        hosts.sort(key=lambda host: host != found)
    print(json.dumps([asked, failed]), flush=True)
    time.sleep(0.1)
"""


def test_hosts_reboot_one_after_the_other_without_a_request_that_fails(operator: Operator) -> None:
    network = operator.network
    hosts = network.up(*NAMES)
    operator.make_mesh(*NAMES)
    operator.apply(SPEC)
    wait_for(
        lambda: [row["health"] for row in operator.ask("daemons")] == ["healthy"] * 2, "the service runs", 60
    )
    boots = [host.ssh("cat /proc/sys/kernel/random/boot_id").stdout for host in hosts]
    visitor = subprocess.Popen(
        network.inside(sys.executable, "-c", VISITOR, *(host.addr for host in hosts)),
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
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
    finally:
        visitor.terminate()
        lines = visitor.communicate()[0].splitlines()
    assert (job["state"], job["done"]) == ("done", 3), job
    asked, failed = json.loads(lines[-1])
    assert failed == 0 and asked > 100
    for host, boot in zip(hosts, boots, strict=True):
        assert host.ssh("cat /proc/sys/kernel/random/boot_id").stdout != boot
        assert host.ssh("test -e /patched").returncode == 0
