"""Meshes in separate homes watch each other. As on deployed hosts, each sees only the counts of the others."""

import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from agent.system.home import Home
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_unwatched import add_contact, apply
from tests.nats_server import NatsServer
from tests.waiting import wait_until
from tui.client.client import Client
from tui.keys.signers import find_signer
from tui.ops.sender import OpSender

pytestmark = pytest.mark.fleet

AT_ONCE = '[[alert]]\nname = "mesh down"\nfor = 0\n'
BRIEF_FOLLOWER = """
from agent.cli import main
from agent.mesh.federation import directory_client
directory_client.LINGER_S = 1.0
main()
"""


class Sites:
    """Gives each mesh its own home. The homes share only the backbone key."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.stack = stack
        self.homes: dict[str, Fleet] = {}
        self.backbone = ""
        """A NATS URL, or else the address of the first gateway."""

    def start(self, mesh: str, name: str, kind: str) -> Agent:
        if mesh not in self.homes:
            self._add_home(mesh)
        fleet = self.homes[mesh]
        peers = [agent for agent in fleet.agents.values() if agent.running]
        flags = ("--backbone", self.backbone) if self.backbone and kind != "compute" else ()
        agent = fleet.agent(name, *flags, mesh=mesh, kind=kind, join=next(iter(peers), None))
        fleet.converged([*peers, agent.start()])
        if kind == "gateway" and not self.backbone:
            self.backbone = fleet.addr(agent)
        return agent

    def _add_home(self, mesh: str) -> None:
        fleet = self.stack.enter_context(Fleet(self.folder / mesh))
        fleet.init(mesh)
        if self.homes:
            shutil.copy2(self.homes["lab"].home / "config/backbone.key", fleet.home / "config")
        self.homes[mesh] = fleet

    def row(self, via: Agent, mesh: str) -> dict[str, Any]:
        return self.homes[via.mesh].meshes(via).get(mesh, {})

    def wait_up(self, via: Agent, mesh: str, hosts: int) -> None:
        def is_up() -> bool:
            row = self.row(via, mesh)
            return bool(row) and not row["expired"] and row["hosts"]["total"] == hosts

        wait_until(is_up, f"{via.name} sees {mesh}")

    def wait_down(self, via: Agent, mesh: str) -> None:
        wait_until(lambda: self.row(via, mesh).get("expired"), f"{via.name} misses {mesh}")

    def phone(self, more_rules: str = "") -> AlertReceiver:
        """Returns the contact of the mesh lab, which gets `mesh down` without delay."""
        phone = self.stack.enter_context(AlertReceiver())
        add_contact(self.homes["lab"], "phone", phone)
        apply(self.homes["lab"], self.folder, AT_ONCE + more_rules.format(url=phone.url))
        return phone

    def forget(self, via: Agent, mesh: str) -> None:
        fleet = self.homes[via.mesh]

        async def send(client: Client) -> Any:
            signer = await find_signer(Home.open(fleet.home), None)
            return await OpSender(client, signer).act("forget_mesh", client.id, {"name": mesh})

        assert fleet.ask(via, send)["result"] == "done"


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    with ExitStack() as stack:
        yield Sites(tmp_path, stack)


def cut_power(*agents: Agent) -> None:
    for agent in agents:
        agent.signal(signal.SIGKILL)
    for agent in agents:
        agent.wait_exit()


def titles(phone: AlertReceiver) -> list[str]:
    return [message["title"] for message in phone.received]


def test_dark_site_alerts_despite_its_console_and_restarts_until_it_is_forgotten(sites: Sites) -> None:
    sender = sites.start("lab", "sender", "compute")
    gate = sites.start("lab", "gate", "gateway")
    shop = sites.start("shop", "shop-1", "gateway")
    console = sites.start("shop", "laptop", "console")
    phone = sites.phone()
    sites.wait_up(sender, "shop", hosts=1)
    keys = sites.row(sender, "shop").keys()

    cut_power(shop)
    console.wait("lease.changed", to="laptop")
    phone.wait("qd meshes forget shop")
    console.stop()
    assert not gate.of("login.refused")

    sender.wait("alert.told")
    sender.stop()
    cut_power(gate)
    sites.homes["lab"].converged([sender.start(), gate.start()])
    row = sites.row(sender, "shop")
    assert row.keys() == keys
    assert row["expired"] and row["hosts"]["total"] == 1 and row["age_ms"] >= 8_000
    status = sites.homes["lab"].qd("status", "--mesh", "shop")
    assert status.returncode == 1 and "qd meshes forget shop" in status.stdout, status.stderr

    sites.forget(gate, "shop")
    sites.forget(gate, "never-seen")
    phone.wait("no longer watched", "over")
    assert not sites.row(sender, "shop")
    assert titles(phone) == ["mesh down: shop", "over: mesh down: shop, removed"]


@pytest.mark.soak
def test_pending_alert_survives_the_crash_of_sender_and_standby(sites: Sites) -> None:
    hosts = [sites.start("lab", "sender", "compute"), sites.start("lab", "gate", "gateway")]
    shop = sites.start("shop", "shop-1", "gateway")
    lab = sites.homes["lab"]
    phone = sites.phone()
    apply(lab, sites.folder, '[[alert]]\nname = "mesh down"\nfor = "75s"\n')
    sites.wait_up(hosts[0], "shop", hosts=1)
    cut_power(shop)
    sites.wait_down(hosts[0], "shop")
    time.sleep(40)
    cut_power(*hosts)
    lab.converged([host.start() for host in hosts])
    assert titles(phone) == []
    phone.wait("qd meshes forget shop", timeout_s=65)


def test_planned_shutdown_and_console_only_mesh_never_expire(sites: Sites) -> None:
    gate = sites.start("lab", "gate", "gateway")
    hosts = [sites.start("shop", "shop-1", "gateway"), sites.start("shop", "shop-2", "compute")]
    console = sites.start("desk", "laptop", "console")
    sites.wait_up(gate, "shop", hosts=2)
    sites.wait_up(gate, "desk", hosts=0)

    console.stop()
    for host in hosts:
        assert sites.homes["shop"].qd("kill", host.name, "--yes").returncode == 0
        host.wait_exit()
    assert gate.wait("mesh.expired", mesh="shop")["reason"].endswith("lost contact with it")
    gate.wait("mesh.dropped", mesh="desk")
    row = sites.row(gate, "shop")
    assert not row["expired"] and row["publisher"]["name"] == "shop-2"
    assert row["reason"] == "its hosts are off as planned"
    assert not gate.of("mesh.expired", mesh="desk")


def test_host_that_stops_following_the_directory_logs_only_real_outages(sites: Sites) -> None:
    gate = sites.start("lab", "gate", "gateway")
    sites.start("shop", "shop-1", "gateway")
    barn = sites.start("barn", "barn-1", "gateway")
    host = sites.homes["lab"].agent("web", "--log-level", "debug", mesh="lab", join=gate)
    host.argv[:1] = [sys.executable, "-c", BRIEF_FOLLOWER]
    host.start().wait("node.joined", node="gate")
    sites.wait_up(host, "shop", hosts=1)
    sites.wait_up(host, "barn", hosts=1)
    barn.signal(signal.SIGKILL)
    wait_until(lambda: sum("wasn't listening" in line for line in host.lines) >= 2, "both summaries expire")
    gate.wait("mesh.expired", mesh="barn")
    assert not sites.row(host, "shop")["expired"]
    wait_until(lambda: sites.row(host, "shop")["expires_in_ms"], "web has a new summary")
    host.wait("mesh.expired", mesh="barn")
    assert not host.of("mesh.expired", mesh="shop")
    assert "sees lab, shop; has lost contact with barn" in sites.homes["lab"].qd("doctor").stdout
    assert len(host.of("mesh.seen", mesh="shop")) == 1


def test_suggested_command_of_a_notification_names_its_mesh(sites: Sites) -> None:
    gate = sites.start("lab", "gate", "gateway")
    sites.start("shop", "shop-1", "gateway")
    sites.wait_up(gate, "shop", hosts=1)
    phone = sites.phone('[[alert]]\nname = "there"\nwhen = "fleet"\nfor = 0\nto = ["{url}"]\n')
    phone.wait("More: qd node gate --mesh lab")


@pytest.mark.soak
@pytest.mark.parametrize("lost", ["gateway", "nats"])
def test_loss_of_the_own_way_to_the_backbone_is_no_outage(sites: Sites, lost: str) -> None:
    server = sites.stack.enter_context(NatsServer(sites.folder))
    sites.backbone = server.url
    sender = sites.start("lab", "sender", "compute")
    gate = sites.start("lab", "gate", "gateway")
    shop = sites.start("shop", "shop-1", "gateway")
    phone = sites.phone('[[alert]]\nname = "own"\nwhen = "meshes expired:yes"\nfor = 5\nto = ["{url}"]\n')
    sites.wait_up(sender, "shop", hosts=1)

    if lost == "gateway":
        cut_power(gate, shop)  # From here, a dark site looks like one that only the gateway can reach.
    else:
        gate.stop()
        gate.argv[gate.argv.index(server.url)] = "nats://127.0.0.1:9"
        gate.start()
    assert phone.wait("mesh shop is unreachable")["title"] == "own: shop"

    if lost == "gateway":
        gate.start()
    else:
        cut_power(shop)
    lab = sites.homes["lab"]
    wait_until(lambda: "mesh down" in [row["name"] for row in lab.qd_json("alerts")], "the alert", 60)
