"""A real agent on a fake Proxmox node, whose files are at their real paths in the agent's own mount namespace."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.agent.host.services.guests.proxmox.fake_node import FakeNode, Kernel
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, needs(root=True)]

SPEC = '[[alert]]\nname = "service failed"\nfor = "1s"\n'
PROGRAM = '#!/bin/sh\necho "${0##*/} $*" >> /run/commands\n'
CONTAINER_ID = 1000 + os.getpid()
"""Unique, because all processes of this machine share the names of abstract sockets."""


@pytest.fixture
def node(tmp_path):
    node = FakeNode(tmp_path / "node", Kernel())
    node.start(node.create(100, "shop"), uptime_s=3600)
    node.start(node.create(101, "scratch", onboot=0), uptime_s=3600)
    node.start(node.create(CONTAINER_ID, "resolver", "lxc"), uptime_s=3600)
    node.sample()
    node.write("run/commands", "")
    for program in ("qm", "pct", "pvesh"):
        node.write(f"bin/{program}", PROGRAM)
        (node.root / "bin" / program).chmod(0o755)
    yield node
    node.kernel.close()


@pytest.fixture
def fleet(tmp_path, node):
    with Fleet(tmp_path / "home", PATH=f"{node.root}/bin:{os.environ['PATH']}") as fleet:
        fleet.init()
        agent = fleet.agent("pve1")
        agent.argv[:0] = node.inside
        agent.start().wait("node.ready", 60)
        wait_until(lambda: len(guests(fleet)) == 3, "the guests are listed")
        yield fleet
        assert not agent.of("node.defect")


def guests(fleet):
    return {row["name"]: row for row in fleet.qd_json("services", "--all") if row["kind"] == "guest"}


def commands(node):
    return (node.root / "run/commands").read_text().splitlines()


def control(fleet, node, verb, target, effect):
    """Runs a `qd` command, and applies its effect to the node once the agent has called Proxmox's program."""
    before = commands(node)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(fleet.qd, verb, target, "--yes")
        wait_until(lambda: commands(node) != before or running.done(), "the program was called")
        effect()
        node.sample()
        assert running.result().returncode == 0, running.result()


@pytest.mark.soak
def test_crash_notifies_once_and_a_requested_stop_does_not(fleet, node, tmp_path):
    with AlertReceiver() as receiver:
        (tmp_path / "spec.toml").write_text(SPEC)
        assert fleet.qd("contacts", "add", "phone", receiver.url).returncode == 0
        assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
        preview = fleet.qd("reboot", "pve1", "--dry-run")
        assert "guests that go down with a reboot: resolver, scratch, shop" in preview.stdout + preview.stderr

        node.kill(node.guests["100"])
        node.kill(node.guests["101"])
        control(fleet, node, "stop", "pve1/resolver", lambda: node.shut_down(node.guests[str(CONTAINER_ID)]))
        assert "shutdown inside the guest" in receiver.wait("shop", timeout_s=120)["message"]

        agent = fleet.agents["pve1"]
        agent.signal(signal.SIGKILL)
        agent.wait_exit()
        agent.start().wait("node.ready", 60)
        assert guests(fleet)["shop"]["state"] == "failed"
        control(fleet, node, "start", "pve1/guest:100", lambda: node.start(node.guests["100"]))
        assert guests(fleet)["shop"]["state"] == "running"
        assert (len(receiver.of("shop")), receiver.of("resolver"), receiver.of("scratch")) == (1, [], [])
    assert commands(node) == [f"pct shutdown {CONTAINER_ID}", "qm start 100"]


@pytest.mark.soak
def test_failed_backup_notifies_once_and_resolves_with_the_next_backup(fleet, node, tmp_path):
    with AlertReceiver() as receiver:
        (tmp_path / "spec.toml").write_text(SPEC)
        assert fleet.qd("contacts", "add", "phone", receiver.url).returncode == 0
        assert fleet.qd("apply", str(tmp_path / "spec.toml"), "--yes").returncode == 0
        node.end_task(node.begin_task("vzdump"), "job errors")
        assert "a backup failed: job errors" in receiver.wait("vzdump", timeout_s=120)["message"]
        node.end_task(node.begin_task("vzdump"))
        assert "has run successfully" in receiver.wait("vzdump", "over", timeout_s=90)["message"]
        assert len(receiver.of("vzdump")) == 1

        node.end_task(node.begin_task("vzdump", "100"), "job errors")
        wait_until(lambda: "vzdump-100" in guests(fleet), "the failure is listed")
        assert fleet.qd("stop", "pve1/vzdump-100", "--yes").returncode == 0
        assert "vzdump-100" not in guests(fleet)
    assert commands(node) == []


def test_guests_are_listed_and_stopped_and_keep_their_state_while_their_files_hang(fleet, node):
    shop = guests(fleet)["shop"]
    assert (shop["engine"], shop["guest_id"], shop["guest_type"]) == ("proxmox", "100", "vm")
    control(fleet, node, "stop", "pve1/scratch", lambda: node.shut_down(node.guests["101"]))
    assert commands(node) == ["qm shutdown 101"]

    os.mkfifo(node.root / "pipe")  # opening it blocks, as with a stuck `pmxcfs`
    (node.root / "pipe").replace(node.root / "etc/pve/.vmlist")
    shop = guests(fleet)["shop"]
    assert shop["ago_ms"] and not shop["failing"]
    wait_until(lambda: "proxmox" in fleet.qd("unwatched").stdout, "the gap is listed")
