"""Patches real hosts with apt and dnf, while somebody is logged in to each and a web service has to answer all the time.

Each host has a unit `shop` from a package, and the mesh runs two copies of the daemon `web`.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from tests.fleet.harness import wait_for
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.repositories import AptRepository, DnfRepository
from tests.hosts.visitor import WEB_SPEC, steady_requests

pytestmark = pytest.mark.timeout(1800)

NAMES = ("web-1", "web-2", "web-3")
UNIT = "[Service]\nExecStart={}\n[Install]\nWantedBy=multi-user.target\n"
RESTART = "#!/bin/sh\nsystemctl daemon-reload; systemctl enable shop; systemctl restart shop; true\n"
NEEDS_REBOOT = "#!/bin/sh\necho kernel-2 >/run/reboot-required.pkgs; touch /run/reboot-required\n"
WINDOW = """
[[patch]]
name = "night"
schedule = "{at.tm_sec} {at.tm_min} {at.tm_hour} * * *"
timezone = "UTC"
on = "kind=compute"
settle = "1s"
"""
HOLD_LOCK = "import fcntl, signal; fcntl.lockf(f := open('/var/lib/dpkg/lock-frontend', 'w'), fcntl.LOCK_EX); signal.pause()"
PHONE = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode().strip(), flush=True)
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("10.98.0.1", 8090), Handler).serve_forever()
"""


def shop(version: str, command: str = "/bin/sleep infinity") -> dict[str, str]:
    files = {"usr/lib/systemd/system/shop.service": UNIT.format(command), "DEBIAN/postinst": RESTART}
    return {**files, "etc/shop.conf": f"default {version}\n"}


class Lab:
    """Hosts with old packages, and repositories that have newer ones."""

    def __init__(self, operator: Operator, names: tuple[str, ...]) -> None:
        self.operator = operator
        self.hosts = operator.network.up(*names)
        self.repositories = [AptRepository(host) for host in self.hosts]
        for host, repository in zip(self.hosts, self.repositories, strict=True):
            for name in ("libssl", "kernel", "held"):
                repository.add(name, "1", installed=True)
            repository.add("shop", "1", shop("1"), installed=True)
            repository.add("shop", "2", shop("2"))
            repository.add("libssl", "2", security=True)
            repository.add("held", "2")
            repository.add("kernel", "2", fields="Depends: kernel-2\n")
            repository.add("kernel-2", "2", {"DEBIAN/postinst": NEEDS_REBOOT})
            repository.publish()
            host.output("apt-mark hold held; echo mine >/etc/shop.conf")
        operator.make_mesh(*names)
        operator.apply(WEB_SPEC)
        operator.output("qd contacts add phone json://10.98.0.1:8090/")

    def messages(self, title: str) -> list[str]:
        """Returns the texts of the messages whose title begins like this."""
        got = map(json.loads, (self.operator.network.folder / "phone").read_text().splitlines())
        return [message["message"] for message in got if message["title"].startswith(title)]

    def patches(self, *words: str) -> dict[str, dict]:
        return {row["node"]: row for row in self.operator.ask("patches", *words)}

    def last_job(self) -> dict:
        """Returns the newest job; nothing while the host that answers is rebooted."""
        return next(iter(json.loads(self.operator.qd("jobs", "--json").stdout or "[]")), {})


def versions(host: NspawnHost, *names: str) -> str:
    return host.ssh(f"for name in {' '.join(names)}; do dpkg-query -Wf '${{Version}}' $name; done").stdout


@pytest.fixture(scope="module")
def lab(operator: Operator) -> Iterator[Lab]:
    with (
        (operator.network.folder / "phone").open("w") as messages,
        subprocess.Popen(operator.network.inside(sys.executable, "-c", PHONE), stdout=messages) as phone,
    ):
        try:
            yield Lab(operator, NAMES)
        finally:
            phone.kill()


def test_pending_upgrades_are_unknown_until_the_lists_are_fetched(lab: Lab) -> None:
    row = lab.patches("web-1")["web-1"]
    assert (row["manager"], row["pending"], row["reboot_needed"]) == ("apt", None, False)
    assert "--refresh" in row["reason"]
    for row in lab.patches("--refresh").values():
        assert (row["pending"], row["security"], row["kept_back"]) == (3, 1, ["held"])
        assert row["packages"][0] == {"name": "libssl", "from": "1", "to": "2", "security": True}
        assert row["lists_age_ms"] < 600_000
    wait_for(lambda: [row["security_patches"] for row in lab.operator.ask("nodes")] == [1] * 3, "counts", 60)


def test_security_fixes_are_installed_once_the_lock_is_free(lab: Lab) -> None:
    host = lab.hosts[0]
    host.output(f'systemd-run -u holder python3 -c "{HOLD_LOCK}"')
    lab.operator.begin("patch", "web-1", "--security", "--settle", "0")
    wait_for(lambda: "waits for python3" in str(lab.last_job()), "the job says for whom it waits", 60)
    host.output("systemctl stop holder")
    wait_for(lambda: lab.last_job()["state"] == "done", "the job is done", 120)
    assert versions(host, "libssl", "shop") == "21"


def test_window_patches_and_reboots_all_hosts_without_a_request_that_fails(lab: Lab) -> None:
    operator = lab.operator
    wait_for(lambda: [row["health"] for row in operator.ask("daemons")] == ["healthy"] * 2, "web runs", 60)
    boots = [host.output("cat /proc/sys/kernel/random/boot_id") for host in lab.hosts]
    with steady_requests(lab.hosts):
        operator.apply(WEB_SPEC + WINDOW.format(at=time.gmtime(time.time() + 8)))
        operator.machine.unplug()
        for host, boot in zip(lab.hosts, boots, strict=True):
            wait_for(
                lambda h=host, b=boot: h.ssh("cat /proc/sys/kernel/random/boot_id").stdout not in ("", b),
                "reboot",
                300,
            )
        operator.machine.begin()
        operator.machine.wait()
        job = wait_for(
            lambda: (job := lab.last_job()).get("state") not in (None, "running") and job, "the end", 300
        )
    assert (job["state"], job["window"], [host["rebooted"] for host in job["hosts"]]) == (
        "done",
        "night",
        [True] * 3,
    )
    for host in lab.hosts:
        assert versions(host, "shop", "libssl", "kernel", "kernel-2", "held") == "22221"
        assert host.output("cat /etc/shop.conf") == "mine\n"
    assert {(row["pending"], row["reboot_needed"]) for row in lab.patches().values()} == {(0, False)}
    (report,) = wait_for(lambda: lab.messages("patch report"), "the report", 60)
    assert "3 hosts patched, 3 rebooted" in report and "shop 1 → 2" in report


def test_upgrade_that_would_remove_a_package_fails_before_the_drain(lab: Lab) -> None:
    lab.repositories[2].add("libssl", "3", fields="Conflicts: kernel\n")
    lab.repositories[2].publish()
    first, second = lab.operator.ask("patch", "web-2", "web-3")
    assert (first["result"], first["drained"], first["reason"]) == (
        "done",
        False,
        "nothing is pending; kept back: held",
    )
    assert (second["status"], second["drained"]) == (1, False) and "would remove kernel" in second["reason"]


def test_dnf_upgrades_keeps_edited_files_and_removes_nothing(lab: Lab) -> None:
    host = lab.hosts[2]
    repository = DnfRepository(host)
    for name in ("shop", "libssl"):
        repository.add(name, "1", {f"etc/{name}.ini": "1"}, installed=True)
    repository.add("shop", "2", {"etc/shop.ini": "2"}, fields="Requires: extra\n")
    repository.add("extra", "1")
    repository.add("libssl", "2", security=True)
    repository.publish()
    host.output("echo mine >/etc/shop.ini")
    row = lab.patches("web-3", "--refresh")["web-3"]
    assert (row["manager"], row["pending"], row["security"]) == ("dnf", 2, 1)
    assert row["packages"][0] == {"name": "libssl", "from": "1-1", "to": "2-1", "security": True}
    lab.operator.output("qd patch web-3 --security --settle 0")
    assert host.output("rpm -q --qf '%{VERSION}' libssl shop") == "21"
    lab.operator.output("qd patch web-3 --settle 0")
    assert host.output("rpm -q --qf '%{VERSION}' shop extra; cat /etc/shop.ini") == "21mine\n"
    repository.add("shop", "3", fields="Conflicts: libssl\n")
    repository.publish()
    (row,) = lab.operator.ask("patch", "web-3")
    assert not row["drained"] and "would remove libssl" in row["reason"]


@pytest.mark.soak
def test_package_that_breaks_a_service_harms_one_host_and_is_named(lab: Lab) -> None:
    """The host waits five minutes for its service."""
    for repository in lab.repositories[:2]:
        repository.add("shop", "3", shop("3", "/bin/sh -c 'sleep 2; exit 1'"))
        repository.publish()
    first, second = lab.operator.ask("patch", "web-1", "web-2")
    assert "shop 2 → 3" in first["reason"] and second["result"] == "not_tried"
    assert versions(lab.hosts[1], "shop") == "2"
    (message,) = wait_for(lambda: lab.messages("job failed: patch on web-1"), "the message", 60)
    assert "shop 2 → 3" in message
