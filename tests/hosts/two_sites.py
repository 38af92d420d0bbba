"""Two meshes on Debian hosts, deployed as docs/guides/sites.md says. They share only the backbone key and the operator.

lab    lab-1 and lab-2, rented servers with public addresses
shop   shop-1 and shop-2, behind a NAT router; the operator's machine starts in the same LAN

The nodes of lab-1 and shop-1 are the gateways, and both are named `gate`. `lab` sorts first, so it is the default mesh.
"""

import asyncio
import ctypes
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from agent.system.home import read_identity
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused, Unreachable
from discovery.links import dial
from tests.hosts.home_network import HomeNetwork
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.hosts.repositories import AptRepository
from tests.raw_rpc import raw, raw_stream
from tests.waiting import wait_until

Row = dict[str, Any]

CONFIG = "var/lib/quarterdeck/config"
WAIT_S = 90.0
PRINTER_UNIT = """\
[Service]
ExecStart=/bin/sh -c 'echo out of paper; sleep 0.2; exit 3'
[Install]
WantedBy=multi-user.target
"""
FAKE_SENSORS = """\
[Service]
BindPaths=/srv/sys-class:/sys/class
Environment=QD_IGNORE_HARDWARE=[!f]*
"""
"""Shows the agent the sensor `freezer` in place of the hardware of the machine that runs the tests."""
EDITOR = """\
#!/bin/sh
sed -i "s|:9/[0-9]*|:9/$(date +%N)|" "$1"
"""
"""Stands in for the operator's editor: it gives the check in a spec a new URL."""
SHOP_SPEC = """\
[[daemon]]
name = "till"
command = ["sh", "-c", "echo till is open; exec sleep 3600"]
on = "node=shop-2"

[[chain]]
name = "sales"

[[check]]
name = "storefront"
url = "http://127.0.0.1:9/"
every = "5s"

[[alert]]
name = "check failed"
for = "1s"

[[alert]]
name = "service failed"
for = "1s"
"""


class Witness:
    """Reads a mesh's state straight from its gateway, so that no assertion depends on the client under test."""

    def __init__(self, gateway: NspawnHost) -> None:
        self.gateway = gateway

    def rows(self, method: str, **fields: object) -> list[Row]:
        """Returns the rows of a list that have these values. Retries while the agent restarts."""

        def attempt() -> list[Any]:
            # A thread of its own, because it has to join the host's network namespace.
            with ThreadPoolExecutor(1) as thread:
                try:
                    return [thread.submit(asyncio.run, self._fetch(method)).result()]
                except Unreachable:
                    return []

        (pages,) = wait_until(attempt, f"{self.gateway.name} answers {method}", WAIT_S)
        rows = [row for page in pages for row in page.get("rows", page.get(method, ()))]
        return [row for row in rows if fields.items() <= row.items()]

    async def _fetch(self, method: str) -> list[Row]:
        with Path("/run/netns", self.gateway.network.name).open() as namespace:  # noqa: ASYNC230
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        key = read_identity(self.gateway.root / CONFIG / "client_ed25519", "client key")
        link = await dial((self.gateway.addr, 7420), identity=key, username="home", expect_pub=None)
        try:
            return [await link.call(raw(method), {}, 30.0)]
        except Refused:
            # Long lists are served only as streams.
            return [page async for page in link.stream(raw_stream(method), {})]
        finally:
            await link.close()


class TwoSites:
    """The hosts of both meshes, with a witness in each."""

    def __init__(self, places: HomeNetwork, operator: Operator) -> None:
        self.places = places
        self.operator = operator
        rented = [places.rent("lab-1"), places.rent("lab-2")]
        shop_gateway, self.target = places.home.up("shop-1", "shop-2")
        for host in rented:
            host.wait()
        self.lab = Witness(rented[0])
        self.shop = Witness(shop_gateway)
        self.receivers = Receivers(self.lab.gateway, ()).install()
        self.connected_at_ms = 0

    def contact_url(self, topic: str) -> str:
        return f"ntfy://{self.lab.gateway.addr}:8090/{topic}"

    def deploy(self) -> None:
        """Deploys both meshes, each with a contact. Only `shop` gets a spec."""
        operator = self.operator
        self._prepare_target()
        # `qd forget` also forgets the login of the deploy.
        operator.output("echo 'User root' >>.ssh/config")
        operator.output("python -m pip install --quiet nats-py")
        for mesh in ("lab", "shop"):
            operator.output(f"qd deploy root@{mesh}-1 --mesh {mesh} --kind gateway --name gate")
            operator.output(f"qd deploy root@{mesh}-2 --mesh {mesh}")
            operator.output(f"qd contacts add {mesh}-phone {self.contact_url(mesh)} --no-test --mesh {mesh}")
        operator.write("shop.toml", SHOP_SPEC)
        operator.write("edit", EDITOR).chmod(0o755)
        operator.output("qd apply shop.toml --mesh shop")
        operator.output("echo 1234 | qd secrets set safe-code --mesh shop")
        self.grant("observer", "observe", "lab", "shop")
        self.grant("lab-admin", "admin", "lab")
        self.grant("shop-admin", "admin", "shop")

    def _prepare_target(self) -> None:
        """Gives shop-2 a failed unit, a disk, a sensor and a package source that no other host has."""
        target = self.target
        target.write("etc/systemd/system/printer.service", PRINTER_UNIT)
        target.write("etc/fstab", "stock /srv/stock tmpfs size=10m 0 0\n")
        target.write("srv/sys-class/thermal/thermal_zone0/type", "freezer\n")
        target.write("srv/sys-class/thermal/thermal_zone0/temp", "30000\n")
        target.write("etc/systemd/system/quarterdeck.service.d/sensors.conf", FAKE_SENSORS)
        target.write("srv/books/ledger", "entry\n" * 1000)
        target.output("mkdir -p /srv/stock && mount /srv/stock && systemctl enable --now printer")
        repository = AptRepository(target)
        repository.add("unused", "1")
        repository.publish()

    def grant(self, name: str, role: str, *meshes: str) -> None:
        """Makes the key file `name` on the operator's machine, and grants it a role in these meshes."""
        self.operator.output(f"ssh-keygen -q -t ed25519 -N '' -C {name} -f {name}")
        for mesh in meshes:
            self.operator.output(f"qd operators grant {name}.pub --role {role} --mesh {mesh}")

    def set_backbone(self, url: str | None) -> None:
        """Restarts both gateways with this NATS server, or with the built-in backbone."""
        for gateway in (self.lab.gateway, self.shop.gateway):
            gateway.write(f"{CONFIG}/config.toml", f'backbone = ["{url}"]\n' if url else "")
            gateway.output("systemctl restart quarterdeck")
        self.wait_until_connected("nats" if url else "pool")

    def wait_until_connected(self, backbone: str) -> None:
        """Waits until both gateways publish their complete meshes to each other."""

        def is_connected(witness: Witness) -> bool:
            meshes = witness.rows("meshes", backbone=backbone, expired=False)
            complete = [
                row for row in meshes if row["publisher"]["name"] == "gate" and row["nodes"]["total"] >= 2
            ]
            return len(complete) == 2

        wait_until(
            lambda: is_connected(self.lab) and is_connected(self.shop),
            lambda: f"the meshes are connected: {self.lab.rows('meshes')} {self.shop.rows('meshes')}",
            WAIT_S,
        )
        self.connected_at_ms = wall_ms()
