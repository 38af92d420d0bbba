"""Runs every command of the tutorial on fresh hosts, as printed and in the page's order, and checks what the page promises.

Each test is one numbered section, and reuses the hosts of the previous test. `ntfy.sh` is a server in the test network.
"""

import re
from itertools import groupby

import pytest

from tests.hosts.manual_user import User
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.hosts.repositories import AptRepository
from tests.manual import TUTORIAL, example_lines
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200), needs("tmux")]

HOSTS = ("web-1", "web-2", "db-1")
TOPIC = "lab-7f3k"


@pytest.fixture(scope="module")
def hosts(network: HostNetwork) -> list[NspawnHost]:
    return network.up(*HOSTS)


@pytest.fixture(scope="module")
def operator(network: HostNetwork) -> Operator:
    return Operator.with_checkout(network)


@pytest.fixture(scope="module")
def user(operator: Operator, hosts: list[NspawnHost]) -> User:
    return User(operator, TUTORIAL)


@pytest.fixture(scope="module")
def receivers(operator: Operator, hosts: list[NspawnHost]) -> Receivers:
    servers = Receivers(operator.machine, hosts).install()
    servers.install_certificate()
    return servers


def test_install_provides_the_command(user: User, operator: Operator) -> None:
    assert operator.shell("command -v qd").returncode != 0
    user.types("uv tool install .")
    assert operator.qd("--version").returncode == 0


def test_deploy_creates_a_healthy_mesh(user: User, operator: Operator, hosts: list[NspawnHost]) -> None:
    user.types("qd deploy root@web-1 root@web-2 root@db-1 --mesh lab")
    table = user.types("qd nodes")
    for host in hosts:
        assert host.name in table
        assert host.output("systemctl is-active quarterdeck") == "active\n"
    (promised,) = re.findall(r"qd status\n(3 hosts: .+)", TUTORIAL)
    # On a busy test machine, the hosts may report high load at first, and the command then exits with 1.
    wait_until(lambda: promised in user.types("qd status", "|| true"), promised, 120)
    assert (operator.home / ".config/quarterdeck/operator_ed25519").exists()


def test_console_responds_to_the_keys(user: User) -> None:
    with user.opens("qd") as console:
        console.shows(*HOSTS)
        for key, text in ((".", "Enter choose"), ("?", "Help · Fleet"), ("Enter", "lab › ")):
            console.keys(key)
            console.shows(text)
            console.keys("Escape")
            console.shows_not(text)
        console.shows("─ Hosts")
        console.keys("Tab")
        console.shows_not("─ Hosts")
        console.keys("q")
        console.shows("LEFT 0")


def test_phone_receives_a_test_notification(user: User, receivers: Receivers) -> None:
    user.types("qd contacts add phone ntfys://ntfy.sh/TOPIC", TOPIC=TOPIC)
    assert receivers.on_phone(TOPIC)[0]["title"].startswith("test from Quarterdeck")
    rules = user.types("qd alerts --rules").split("[[alert]]")
    for name in ("host down", "service failed", "disk full", "check failed"):
        (rule,) = (rule for rule in rules if f'name = "{name}"' in rule)
        assert 'to = ["phone"]' in rule


def test_services_logs_and_disks_are_shown(user: User, hosts: list[NspawnHost]) -> None:
    # On a busy test machine, a list can be incomplete because a host's systemd or agent responds too late.
    wait_until(lambda: "nginx" in user.types("qd services web-1 --all"), "nginx is listed", 60)
    with user.opens("qd logs web-1/nginx --follow") as log:
        log.shows("Started")
        hosts[0].output("systemctl reload nginx")
        log.shows("Reloaded")
        log.keys("C-c")
        log.shows("LEFT")
    wait_until(
        lambda: set(re.findall(r"(web-\d|db-1) .* \d+%", user.types("qd disks"))) == set(HOSTS),
        "the disk usage of every host is listed",
        60,
    )
    assert "/var/lib/" in user.types("qd du web-1:/var")


def test_commands_act_on_hosts_and_a_dry_run_installs_nothing(user: User, hosts: list[NspawnHost]) -> None:
    pid = hosts[0].output("systemctl show -p MainPID nginx")
    user.types("qd restart web-1/nginx")
    assert hosts[0].output("systemctl show -p MainPID nginx") not in (pid, "MainPID=0\n")
    assert user.types("qd run all -- uptime").count("load average") >= len(HOSTS)

    for host in hosts:
        repository = AptRepository(host)
        repository.add("libshop", "1", installed=True)
        repository.add("libshop", "2")
        repository.publish()
    assert "libshop" in user.types("qd patches --refresh")
    preview = user.types("qd patch all --dry-run")
    for host in hosts:
        assert host.name in preview
        assert host.output("dpkg-query --show libshop") == "libshop\t1\n"


def test_suggested_checks_are_up(user: User, operator: Operator) -> None:
    user.types("qd apply --show >fleet.toml")
    user.types("qd suggest >>fleet.toml")
    assert "web-1-nginx" in user.types("qd apply fleet.toml --dry-run")
    assert operator.ask("checks") == []
    user.types("qd apply fleet.toml")
    wanted = {f"{name}-{service}" for name in HOSTS for service in ("nginx", "ssh")}
    wait_until(
        lambda: wanted <= {row["name"] for row in operator.ask("checks") if row["state"] == "up"},
        "all checks are up",
        120,
    )
    assert "nginx" not in user.types("qd checks state:down")


def test_doctor_finds_no_mistakes(user: User) -> None:
    findings = user.types("qd doctor")
    assert "self-test" in findings and "WRONG" not in findings


def test_undeploy_removes_the_agents(user: User, hosts: list[NspawnHost]) -> None:
    user.types("qd undeploy root@web-1 root@web-2 root@db-1")
    for host in hosts:
        assert [path for path in host.upper.rglob("*quarterdeck*") if path.exists()] == []
        assert host.ssh("pgrep -af '[q]d-agent'").stdout == ""


def test_every_command_ran_in_the_order_of_the_page(user: User) -> None:
    without_retries = [line for line, _ in groupby(user.typed)]
    assert without_retries == example_lines(TUTORIAL)
