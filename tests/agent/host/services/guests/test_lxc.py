"""Tests reading LXC's containers, and telling a requested stop from a crash."""

import shutil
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


@pytest.mark.parametrize(
    ("defaults", "started"),
    [
        ("", "plain"),
        ('BOOTGROUPS="onboot,web,"', "plain web"),
        ("\ufeff# caf\udce9 isn't\r\nexport BOOTGROUPS='web' # only these\r\n", "web"),
        ("BOOTGROUPS=\n", "plain"),
        ('OPTIONS="-g db"', "plain web"),
        ('OPTIONS="-a"', "plain web"),
        ('OPTIONS="--ignore-auto"', "manual plain"),
        ('LXC_AUTO="false"', ""),
    ],
)
def test_boot_settings_select_the_containers_as_for_lxc_autostart(host, defaults, started):
    host.create_containers("plain")
    host.create_containers("web", config="lxc.start.auto = 1\nlxc.group = db,web\n")
    host.create_containers("manual", config="")
    host.write("etc/default/lxc", defaults)
    assert [guest.name for guest in Lxc(host.root).read() if guest.autostart] == started.split()


@pytest.mark.parametrize("included", ["/etc/lxc/common/boot.conf", "/etc/lxc/common/"])
def test_included_files_count_and_are_read_again_after_a_change(host, included):
    host.create_containers("web", config=f"lxc.include = /missing\nlxc.include = {included}\n")
    host.write("etc/lxc/common/boot.conf", "lxc.include = /etc/lxc/common/boot.conf\nlxc.start.auto = 1\n")
    host.write("etc/lxc/common/boot.conf.old", "lxc.start.auto = 0\n")
    lxc = Lxc(host.root)
    assert [guest.autostart for guest in lxc.read()] == [True]
    host.write("etc/lxc/common/boot.conf", "lxc.start.auto = 0\n")
    assert [guest.autostart for guest in lxc.read()] == [False]


def test_containers_of_proxmox_are_not_listed_again(host):
    host.create_containers("101", "web")
    assert [guest.name for guest in Lxc(host.root).read()] == ["101", "web"]
    host.write("etc/pve/.vmlist", "")
    assert [guest.name for guest in Lxc(host.root).read()] == ["web"]


@pytest.mark.parametrize(
    ("program", "delay_s", "cause"),
    [
        ("lxc-stop", 30, "requested"),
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


@pytest.mark.parametrize(
    ("steps", "requested"),
    [
        ("run:stop read:a read:abc end:a exit end:b", "a"),
        ("run:stop read:cba end:a exit poll end:c", "a"),
        ("run:stop read:bca end:b poll end:a exit", "a"),
        ("run:stop read:abc end:b end:a exit", "a"),
        ("run:stop read:abc exit poll end:a poll end:b", "a"),  # --nowait
        ("run:stop read:abc exit poll wait end:b", ""),
        ("run:stop read:abc end:a begin:a exit end:ab", ""),  # --reboot
        ("run:stop run:stop read:ab end:ab exit exit read:abc end:c", "ab"),
        # lxc@c.service runs `lxc-stop` after its container has ended.
        ("run:stop run:stop read:ab end:ab exit exit read:c end:c run:stop read:c exit", "ab"),
        ("run:stop run:stop read:ac end:a exit end:c run:stop read:c exit exit", "ac"),
        ("run:stop run:stop read:ab exit exit poll wait end:abc", "ab"),
        # inotify merges the starts or exits of parallel commands.
        ("run:stop read:ab end:ab exit read:c end:c run:stop read:c exit", "ab"),
        ("run:stop run:stop read:abc end:a exit end:bc exit", "abc"),
        ("run:stop:stop read:a end:a exit read:b end:b exit end:c", "ab"),
        ("run:stop read:a end:a", "a"),
        ("run:stop read:a end:a exit end:b poll run:start read:abc begin:b poll wait", "a"),
        ("run:autostart read:abc end:a poll wait end:b exit end:c", "ab"),
        ("run:autostart read:abc exit end:a", ""),  # --list
    ],
)
def test_overlapping_commands_explain_only_the_stops_that_they_caused(host, steps, requested):
    host.create_containers(*"abc")
    cgroups = {name: host.root / f"sys/fs/cgroup/lxc.payload.{name}" for name in "abc"}
    for cgroup in cgroups.values():
        cgroup.mkdir(parents=True)
    lxc = Lxc(host.root)
    programs = []
    for step in ["poll", *steps.split(), "poll"]:
        match step.split(":"):
            case ["run", *verbs]:
                for verb in verbs:
                    for name in ("comm", "cmdline"):
                        host.write(f"proc/{len(programs)}/{name}", f"lxc-{verb}")
                    programs.append((host.root / f"usr/bin/lxc-{verb}").open())
                programs[-1].read()
            case ["exit"]:
                programs.pop().close()
                shutil.rmtree(host.root / f"proc/{len(programs)}")
            case ["read", names]:
                host.run_lxc_command("lxc-info", *names)
            case ["begin", name]:
                cgroups[name].mkdir()
            case ["end", names]:
                for name in names:
                    cgroups[name].rmdir()
            case ["wait"]:
                time.sleep(60)
            case ["poll"]:
                host.set_running_containers(*(name for name in cgroups if cgroups[name].exists()))
                causes = {guest.name: guest.stop.cause for guest in lxc.read() if guest.stop}
    for program in programs:
        program.close()
    assert "".join(name for name in causes if causes[name] == "requested") == requested
