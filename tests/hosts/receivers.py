"""A real ntfy server and a real mail server on one machine of a test's network, under the names that the manual has."""

from __future__ import annotations

import json
import shlex
import shutil
from collections.abc import Iterable
from typing import Any

from tests.certificates import self_signed
from tests.fleet.harness import wait_for
from tests.hosts.downloads import receiver_programs
from tests.hosts.nspawn_hosts import NspawnHost

NAMES = ("ntfy.sh", "smtp.example.org")
MAIL_LOGIN = "ops:pa/ss@7f3k"
NTFY = "ntfy serve --listen-http :8090 --listen-https :443 --cert-file /srv/cert.pem --key-file /srv/key.pem"
MAIL = (
    "mailpit --disable-version-check --smtp-disable-rdns --smtp :587 --smtp-require-starttls --smtp-auth-file /srv/logins "
    "--smtp-tls-cert /srv/cert.pem --smtp-tls-key /srv/key.pem"
)
GET = "import sys, urllib.request; sys.stdout.buffer.write(urllib.request.urlopen(sys.argv[1]).read())"


class Receivers:
    """Starts both servers on `machine`. For the `hosts` their names lead there."""

    def __init__(self, machine: NspawnHost, hosts: Iterable[NspawnHost]) -> None:
        self._machine, self._hosts = machine, list(hosts)
        self._certificate, _ = self_signed(machine.root / "srv", *NAMES)
        machine.write("srv/logins", f"{MAIL_LOGIN}\n")
        for command in (NTFY, MAIL):
            shutil.copy(receiver_programs() / command.split()[0], machine.root / "usr/local/bin")
            machine.output(f"systemd-run {command}")
        for host in self._hosts:
            host.output(f"echo {machine.addr} {' '.join(NAMES)} >>/etc/hosts")
        wait_for(
            lambda: self._get(8090, "v1/health") and self._get(8025, "api/v1/messages"),
            "both servers answer",
            60,
        )

    def install_certificate(self) -> None:
        """Makes the hosts trust the servers. Until then they have no root certificates."""
        for host in self._hosts:
            host.write("etc/ssl/certs/ca-certificates.crt", self._certificate.read_text())

    def _get(self, port: int, path: str) -> str:
        return self._machine.ssh(shlex.join(["python3", "-c", GET, f"http://127.0.0.1:{port}/{path}"])).stdout

    def on_phone(self, topic: str) -> list[dict[str, Any]]:
        """Returns ntfy's messages of a topic, oldest first, each with `title` and `message`."""
        return [json.loads(line) for line in self._get(8090, f"{topic}/json?poll=1").splitlines()]

    def mails(self) -> list[dict[str, Any]]:
        """Returns the mails, newest first, each with `Subject`, `Text` and `HTML`."""
        listed = json.loads(self._get(8025, "api/v1/messages"))["messages"]
        return [json.loads(self._get(8025, f"api/v1/message/{mail['ID']}")) for mail in listed]
