"""Two hosts at home behind NAT, a rented server, and a laptop that moves: the manual's section on home networks."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.hosts.downloads import run
from tests.hosts.home_network import HomeNetwork
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.needs import need
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]

HOSTS = ("nas", "pi", "vps")
SPEC = '[[daemon]]\nname = "greeter"\ncommand = ["sh", "-c", "echo hello from home; exec sleep 600"]\non = "node=pi"\n'
ONLY_SSH = """
table ip guests { chain c { type filter hook forward priority -1; iifname br0 tcp dport 22 accept; iifname br0 drop; }; }
"""


@pytest.fixture(scope="module")
def lab(network: HostNetwork, operator: Operator) -> Iterator[HomeNetwork]:
    need("nft")
    with HomeNetwork(network) as made:
        vps = made.rent("vps")
        network.up("nas", "pi")
        vps.wait()
        yield made


@contextlib.contextmanager
def firewall(host: NspawnHost, rules: str) -> Iterator[None]:
    """Filters the packets that come to a host, except those for its sshd."""
    chain = f"type filter hook input priority 0; iif lo accept; tcp dport 22 accept; {rules};"
    host.output(f"nft 'table inet test {{ chain c {{ {chain} }}; }}'")
    try:
        yield
    finally:
        host.output("nft delete table inet test")


def others_check(host: NspawnHost) -> dict[str, Any]:
    """Returns what `qd doctor` on that host says about its paths to the others."""
    checks = json.loads(host.ssh("qd doctor --json").stdout)["checks"]
    return next((check for check in checks if check["what"] == "others"), {"ok": None, "text": str(checks)})


def doctor_says(host: NspawnHost, text: str) -> bool | None:
    """Waits until that check has this text, and returns its `ok`."""
    seen: list[dict[str, Any]] = []

    def has_text() -> bool:
        seen.append(others_check(host))
        print(seen[-1])  # pytest shows it after a failure
        return text in seen[-1]["text"]

    wait_until(has_text, f"doctor on {host.name} says: {text}", 60)
    ok: bool | None = seen[-1]["ok"]
    return ok


def run_on_all(operator: Operator, *options: str) -> None:
    """Waits until a command succeeds on every host. A failure shows the last answer and the logs of the agents."""
    answers: list[str] = []

    def succeeds() -> bool:
        done = operator.qd("run", "kind:compute", "--yes", "--json", *options, "--", "true")
        answers.append(" ".join((done.stdout + done.stderr).split()))
        return {row["node"] for row in json.loads(done.stdout or "[]") if row["status"] == 0} == set(HOSTS)

    try:
        wait_until(succeeds, "every host runs a command", 120)
    except AssertionError as error:
        logs = (operator.network[name].ssh("journalctl -qn 8 -u quarterdeck").stdout for name in HOSTS)
        raise AssertionError("\n".join([str(error), answers[-1], *logs])) from None


def use_home_hosts(operator: Operator, *options: str) -> None:
    """Runs a command, lists, a log, a copy and an op on hosts at home."""
    run_on_all(operator, *options)

    def listed() -> set[str]:
        return {row["node"] for row in operator.ask("services", "--all", *options)}

    wait_until(lambda: listed() >= set(HOSTS), "every host lists its services", 60)
    via = " ".join(options)
    assert "hello from home" in operator.output(f"qd logs pi/greeter {via}")
    operator.output(f"head -c 300000 /dev/urandom >file && qd copy file nas:/srv/file --yes {via}")
    assert operator.network["nas"].output("sha1sum </srv/file") == operator.output("sha1sum <file")
    operator.output(f"qd restart pi/greeter --yes {via}")


def test_rented_server_joins_hosts_at_home_without_a_word_of_firewalls(
    lab: HomeNetwork, operator: Operator
) -> None:
    for logins in ("root@nas root@pi", "root@vps"):
        done = operator.shell(f"qd deploy {logins} --mesh lab --yes")
        said = done.stdout + done.stderr
        assert done.returncode == 0 and "firewall" not in said and "open port" not in said, said
    known = json.loads(operator.output("cat ~/.config/quarterdeck/hosts.json"))
    assert {host["name"] for host in known if host.get("listed", True)} == set(HOSTS)
    operator.apply(SPEC)


def test_nat_is_called_nat_and_is_no_trouble(lab: HomeNetwork, operator: Operator) -> None:
    vps = lab.home["vps"]
    assert doctor_says(vps, "nas, pi behind NAT, reached over reverse connections")
    assert doctor_says(lab.home["pi"], "2 reached by UDP and TCP")
    rows = json.loads(vps.output("qd nodes --json"))
    assert {row["name"] for row in rows if row["behind_nat"]} == {"nas", "pi"}
    table = vps.output("qd nodes")
    assert table.count("behind NAT") == 2 and "blocked" not in table, table


def test_laptop_in_a_cafe_reaches_the_home_through_the_server(lab: HomeNetwork, operator: Operator) -> None:
    lab.cafe.take(operator.machine)
    operator.machine.wait()
    use_home_hosts(operator)


def test_deploy_from_a_cafe_outlasts_the_restart_of_the_agent_that_carries_it(
    lab: HomeNetwork, operator: Operator
) -> None:
    (row,) = operator.deploy("root@nas", "--kind", "storage", "--ssh-option", "ConnectTimeout=2", "--yes")
    assert row["result"] == "done", row
    assert "--kind storage" in lab.home["nas"].output("ps -eo args")
    (row,) = operator.deploy("root@nas", "--kind", "compute", "--ssh-option", "ConnectTimeout=2", "--yes")
    assert row["result"] == "done", row


def test_console_in_a_cafe_reaches_the_home_from_its_own_node(lab: HomeNetwork, operator: Operator) -> None:
    with operator.terminal("qd") as console:
        console.shows("behind NAT")
        node = wait_until(
            lambda: next((row["name"] for row in operator.ask("nodes") if row["kind"] == "console"), None),
            "the console is a node",
            60,
        )
        use_home_hosts(operator, "--via", node)
        console.keys("q")


def test_laptop_with_only_port_22_works_through_ssh(lab: HomeNetwork, operator: Operator) -> None:
    run(*lab.cafe.inside("nft", ONLY_SSH))
    operator.apply(SPEC.replace("600", "700"))
    wait_until(
        lambda: "sleep 700" in lab.home["pi"].output("ps -eo args"), "the host at home has the spec", 60
    )
    use_home_hosts(operator)
    wait_until(lambda: not operator.shell("pgrep -f 'agent[.]cli|qd-[a]gent'").stdout, "no agent is left", 30)


def test_doctor_names_a_port_that_only_old_connections_get_through(lab: HomeNetwork) -> None:
    vps = lab.home["vps"]
    with firewall(vps, "ct state established,related accept; tcp dport 7420 drop"):
        assert not doctor_says(lab.home["pi"], "TCP can't reach vps")
        assert not doctor_says(vps, "nas, pi can't connect to vps by TCP")


def test_bind_moves_the_fleet_onto_a_vpn_and_a_later_deploy_keeps_it(
    lab: HomeNetwork, operator: Operator
) -> None:
    def listens_at(host: NspawnHost) -> set[str]:
        return {line.split()[4] for line in host.output("ss -Htuln 'sport = 7420'").splitlines()}

    vps = lab.home["vps"]
    (refused,) = operator.deploy("root@vps", "--bind", "vpn0", "--yes")
    assert refused["result"] == "failed" and "vpn0" in refused["reason"] and listens_at(vps) == {"*:7420"}

    addresses = {host: lab.join_vpn(host) for host in map(lab.home.__getitem__, HOSTS)}
    for host, address in addresses.items():
        wait_until(lambda: address in host.output("journalctl -u quarterdeck"), "the agent has seen the VPN")  # noqa: B023
    assert [row["result"] for row in operator.deploy("root@vps", "--bind", "vpn0", "--yes")] == ["done"]
    assert listens_at(vps) == {"127.0.0.1:7420", f"{addresses[vps]}:7420"}
    assert [row["result"] for row in operator.deploy("root@vps", "--yes")] == ["unchanged"]
    run_on_all(operator)
    links = vps.output("ss -Htn state established '( sport = 7420 or dport = 7420 )'")
    assert addresses[vps] in links and vps.addr not in links, links
    assert operator.ask("reach", "192.0.2.1:9", "vps")[0]["result"] == "refused"


def test_doctor_names_a_path_that_drops_large_packets(lab: HomeNetwork) -> None:
    with firewall(lab.home["nas"], "meta length > 1280 drop"):
        assert doctor_says(lab.home["pi"], "large packets get lost between pi and nas,") is False
