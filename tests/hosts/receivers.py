"""A real ntfy server and a real mail server on one machine of a test's network, under the names that the manual has."""

import contextlib
import ctypes
import json
import shutil
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.certificates import self_signed
from tests.hosts.downloads import receiver_programs
from tests.hosts.nspawn_hosts import NspawnHost
from tests.waiting import wait_until

NAMES = ("ntfy.sh", "smtp.example.org")
MAIL_LOGIN = "ops:pa/ss@7f3k"
NTFY = (
    "ntfy serve --listen-http :8090 --listen-https :443 --cert-file /srv/cert.pem --key-file /srv/key.pem "
    "--visitor-request-limit-exempt-hosts 10.98.0.1,198.51.100.1"
)
"""The tests ask for messages more often than ntfy allows a visitor to."""
MAIL = (
    "mailpit --disable-version-check --smtp-disable-rdns --smtp :587 --smtp-require-starttls --smtp-auth-file /srv/logins "
    "--smtp-tls-cert /srv/cert.pem --smtp-tls-key /srv/key.pem"
)
UNIT = "[Service]\nExecStart=/usr/local/bin/{}\n[Install]\nWantedBy=multi-user.target\n"


class Receivers:
    """Both servers on `machine`, as the services `ntfy` and `mailpit`. For the `hosts` their names lead there."""

    def __init__(self, machine: NspawnHost, hosts: Iterable[NspawnHost]) -> None:
        self._machine, self._hosts = machine, list(hosts)

    def install(self) -> Receivers:
        """Starts the servers, now and at each boot."""
        machine = self._machine
        self_signed(machine.root / "srv", *NAMES)
        machine.write("srv/logins", f"{MAIL_LOGIN}\n")
        for command in (NTFY, MAIL):
            program = command.split()[0]
            shutil.copy(receiver_programs() / program, machine.root / "usr/local/bin")
            machine.write(f"etc/systemd/system/{program}.service", UNIT.format(command))
        machine.output("systemctl enable --now ntfy mailpit")
        for host in self._hosts:
            host.output(f"echo {machine.addr} {' '.join(NAMES)} >>/etc/hosts")
        self.wait()
        return self

    def wait(self) -> None:
        wait_until(
            lambda: self._get(8090, "v1/health") and self._get(8025, "api/v1/messages"),
            "both servers answer",
            60,
        )

    def install_certificate(self) -> None:
        """Makes the hosts trust the servers. Until then they have no root certificates."""
        for host in self._hosts:
            host.write("etc/ssl/certs/ca-certificates.crt", (self._machine.root / "srv/cert.pem").read_text())

    def _get(self, port: int, path: str) -> str:
        """Returns a server's answer; nothing if it is down. A thread joins the hosts' network for that, which costs far less
        than a login."""

        def get() -> str:
            with Path("/run/netns", self._machine.network.name).open() as network:
                assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0
            with contextlib.closing(HTTPConnection(self._machine.addr, port, timeout=30)) as server:
                server.request("GET", f"/{path}")
                return server.getresponse().read().decode()

        with ThreadPoolExecutor(1) as thread, contextlib.suppress(ConnectionError):
            return thread.submit(get).result()
        return ""

    def on_phone(self, topic: str) -> list[dict[str, Any]]:
        """Returns ntfy's messages of a topic, oldest first, each with `title` and `message`."""
        return [json.loads(line) for line in self._get(8090, f"{topic}/json?poll=1").splitlines()]

    def mails(self) -> list[dict[str, Any]]:
        """Returns the mails, newest first, each with `Subject`, `Text` and `HTML`."""
        listed = json.loads(self._get(8025, "api/v1/messages"))["messages"]
        return [json.loads(self._get(8025, f"api/v1/message/{mail['ID']}")) for mail in listed]
