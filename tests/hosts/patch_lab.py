"""Hosts to patch. Each has a unit `shop` from a package, and the mesh runs two copies of the daemon `web`."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator

from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.repositories import AptRepository
from tests.hosts.visitor import WEB_SPEC, steady_requests
from tests.waiting import wait_until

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


@contextlib.contextmanager
def patch_lab(operator: Operator, names: tuple[str, ...]) -> Iterator[Lab]:
    with (
        (operator.network.folder / "phone").open("w") as messages,
        subprocess.Popen(operator.network.inside(sys.executable, "-c", PHONE), stdout=messages) as phone,
    ):
        try:
            yield Lab(operator, names)
        finally:
            phone.kill()


def check_window(lab: Lab) -> None:
    """Has a window patch and reboot all hosts, while the laptop is off and `web` has to answer."""
    operator, count = lab.operator, len(lab.hosts)
    wait_until(lambda: [row["health"] for row in operator.ask("daemons")] == ["healthy"] * 2, "web runs", 60)
    boots = [host.output("cat /proc/sys/kernel/random/boot_id") for host in lab.hosts]
    with steady_requests(lab.hosts):
        operator.apply(WEB_SPEC + WINDOW.format(at=time.gmtime(time.time() + 8)))
        operator.machine.unplug()
        for host, boot in zip(lab.hosts, boots, strict=True):
            wait_until(
                lambda h=host, b=boot: h.ssh("cat /proc/sys/kernel/random/boot_id").stdout not in ("", b),
                "reboot",
                300,
            )
        operator.machine.begin()
        operator.machine.wait()
        job = wait_until(
            lambda: (job := lab.last_job()).get("state") not in (None, "running") and job, "the end", 300
        )
    assert (job["state"], job["window"], [host["rebooted"] for host in job["hosts"]]) == (
        "done",
        "night",
        [True] * count,
    )
    for host in lab.hosts:
        assert versions(host, "shop", "libssl", "kernel", "kernel-2", "held") == "22221"
        assert host.output("cat /etc/shop.conf") == "mine\n"
    assert {(row["pending"], row["reboot_needed"]) for row in lab.patches().values()} == {(0, False)}
    (report,) = wait_until(lambda: lab.messages("patch report"), "the report", 60)
    assert f"{count} hosts patched, {count} rebooted" in report and "shop 1 → 2" in report
