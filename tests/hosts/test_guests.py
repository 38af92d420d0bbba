"""Tests real LXC containers and libvirt VMs on one host. Each test continues with the guests of the previous one."""

import time

import pytest

from tests.hosts.hypervisors import create_container, create_vm, install_hypervisors
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

TOPIC = "guests"
REQUESTED_STOPS = {
    "ct-halt": "lxc-stop ct-halt",
    "ct-off": "lxc-stop --kill ct-off",
    "vm-halt": "virsh shutdown vm-halt",
    "vm-off": "virsh destroy vm-off",
    "vm-save": "virsh managedsave vm-save",
}
CRASHING = ("ct-crash", "ct-listed", "ct-unit", "vm-crash", "vm-term")
KEEP_LISTING = "systemd-run --unit listing sh -c 'while lxc-ls --fancy; do :; done >/dev/null'"
ALL_RUNNING = dict.fromkeys([*REQUESTED_STOPS, *CRASHING], "running")


@pytest.fixture(scope="module")
def host(operator: Operator) -> NspawnHost:
    (host,) = operator.network.up("hv")
    operator.make_mesh("hv")
    install_hypervisors(host)  # under a running agent
    for name in ALL_RUNNING.keys() - {"ct-unit"}:
        create = create_container if name.startswith("ct") else create_vm
        create(host, name)
    host.output("lxc-create -t busybox ct-unit && systemctl enable --now lxc@ct-unit")
    return host


@pytest.fixture(scope="module", autouse=True)
def receivers(operator: Operator, host: NspawnHost) -> Receivers:
    receivers = Receivers(operator.machine, [host]).install()
    operator.output(f"qd contacts add phone ntfy://{operator.machine.addr}:8090/{TOPIC}")
    return receivers


def states(operator: Operator) -> dict[str, str]:
    return {row["name"]: row["state"] for row in operator.ask("services", "kind:guest")}


def wait_for_states(operator: Operator, expected: dict[str, str]) -> None:
    wait_until(lambda: states(operator) == expected, lambda: operator.qd("services", "kind:guest").stdout, 90)


def notifications(receivers: Receivers, title: str = "service failed") -> str:
    messages = receivers.on_phone(TOPIC)
    return "\n".join(message["message"] for message in messages if message["title"].startswith(title))


def test_guests_are_listed_with_their_processes(operator: Operator) -> None:
    wait_for_states(operator, ALL_RUNNING)
    for row in operator.ask("services", "kind:guest"):
        expected = ("lxc", "container") if row["name"].startswith("ct") else ("libvirt", "vm")
        assert (row["engine"], row["guest_type"]) == expected
        assert all(row[key] for key in ("enabled", "pid", "mem_bytes", "since_ms")), row
    assert {row["service"] for row in operator.ask("top", "--limit", "200")} >= ALL_RUNNING.keys()


def test_crash_alerts_once_and_a_requested_stop_does_not(
    operator: Operator, host: NspawnHost, receivers: Receivers
) -> None:
    host.output("systemctl restart libvirtd && lxc-stop --reboot ct-crash")
    wait_for_states(operator, ALL_RUNNING)
    host.output(" && ".join([KEEP_LISTING, *REQUESTED_STOPS.values(), "systemctl stop listing"]))
    host.output("kill -9 $(lxc-info -pH ct-unit) $(lxc-info -pH ct-listed)")
    # The sender has exited by the time QEMU looks up its name.
    pid = host.output("cat /run/libvirt/qemu/vm-term.pid").strip()
    host.output(f"kill -STOP {pid} && sh -c 'kill {pid}' && kill -CONT {pid}")
    stopped = dict.fromkeys(REQUESTED_STOPS, "stopped")
    wait_for_states(
        operator, ALL_RUNNING | stopped | dict.fromkeys(["ct-listed", "ct-unit", "vm-term"], "failed")
    )

    crash = "kill -9 $(lxc-info -pH ct-crash) $(cat /run/libvirt/qemu/vm-crash.pid)"
    host.output(f"systemctl stop quarterdeck && {crash} && systemctl start quarterdeck")
    wait_until(
        lambda: all(name in notifications(receivers) for name in CRASHING),
        lambda: f"{receivers.on_phone(TOPIC)}\n{operator.qd('services').stdout}",
        240,
    )
    assert states(operator) == stopped | dict.fromkeys(CRASHING, "failed")
    assert notifications(receivers).count("has failed") == len(CRASHING), notifications(receivers)
    assert "a crash can't be told from a shutdown inside the guest or a requested stop" in notifications(
        receivers
    )
    assert "SIGTERM from an unknown process" in notifications(receivers)


def test_start_resolves_the_alerts_and_the_failures_stay_listed(
    operator: Operator, receivers: Receivers
) -> None:
    operator.output("qd start --yes " + " ".join(f"hv/{name}" for name in ALL_RUNNING))
    wait_for_states(operator, ALL_RUNNING)
    wait_until(
        lambda: all(f"{name} on hv runs again" in notifications(receivers, "") for name in CRASHING),
        lambda: notifications(receivers, ""),
        180,
    )
    assert {row["target"] for row in operator.ask("failures", "--all") if row["source"] == "guest"} == {
        *CRASHING
    }
    assert "vm-halt" in operator.output("qd history hv/guest:vm-halt")


def test_stop_and_restart_also_work_on_paused_guests(operator: Operator, host: NspawnHost) -> None:
    host.output("virsh suspend vm-halt && lxc-freeze ct-halt")
    assert {row["name"] for row in operator.ask("services") if row["note"]} >= {"vm-halt", "ct-halt"}
    operator.output("qd stop hv/vm-halt hv/guest:ct-halt --yes --wait stopped --timeout 1m")
    assert "reason=shutdown" in host.output("tail -1 /var/log/libvirt/qemu/vm-halt.log")
    pid = host.output("lxc-info -pH ct-off")
    operator.output("qd restart hv/vm-halt hv/ct-halt hv/ct-off hv/vm-off --yes")
    host.output("systemctl restart quarterdeck")  # must not take the guests that it started with it
    wait_until(lambda: operator.sees("hv"), "the agent is back", 60)
    wait_for_states(operator, ALL_RUNNING)
    assert host.output("lxc-info -pH ct-off") != pid


@pytest.mark.parametrize(
    "command",
    [
        "lxc-stop -k ct-halt & lxc-stop -k ct-off & lxc-stop -k ct-crash & lxc-stop -k ct-listed & wait",
        "lxc-autostart --shutdown",
    ],
)
def test_stops_just_before_a_restart_of_the_agent_are_no_failures(
    operator: Operator, host: NspawnHost, command: str
) -> None:
    host.output(f"{command}; kill -9 $(lxc-info -pH ct-unit); systemctl restart quarterdeck")
    wait_until(lambda: operator.sees("hv"), "the agent is back", 60)
    stopped = dict.fromkeys(["ct-halt", "ct-off", "ct-crash", "ct-listed"], "stopped")
    wait_for_states(operator, ALL_RUNNING | stopped | {"ct-unit": "failed"})
    host.output("lxc-autostart && systemctl restart lxc@ct-unit")
    wait_for_states(operator, ALL_RUNNING)


def test_failed_restart_of_a_container_is_a_failure(operator: Operator, host: NspawnHost) -> None:
    config = "/var/lib/lxc/ct-unit/config"
    host.output(f"echo 'lxc.hook.pre-start = /bin/false' >>{config}; systemctl restart lxc@ct-unit")
    wait_for_states(operator, ALL_RUNNING | {"ct-unit": "failed"})
    host.output(f"sed -i '$d' {config}; systemctl restart lxc@ct-unit")
    wait_for_states(operator, ALL_RUNNING)


def test_reboot_job_waits_for_the_guests_that_start_at_boot(
    operator: Operator, host: NspawnHost, receivers: Receivers
) -> None:
    create_container(host, "ct-manual", "lxc.start.auto = 0")
    host.output(
        "echo 'lxc.hook.pre-start = test ! -e /srv/hold #' >>/var/lib/lxc/ct-off/config; touch /srv/hold"
    )
    assert "ct-manual" in operator.output("qd reboot hv --dry-run 2>&1")
    notified = notifications(receivers)
    boot = host.output("cat /proc/sys/kernel/random/boot_id")
    operator.begin("reboot", "hv", "--yes", "--settle", "1s")
    wait_until(lambda: "ct-off" in operator.qd("jobs").stdout, lambda: operator.qd("jobs").stdout, 400)
    assert host.output("cat /proc/sys/kernel/random/boot_id") != boot
    time.sleep(20)  # longer than the job would need to finish
    assert operator.ask("jobs")[0]["state"] == "running"
    wait_for_states(operator, ALL_RUNNING | {"ct-off": "stopped", "ct-manual": "running"})

    host.output("rm /srv/hold; lxc-start ct-off")
    wait_until(lambda: operator.ask("jobs")[0]["state"] == "done", lambda: operator.qd("jobs").stdout, 240)
    assert notifications(receivers) == notified
