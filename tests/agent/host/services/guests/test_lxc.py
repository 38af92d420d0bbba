"""Tests reading LXC's containers, and telling a requested stop from a crash."""

import time

import pytest

from agent.host.services.guests.guest import REQUEST_VALID_S
from agent.host.services.guests.lxc import Lxc


@pytest.mark.parametrize(
    ("config", "autostart", "delay_ms"),
    [
        ("lxc.start.auto = 1\nlxc.start.delay = 30", True, 30_000),
        ("\ufefflxc.start.auto=1\r\n# caf\udce9\r\n\tlxc.start.delay = '5' \r\n", True, 5000),
        ("#lxc.start.auto = 1\nlxc.start.delay = soon", False, 0),
        ("lxc.start.auto = 1\nlxc.start.auto = 0\n", False, 0),
        ("lxc.start.auto = 1\nlxc.group = test\n", False, 0),
        ("lxc.start.auto = 1\nlxc.group = onboot\nlxc.group = test\n", True, 0),
    ],
)
def test_configuration_gives_autostart_and_delay(host, config, autostart, delay_ms):
    host.create_containers("web", config=config)
    (guest,) = Lxc(host.root).read()
    assert (guest.state, guest.autostart, guest.start_delay_ms) == ("running", autostart, delay_ms)


def test_containers_of_proxmox_are_not_listed_again(host):
    host.create_containers("101", "web")
    assert [guest.name for guest in Lxc(host.root).read()] == ["101", "web"]
    host.write("etc/pve/.vmlist", "")
    assert [guest.name for guest in Lxc(host.root).read()] == ["web"]


@pytest.mark.parametrize(
    ("program", "delay_s", "cause"),
    [
        ("lxc-stop", 30, "requested"),
        ("lxc-autostart", 30, "requested"),
        ("lxc-stop", REQUEST_VALID_S + 1, "unclear"),
        ("lxc-info", 0, "unclear"),
    ],
)
def test_stop_request_explains_only_its_own_container(host, program, delay_s, cause):
    host.create_containers("a", "b")
    lxc = Lxc(host.root)
    lxc.read()
    host.run_lxc_command(program, "a")
    host.run_lxc_command("lxc-info", "b")
    lxc.read()
    time.sleep(delay_s)
    host.set_running_containers()
    assert [guest.stop.cause for guest in lxc.read()] == [cause, "unclear"]


@pytest.mark.parametrize(
    ("steps", "cause"),
    [
        ("request end request", "requested"),
        ("end request", "unclear"),  # ExecStop= of the container's unit
        ("end poll request", "unclear"),
        ("request end start end", "unclear"),
        ("end poll launch start request end poll", "requested"),
        ("request end launch poll", "crashed"),  # a restart with an invalid configuration
    ],
)
def test_stop_request_counts_only_during_the_latest_run(host, steps, cause):
    host.create_containers("web")
    cgroup = host.root / "sys/fs/cgroup/lxc.payload.web"
    cgroup.mkdir(parents=True)
    lxc = Lxc(host.root)
    lxc.read()
    host.set_running_containers()
    actions = {
        "start": cgroup.mkdir,
        "end": cgroup.rmdir,
        "poll": lxc.read,
        "launch": lambda: host.run_lxc_command("lxc-start", "web"),
        "request": lambda: host.run_lxc_command("lxc-stop", "web"),
    }
    for step in steps.split():
        actions[step]()
    time.sleep(10)
    assert [guest.stop.cause for guest in lxc.read()] == [cause]


def test_restart_excuses_no_later_crash_of_a_container_with_a_custom_cgroup(host):
    host.create_containers("web")
    lxc = Lxc(host.root)
    lxc.read()
    host.run_lxc_command("lxc-stop", "web")
    host.run_lxc_command("lxc-start", "web")
    lxc.read()
    host.set_running_containers()
    assert [guest.stop.cause for guest in lxc.read()] == ["unclear"]
